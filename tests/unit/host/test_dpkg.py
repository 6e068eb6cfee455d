# SPDX-License-Identifier: Apache-2.0
"""Which packages a run of dpkg works on."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest

from farmd.host import dpkg


@pytest.mark.parametrize(
    ("arguments", "found"),
    [
        ("--status-fd 10 --no-triggers --unpack --auto-deconfigure --recursive apt", {"shop-server"}),
        ("--unpack apt/07-shop-server_1%3a2.0_amd64.deb", {"shop-server"}),
        ("--unpack apt/08-shop-server-doc_2.0_all.deb", set()),
        ("-i update.deb", {"shop-core"}),
        ("--root=/mnt -i update.deb", set()),
        ("--configure --pending", set()),
    ],
)
def test_the_archives_in_its_arguments_count(tmp_path: Path, monkeypatch, arguments: str, found: set[str]) -> None:
    monkeypatch.chdir(tmp_path)
    for folder in ("apt", "tree", "tree/DEBIAN"):
        Path(folder).mkdir(mode=0o755)
    for name in ("07-shop-server_1%3a2.0_amd64.deb", "08-shop-server-doc_2.0_all.deb"):
        Path("apt", name).touch()
    Path("tree/DEBIAN/control").write_text("Package: shop-core\nVersion: 2\nArchitecture: all\n")
    subprocess.run(["dpkg-deb", "--build", "tree", "update.deb"], check=True, capture_output=True)

    assert asyncio.run(dpkg.worked_on(arguments.split(), {"shop-server", "shop-core"})) == found


@pytest.mark.parametrize(("theirs", "is_older"), [("15.9-1", True), ("15.10-1", False), ("1:9", False)])
def test_versions_compare_as_in_debian(theirs: str, is_older: bool) -> None:
    assert asyncio.run(dpkg.has_older({"a": theirs, "b": "1"}, {"a": "15.10-1", "c": "2"})) is is_older
