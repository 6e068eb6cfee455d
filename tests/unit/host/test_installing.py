# SPDX-License-Identifier: Apache-2.0
"""Which packages a server lacks, by its own dpkg."""

from farmd.host.installing import lacking


def test_a_package_counts_if_it_is_installed_or_provided_by_one():
    assert lacking(["dpkg", "no-such-package", "awk", "dpk."]) == ["no-such-package", "dpk."]


def test_a_program_of_farmds_counts_whoever_has_installed_it(tmp_path, monkeypatch):
    (tmp_path / "restic").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")

    assert lacking(["restic"]) == []
