# SPDX-License-Identifier: Apache-2.0
"""What farmd looks for before a running database gets a second replica."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from farmd.base.errors import PeerError
from farmd.base.findings.catalogue.changes import ALREADY_MIRRORED
from farmd.base.findings.catalogue.module_commands import (
    IMAGE_TOO_LARGE,
    IMAGE_TOO_SMALL,
    INVALID_STANDBY,
    MIRROR_PORT_CLOSED,
)
from farmd.client import Answer
from farmd.config.farm.values import Member
from farmd.config.mirror import reader
from farmd.config.module.folder import load_any
from farmd.daemon.changes.startup import examine
from farmd.daemon.modules.add_and_remove import plan
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host import datafolders
from farmd.model.cluster.nodes import Role
from farmd.model.module_options import ReadyOptions
from tests.raising import raises_kind, raises_variant
from tests.unit import farms

GB = 10**9


class Other:
    """The server that shall get the second replica."""

    def __init__(self, holds: int | None, *, was_mirrored: bool = False) -> None:
        self._holds, self._said = holds, {"was_mirrored": was_mirrored}

    async def call(self, node: str, method: str, path: str, body: Mapping[str, Any], *, within_s: float) -> Answer[Any]:
        if self._holds is None:
            raise PeerError(node, "it does not answer", "Start it")
        return Answer({"bytes": self._holds, **self._said}, node, "", (), {})


def look_at(other: Other, home: Path) -> plan.OtherData:
    return asyncio.run(plan.examine_other(cast(ClusterNodes, other), "node2", ["/srv/db"], home / "farm.toml"))


@pytest.mark.parametrize(
    ("there", "here", "note", "loses"),
    [
        (0, 41 * GB, "node2 has nothing in these directories", ""),
        (39_000_000, 41 * GB, "WARNING: node2 sets aside the 39.0 MB", ""),
        (56_000_000, 39_000_000, "WARNING: node2 sets aside the 56.0 MB", ""),  # Both are new.
        (
            41 * GB,
            39_000_000,
            "WARNING: node2 sets aside the 41.0 GB",
            "node2 has more data there (41.0 GB) than this node",
        ),
        (None, GB, "farmd cannot find out how much: it does not answer", ""),
    ],
)
def test_an_order_on_the_wrong_server_is_noticed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, there: int | None, here: int, note: str, loses: str
) -> None:
    monkeypatch.setattr(plan, "measure_directories", AsyncMock(return_value={"bytes": here}))
    found = look_at(Other(there), tmp_path)
    assert note in found.note
    assert found.loses.startswith(loses)
    assert bool(found.loses) == bool(loses)


@pytest.mark.parametrize(
    ("version", "directory", "other", "asks"),
    [
        pytest.param("1", "/srv/db", Other(GB), True, id="untouched since"),
        pytest.param("1", "/srv/db/log", Other(GB), True, id="a part of it"),
        pytest.param("1", "/srv/db", Other(None), True, id="no answer"),
        pytest.param("1", "/srv/db2", Other(GB, was_mirrored=True), True, id="only the other server knows"),
        pytest.param("1", "/srv/db", Other(0), False, id="emptied"),
        pytest.param("1", "/srv/db2", Other(GB), False, id="other data"),
        pytest.param("refused", "/srv/db", Other(GB), False, id="never added"),
    ],
)
def test_the_other_replica_of_a_removed_mirror_is_not_overwritten_unasked(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, version: str, directory: str, other: Other, asks: bool
) -> None:
    monkeypatch.setattr(datafolders, "ask", AsyncMock(side_effect=[(7, True), GB]))
    kept = tmp_path / "modules/.earlier/db" / version
    kept.mkdir(parents=True)
    pair = f'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["{directory}"]\nservices = ["db"]\n'
    (kept / "module.toml").write_text(f'{pair}[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = 5432\n')
    assert bool(look_at(other, tmp_path).loses) == asks


@pytest.mark.parametrize(
    ("open_ports", "refused"),
    [
        ({4807, 4808, 7800}, []),
        ({4807, 7800}, ["4808 of node2", "4808 of node3"]),
        ({4807, 4808}, ["7800 of node2"]),
        (set(), []),
    ],
    ids=["open", "registers", "mirror", "the others are off"],
)
async def test_a_closed_port_is_noticed_first(monkeypatch: pytest.MonkeyPatch, open_ports: set[int], refused) -> None:
    async def lets_through(member: Member, port: int) -> bool:
        return port in open_ports

    monkeypatch.setattr(plan, "_lets_through", lets_through)
    with raises_kind(MIRROR_PORT_CLOSED, ports=refused) if refused else nullcontext():
        await plan.refuse_closed_ports(farms.config(), "node2", 7800)


async def test_a_port_on_which_nobody_listens_yet_is_open() -> None:
    here = farms.config().members[0]
    closed = replace(here, addresses=(ip_address("127.0.0.1"),))
    assert await plan._lets_through(closed, 1)


def test_directories_are_weighed(tmp_path: Path) -> None:
    (tmp_path / "inner").mkdir()
    (tmp_path / "inner/file").write_bytes(b"x" * 100_000)
    (tmp_path / "VERSION").touch()
    os.utime(tmp_path / "VERSION", ns=(0, 5_000_007_000))
    (tmp_path / "README").touch()
    os.utime(tmp_path / "README", ns=(0, 2_000_000_000))
    assert datafolders.origin([str(tmp_path), str(tmp_path / "missing")]) == (5_000_007, False)
    program = subprocess.Popen(["sleep", "60"], cwd=tmp_path / "inner")
    assert datafolders.origin([str(tmp_path)])[1]
    program.kill()
    program.wait()
    assert 100_000 <= datafolders.weigh([str(tmp_path), str(tmp_path / "missing")]) < 200_000


@pytest.mark.parametrize(
    ("image", "kind", "values"),
    [("100000T", IMAGE_TOO_LARGE, {}), ("55M", IMAGE_TOO_SMALL, {"least_mb": 258}), ("258M", None, {})],
)
async def test_an_image_fits_on_the_disk_and_leaves_its_data_room(tmp_path: Path, image: str, kind, values) -> None:
    (tmp_path / "table").write_bytes(os.urandom(1 << 20))
    with raises_variant(kind, **values) if kind else nullcontext():
        await plan.refuse_unfit_image(image, str(tmp_path))
    assert os.listdir(tmp_path) == ["table"]


def test_the_size_of_an_image_is_tried(tmp_path: Path) -> None:
    """A file system may be larger than its largest file. A limit of the process stands for that here."""
    program = [sys.executable, "-m", datafolders.__name__, "holds", str(tmp_path), "2000000"]
    said = subprocess.run(["prlimit", "--fsize=1000000", *program], capture_output=True, text=True, check=True)
    assert "too large" in said.stdout


@pytest.mark.parametrize(
    ("directory", "is_by_hand", "is_refused"),
    [("/srv/db", True, True), ("/srv", True, True), ("/srv/db2", True, False), ("/srv/db", False, False)],
)
def test_a_module_does_not_get_a_directory_of_a_mirror_that_a_person_has_made(
    tmp_path: Path, directory: str, is_by_hand: bool, is_refused: bool
) -> None:
    config, folder = farms.config(), tmp_path / "db"
    folder.mkdir()
    pair = f'nodes = ["{config.me.name}", "other"]\ndirectories = ["/srv/db"]\n'
    (folder / "module.toml").write_text(f'mode = "mirror"\nservices = ["db"]\n{pair}')
    keys = None if is_by_hand else str(tmp_path / reader.MODULE_KEYS / "old")
    mirror = reader.MirrorConfig("old", "0" * 32, 1, (reader.Directory(directory),), "a:1", "b:1", keys=keys)
    reader.save(tmp_path / "mirrors/old", mirror)

    found = examine(replace(config, state_dir=tmp_path, modules=(load_any(folder),)), keeps_farmd_out=False)
    assert any(ALREADY_MIRRORED.matches(one) and one.values["mirror"] == "old" for one in found) == is_refused
    assert not any("is the same as" in one.cause for one in found)


async def test_a_witness_is_refused_as_the_second_server_with_the_reason() -> None:
    *nodes, third = farms.config().members
    config = replace(farms.config(), members=(*nodes, replace(third, role=Role.WITNESS)))
    with raises_kind(INVALID_STANDBY, cause="a witness only votes, and keeps no replica", remedy="Name node2"):
        await plan.plan("postgresql", ReadyOptions(other="node3"), config, AsyncMock())
