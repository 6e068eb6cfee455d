# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/mirror/test_sharing.py` shares with other tests."""

from __future__ import annotations

import mmap
import os
import subprocess
from pathlib import Path

from farmd.base.files.handles import scoped
from tests.mirror.support.disks import write
from tests.mirror.support.nodes import MirrorNode, TwoNodes, begin
from tests.mirror.support.power import Disk
from tests.mirror.support.writing import until

DISKS = {1: "512M", 2: "512M"}


def run(*words: str | Path) -> None:
    subprocess.run(words, check=True, capture_output=True)


class Xfs(Disk):
    """An XFS."""

    program = "mkfs.xfs"

    def make(self) -> None:
        self.point.mkdir()
        run("truncate", "-s", self._size, self.image)
        run(self.program, "-q", self.image)
        self.mount()


class Btrfs(Xfs):
    """A Btrfs."""

    program = "mkfs.btrfs"


def cut_a_resync(nodes: TwoNodes, *, gives_up: bool = False) -> dict[str, bytes]:
    """Lose node 1 while it overwrites the replica of node 2. Returns the files that this replica had before."""
    one, two = begin(nodes)
    files = {f"table{number}": os.urandom(1 << 20) for number in range(8)}
    for name, data in files.items():
        write(one.data / name, data)
    two.kill()
    one.wait("alone", lambda status: status["gate"] == "alone")
    for name in files:
        write(one.data / name, os.urandom(1 << 20))
    (one.data / "new").write_text("behind it")
    (one.data / "table7").unlink()
    if gives_up:
        one.ctl("demote")
    two.ctl("start")
    if gives_up:
        two.ctl("resync", "--give-up")
        one.ctl("promote", "--accept", "stale")
    two.wait("overwritten", lambda status: status["role"] == "target" and "is kept" in status["why"])
    until("half of it is new", lambda: any((two.data / name).read_bytes() != files[name] for name in [*files][:7]))
    one.kill()
    two.wait("half-synced", lambda status: not status["peer"]["connected"] and status["half_synced"])
    return files


def rot(one: MirrorNode, name: str, mark: bytes) -> None:
    """Change four bytes of a node's file on its disk, some blocks behind its beginning. Btrfs answers EIO there."""
    disk = one.disk
    assert disk is not None
    run("sync", "-f", disk.point)
    with disk.image.open("r+b") as image, mmap.mmap(image.fileno(), 0) as blocks:
        at = blocks.find(mark)
        blocks[at : at + 4] = b"XXXX"
        blocks.flush()
    for path in (one.backing / name, one.data / name):
        with scoped(os.open(path, os.O_RDONLY)) as fd:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
