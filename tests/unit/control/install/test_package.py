# SPDX-License-Identifier: Apache-2.0
"""What a package file is. tests/servers/test_install_rpm.py reads real .rpm files."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from farmd.base.errors import Refused
from farmd.base.findings.catalogue.install import NOT_A_PACKAGE, PACKAGE_CUT_SHORT
from farmd.control.install import package
from farmd.control.install.layout import Kind
from tests.raising import raises_kind
from tests.unit.control.install.debs import SUMS, deb


@pytest.mark.parametrize("how", ["xz", "gzip", "none"])
def test_a_deb_is_read_as_dpkg_wrote_it(tmp_path: Path, how: str) -> None:
    data = deb(tmp_path / "one", version="1.2~rc1", architecture="arm64", how=how).read_bytes()

    assert package.read(data, "one") == package.Package(
        Kind.DEB, "aarch64", "1.2~rc1", hashlib.sha256(SUMS).hexdigest()
    )


def test_a_download_that_was_cut_short_is_refused(tmp_path: Path) -> None:
    data = deb(tmp_path / "one").read_bytes()
    for length in range(8, len(data) - 1):
        with raises_kind(PACKAGE_CUT_SHORT):
            package.read(data[:length], "one")


@pytest.mark.parametrize("how", ["xz", "gzip"])
def test_a_damaged_byte_is_never_a_crash(tmp_path: Path, how: str) -> None:
    data, refused = deb(tmp_path / "one", how=how).read_bytes(), 0
    for place in range(len(data)):
        try:
            package.read(data[:place] + b"-" + data[place + 1 :], "one")
        except Refused:
            refused += 1
    assert refused > 100


@pytest.mark.parametrize("data", [b"", b"<html>404</html>", b"PK\3\4" + bytes(200), b"\xed\xab\xee\xdb" + bytes(200)])
def test_another_file_is_refused(data: bytes) -> None:
    with raises_kind(NOT_A_PACKAGE):
        package.read(data, "one")
