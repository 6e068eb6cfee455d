# SPDX-License-Identifier: Apache-2.0
"""When a resync waits for the snapshot of its target, with real undo logs."""

from __future__ import annotations

import errno

import pytest

from farmd.base.findings.catalogue.resync import UNDO_LOG_LACKS_ROOM
from farmd.config.mirror.reader import Directory, MirrorConfig
from farmd.mirror.datapath import guard_mounts
from farmd.mirror.node.local.snapshot import ReplicaSnapshot
from tests.support.mirror.core import MIRROR, RECORD

pytestmark = pytest.mark.root


@pytest.fixture(autouse=True)
def _mounts_in_the_folder(monkeypatch) -> None:
    monkeypatch.setattr(guard_mounts, "mounts", lambda folder: folder)


async def may_begin(snapshot: ReplicaSnapshot, record=None) -> bool:
    """Ask as often as a primary would while the snapshot is being made."""
    while not (begins := await snapshot.make(record)) and snapshot.finding is None:
        pass
    return begins


async def failed_snapshot(tmp_path, *, files: list[str], expected_bytes: int) -> ReplicaSnapshot:
    """The snapshot of a replica with `files`, whose resync has just ended with ENOSPC."""
    folder, directory = tmp_path / "m", Directory(str(tmp_path / "data"))
    (folder / "receiver").mkdir(parents=True)
    (tmp_path / "data").mkdir()
    for name in files:
        (tmp_path / "data" / name).write_text("old")
    guard_mounts.backing(folder, directory).parent.mkdir(parents=True)
    guard_mounts.backing(folder, directory).symlink_to(tmp_path / "data")
    config = MirrorConfig("db", MIRROR.hex(), 1, (directory,), "192.0.2.1:7800", "192.0.2.2:7800")
    snapshot = ReplicaSnapshot(folder, config)
    assert await may_begin(snapshot, RECORD)
    await snapshot.check_room(expected_bytes)
    snapshot.note_failure("no room", errno.ENOSPC)
    return snapshot


async def test_a_resync_without_room_waits_with_its_snapshot_until_a_person_gives_that_up(tmp_path) -> None:
    snapshot = await failed_snapshot(tmp_path, files=["table"], expected_bytes=1 << 60)

    assert not await may_begin(snapshot)
    assert (snapshot.finding.kind, snapshot.record) == (UNDO_LOG_LACKS_ROOM, RECORD)
    snapshot.waive()
    assert await may_begin(snapshot)
    assert snapshot.record is None


async def test_no_resync_waits_for_the_snapshot_of_an_empty_replica(tmp_path) -> None:
    snapshot = await failed_snapshot(tmp_path, files=[], expected_bytes=1 << 60)

    assert await may_begin(snapshot)
    assert snapshot.record is None


async def test_on_a_disk_with_room_the_resync_is_tried_again_with_its_snapshot(tmp_path) -> None:
    """ext4 also says ENOSPC for an attribute that is too large."""
    snapshot = await failed_snapshot(tmp_path, files=["table"], expected_bytes=1)

    assert await may_begin(snapshot)
    assert snapshot.record == RECORD
