# SPDX-License-Identifier: Apache-2.0
"""The mirror's own folder has no free block and no free inode, while the disk of the replica has room."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from farmd.config.mirror.reader import WANTED
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.replica_state import UNTRUSTED, VERIFY_FINDING
from tests.mirror.support.disks import DISKS, TABLE, on_disk, sick, write
from tests.mirror.support.nodes import MirrorNode, TwoNodes, begin, equal, mutated
from tests.mirror.support.power import VolatileDisk
from tests.mirror.support.sharing import run

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(2, group="variants")


class WithFolderApart(VolatileDisk):
    """The node's folder of mirrors is a small file system of its own."""

    def make(self) -> None:
        super().make()
        (self.point / "state").mkdir()
        run("mount", "-t", "tmpfs", "-o", "size=40m,nr_inodes=200", "state", self.point / "state")

    def unmount(self) -> None:
        if (self.point / "state").is_mount():
            run("umount", "-l", self.point / "state")
        super().unmount()


@contextmanager
def full(node: MirrorNode) -> Iterator[None]:
    ballast = node.state / "m/ballast"
    ballast.mkdir()
    with suppress(OSError):
        (ballast / "blocks").write_bytes(bytes(40 << 20))
    with suppress(OSError):
        for number in itertools.count():
            (ballast / str(number)).touch()
    yield
    shutil.rmtree(ballast)


@rotates
def test_a_new_mirror_without_room_for_its_log_says_so_and_starts_when_there_is_room() -> None:
    with TwoNodes("ffn", disks=DISKS, disk=WithFolderApart) as nodes:
        two = nodes.two
        two.kill()
        for name in ("record", "journal"):
            (two.state / "m" / name).unlink(missing_ok=True)
        (ballast := two.state / "ballast").write_bytes(bytes(20 << 20))
        two.supervised = True
        (two.state / "m" / WANTED).touch()
        two.wait("told", lambda status: "journal: it cannot be written: No space left on device" in status["why"])
        ballast.unlink()
        two.wait("started", lambda status: status["role"] == "waiting")
        begin(nodes)
        assert not two.status()["trouble"]


@rotates
def test_a_node_remembers_that_its_disk_lost_a_write() -> None:
    with TwoNodes("ffu", disks=DISKS, disk=WithFolderApart, peer_timeout_s=3.0) as nodes:
        one, two = begin(nodes)
        write(one.data / "table", bytes(len(TABLE)))
        with full(two), sick(two):
            write(one.data / "table", TABLE)
            two.wait("distrusted", lambda status: not status["consistent"])
            two.kill()
        assert FlagFile(two.state / "m" / UNTRUSTED).is_set
        two.start()
        equal(nodes, one)
        assert on_disk(two.data / "table") == TABLE


@pytest.mark.parametrize("how", ["by its own file", "by the primary"])
@rotates
def test_after_a_restart_a_node_knows_what_verify_found(how: str) -> None:
    with TwoNodes("ffv", disks=DISKS, disk=WithFolderApart) as nodes:
        one, two = begin(nodes)
        write(one.data / "table", b"right")
        one.ctl("swap")  # The activity log forgets the file, so that no resync from the log mends it.
        two.wait_in_sync()
        two.ctl("swap")
        equal(nodes, one)
        write(two.data / "table", b"wrong")
        with full(two):
            one.ctl("verify", code=3)
            two.wait("knowing it", lambda status: "this replica differs" in status["why"])
            if how == "by its own file":
                one.ctl("stop")
            two.ctl("stop")
        if how == "by the primary":
            FlagFile(two.state / "m" / VERIFY_FINDING).clear()
        two.start()
        two.wait("knowing it again", lambda status: "found 1 difference" in status["trouble"])


@rotates
def test_everything_is_compared_and_mended_without_a_memo(tmp_path: Path) -> None:
    """On most servers /tmp is on the same disk, so it takes no file either."""
    no_tmp = "import tempfile; tempfile.tempdir = '/nonexistent'"
    with mutated(tmp_path, no_tmp), TwoNodes("ffr", disks=DISKS, disk=WithFolderApart) as nodes:
        one, two = begin(nodes)
        write(one.data / "table", b"right")
        write(two.data / "table", b"wrong")
        for node in nodes.nodes:  # A resync deletes the memos, which would make room.
            for memo in (node.state / "m/receiver").glob("checksum*"):
                memo.unlink()
        with full(one), full(two):
            one.ctl("resync", "--no-wait")
            two.wait("mended", lambda _: (two.data / "table").read_bytes() == b"right")
            equal(nodes, one)
