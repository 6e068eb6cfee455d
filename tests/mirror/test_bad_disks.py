# SPDX-License-Identifier: Apache-2.0
"""A file system that has shut itself down, as XFS does after an error, and bad blocks on the disk of a target."""

from __future__ import annotations

import os
import signal
import threading

import pytest

from farmd.base.handles import scoped
from farmd.mirror.datapath.covers import BACKING
from tests.mirror.nodes import TwoNodes, begin, equal
from tests.mirror.test_disks import write
from tests.mirror.test_sharing import DISKS, Btrfs, Xfs, rot, run

pytestmark = [pytest.mark.root, pytest.mark.lab]


def test_a_primary_whose_xfs_shuts_down_before_a_write_hands_over_and_names_its_way_back() -> None:
    """Such a file system does not even tell the size of an open file."""
    with TwoNodes("exs", second="ext4", disk=Xfs) as nodes:
        one, two = nodes.nodes
        begin(nodes)
        with scoped(os.open(one.wal / "log", os.O_RDWR | os.O_CREAT | os.O_DSYNC)) as fd:
            for _ in range(50):  # The data path keeps a file open that is used often.
                os.pwrite(fd, b"a" * 4096, 0)
            run("xfs_io", "-x", "-c", "shutdown", one.second)
            agent = one.pids()[0]
            os.kill(agent, signal.SIGSTOP)  # A busy agent reads all that its data path has said before it acts.
            threading.Timer(1.0, os.kill, (agent, signal.SIGCONT)).start()
            with pytest.raises(OSError, match=r"error|not connected"):
                os.pwrite(fd, b"b" * 4096, 4096)
        two.wait("primary", lambda status: status["role"] == "primary", 20)
        assert (two.wal / "log").read_bytes()[:4096] == b"a" * 4096

        one.wait("naming the way out", lambda status: "`farmctl mirror stop m`" in status["trouble"], 10)
        one.ctl("stop")
        assert one.wal_disk is not None
        one.wal_disk.unmount()
        one.wal_disk.mount()
        one.ctl("start")
        equal(nodes, two)


def test_a_node_whose_own_mount_of_the_copy_was_taken_away_names_its_way_back() -> None:
    """`umount -A -l DEVICE` does that. No resync can reach this copy then."""
    with TwoNodes("eum") as nodes:
        two = nodes.two
        begin(nodes)
        run("umount", "-l", two.state / "m" / BACKING)
        two.wait("naming the way out", lambda status: "`farmctl mirror stop m`" in status["trouble"], 10)
        two.ctl("stop")
        two.ctl("start")
        equal(nodes)


@pytest.mark.parametrize(("size", "at"), [(1 << 20, 8192), (3000, 100), (70_000, 69_900)])
def test_a_resync_writes_a_bad_block_of_the_target_anew(size: int, at: int) -> None:
    """The kernel reads a block before it writes a part of it, as at the end of a file."""
    with TwoNodes("ebt", disks=DISKS, disk=Btrfs) as nodes:
        one, two = nodes.nodes
        begin(nodes)
        data = os.urandom(size)
        write(one.data / "table", data)
        rot(two, "table", data[at : at + 64])
        two.ctl("stop")
        one.wait("alone", lambda status: status["gate"] == "alone")
        (one.data / "table").rename(one.data / "other")  # Then the log names all of the file.
        (one.data / "other").rename(one.data / "table")
        two.ctl("start")
        one.wait_in_sync(30)
        assert (two.data / "table").read_bytes() == data
        equal(nodes, one)
