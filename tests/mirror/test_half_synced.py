# SPDX-License-Identifier: Apache-2.0
"""A target is half-synced from the first change to its replica: not earlier, and never later."""

from __future__ import annotations

import errno
import os
import socket
import stat
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from farmd.base.errors import PeerError
from farmd.base.files.handles import scoped
from farmd.files.copying import attributes
from farmd.mirror.resync.frames import FrameSocket, Meta, Op
from farmd.mirror.resync.log_target import LogResyncTarget
from tests.mirror.support.disks import write
from tests.mirror.support.nodes import TwoNodes, begin, mutated
from tests.mirror.support.patching import PLAIN, TAKEN, at, hexed

pytestmark = [pytest.mark.root, pytest.mark.lab]

Frames = list[tuple[Op, Meta, bytes]]
_OPEN, _END = (Op.FILE, at("file"), b""), (Op.END, Meta(), b"")
EQUAL: Frames = [
    (Op.FOLDER, at("", names=[hexed("file"), hexed("folder")]), b""),
    (Op.REMOVE, at("new"), b""),
    (Op.INLINE, at("file"), b"old"),
    (Op.ALL_LINKS, at("file", names=[]), b""),
    (Op.LINK, at("file", to=hexed("file")), b""),
    (Op.ASK, at("file"), b""),
    _OPEN,
    (Op.DATA, {"o": 0}, b"old"),
    _END,
    (Op.META, at("file"), b""),
]
CHANGES: dict[str, Frames] = {
    "remove": [(Op.REMOVE, at("file"), b"")],
    "new folder": [(Op.FOLDER, at("new"), b"")],
    "fewer names": [(Op.FOLDER, at("", names=[]), b"")],
    "fifo": [(Op.SPECIAL, at("new", mode=stat.S_IFIFO, rdev=0), b"")],
    "link": [(Op.LINK, at("new", to=hexed("file")), b"")],
    "new file": [(Op.ASK, at("new"), b"")],
    "small file": [(Op.INLINE, at("file"), b"new")],
    "size": [(Op.FILE, at("file", size=1), b"")],
    "data": [_OPEN, (Op.DATA, {"o": 0}, b"new")],
    "hole": [_OPEN, (Op.ZERO, {"o": 0, "l": 3}, b"")],
    "mode": [(Op.META, at("file", a=TAKEN), b"")],
    "time": [(Op.INLINE, at("file", a=PLAIN | {"t": 1}), b"old")],
    "attribute": [(Op.FILE, at("file", a=PLAIN | {"x": {hexed("user.a"): "00"}}), b""), _END],
}


def _seen(root: Path) -> list[Any]:
    found: list[Any] = [(root / "file").read_bytes()]
    for path in (root, *sorted(root.iterdir())):
        with scoped(os.open(path, os.O_PATH)) as fd:
            found.append((path, attributes.read(fd, os.fstat(fd))))
    return found


def _apply_without_mark(root: Path, frames: Frames) -> None:
    """Run a resync whose first change cannot be noted. The replica must stay as it is."""

    def fail() -> None:
        raise OSError(errno.EROFS, "no mark")

    (root / "folder").mkdir()
    (root / "file").write_text("old")
    with scoped(os.open(root / "file", os.O_PATH)) as fd:
        attributes.apply(fd, PLAIN)
    before, (ours, theirs) = _seen(root), socket.socketpair()
    link, far = FrameSocket(ours), FrameSocket(theirs)
    with ours, theirs, closing(link), closing(far), scoped(os.open(root, os.O_RDONLY)) as fd:
        for frame in (*frames, (Op.ANSWER, {}, b"")):
            link.send(*frame)
        link.flush()
        try:
            LogResyncTarget(fd, far, fail).run({})
        finally:
            assert _seen(root) == before


def test_frames_that_find_the_replica_equal_change_nothing(tmp_path: Path) -> None:
    _apply_without_mark(tmp_path, EQUAL)


@pytest.mark.parametrize("change", CHANGES)
def test_no_frame_changes_the_replica_before_that_is_noted(tmp_path: Path, change: str) -> None:
    with pytest.raises(PeerError, match="no mark"):
        _apply_without_mark(tmp_path, CHANGES[change])


NEVER_DONE = """
import asyncio
from farmd.mirror.node.replication.secondary import SecondarySide
from farmd.mirror.protocol import target

async def stop_slowly(self, stop=SecondarySide.stop):
    await asyncio.sleep(5 * self.receiving)
    await stop(self)

SecondarySide.stop, target.on_done = stop_slowly, lambda *_: None
"""
"""No resync ends. The receiver ends as slowly as after a cut cable, so `promote` comes while it ends."""


@pytest.mark.parametrize("written", ["never", "before the resync", "into the stream"])
@pytest.mark.rotates(1)
def test_an_interrupted_resync_leaves_a_replica_half_synced_only_if_it_has_changed(
    tmp_path: Path, written: str
) -> None:
    with TwoNodes("hsy") as nodes:
        one, two = begin(nodes)
        for number in range(20):
            write(one.data / f"file{number}", b"old")
        two.wait("equal", lambda _: not nodes.differences())  # Modification times follow within a second.
        two.ctl("stop")
        one.wait("alone", lambda status: status["gate"] == "alone")
        if written == "before the resync":
            write(one.data / "file0", b"new")
        with mutated(tmp_path, NEVER_DONE):
            two.start()
        one.wait("attached", lambda status: status["gate"] == "peer" and status["last_resync"]["plan"] == "log")
        if written == "into the stream":
            write(one.data / "file0", b"new")
        one.kill()
        two.wait("alone", lambda status: status["role"] == "waiting")
        is_changed = written != "never"
        assert ("half-synced" in two.refused("promote")) == is_changed

        two.ctl("stop")
        if is_changed:
            assert "--force" in two.refused("remove")
        assert ("half-synced" in two.ctl("remove", *["--force"] * is_changed)["text"]) == is_changed
