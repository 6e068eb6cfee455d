# SPDX-License-Identifier: Apache-2.0
"""A file system that has shut itself down, as XFS does after an error, and bad blocks on the disk of a target."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from contextlib import suppress
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from farmd.base.files.handles import scoped
from farmd.mirror.datapath.directories import guard_all
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.replica_state import UNTRUSTED
from tests.mirror.support.disks import write
from tests.mirror.support.nodes import MirrorNode, TwoNodes, begin, equal
from tests.mirror.support.pair import stop
from tests.mirror.support.sharing import DISKS, Btrfs, Xfs, rot, run
from tests.mirror.support.writing import until

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(6, group="variants")


def _keep_busy(node: MirrorNode) -> None:
    """Stop its agent for a second. A busy agent reads all that its data path has said before it acts."""
    agent = node.pids()[0]
    os.kill(agent, signal.SIGSTOP)
    threading.Timer(1.0, os.kill, (agent, signal.SIGCONT)).start()


@rotates
def test_a_primary_whose_xfs_shuts_down_before_a_write_hands_over_and_names_its_way_back() -> None:
    """Such a file system does not even tell the size of an open file."""
    with TwoNodes("exs", second="ext4", disk=Xfs) as nodes:
        one, two = begin(nodes)
        with scoped(os.open(one.wal / "log", os.O_RDWR | os.O_CREAT | os.O_DSYNC)) as fd:
            for _ in range(50):  # The data path keeps a file open that is used often.
                os.pwrite(fd, b"a" * 4096, 0)
            run("xfs_io", "-x", "-c", "shutdown", one.second)
            _keep_busy(one)
            with pytest.raises(OSError, match=r"error|not connected"):
                os.pwrite(fd, b"b" * 4096, 4096)
        two.wait("primary", lambda status: status["role"] == "primary")
        assert (two.wal / "log").read_bytes()[:4096] == b"a" * 4096

        one.wait("naming the way out", lambda status: "`farmctl mirror stop m`" in status["trouble"])
        one.ctl("stop")
        assert one.wal_disk is not None
        one.wal_disk.unmount()
        one.wal_disk.mount()
        one.ctl("start")
        equal(nodes, two)


@rotates
def test_an_idle_primary_whose_xfs_shuts_down_hands_over_at_once() -> None:
    with TwoNodes("exi", second="ext4", disk=Xfs) as nodes:
        one, two = begin(nodes)
        run("xfs_io", "-x", "-c", "shutdown", one.second)
        two.wait("primary", lambda status: status["role"] == "primary", 20)  # Before a checkpoint would notice it.
        trouble = two.wait("told of it", lambda status: "cannot be confined" in status["trouble"])["trouble"]
        assert "A disk of the receiving node has failed" in trouble
        two.ctl("stop")
        why = one.wait("alone", lambda status: status["role"] == "waiting" and not status["peer"]["connected"])["why"]
        assert "until its file system is repaired" in why


@rotates
def test_a_node_does_not_offer_to_promote_a_peer_whose_xfs_has_shut_down() -> None:
    with TwoNodes("exp", second="ext4", disk=Xfs) as nodes:
        one, two = begin(nodes)
        one.ctl("demote")
        one.wait("free to choose", lambda status: "promote either node" in status["why"])
        run("xfs_io", "-x", "-c", "shutdown", two.second)
        why = one.wait(
            "told of it", lambda status: "the replica of the peer (10.93.0.2) cannot serve" in status["why"]
        )["why"]
        assert "promote this node" in why
        one.ctl("promote")


@pytest.mark.parametrize("order", ["stop", "demote"])
@rotates
def test_a_lone_primary_whose_xfs_has_shut_down_obeys_without_force(order: str) -> None:
    with TwoNodes("exo", second="ext4", disk=Xfs) as nodes:
        one, two = begin(nodes)
        two.ctl("stop")
        one.wait("alone", lambda status: status["gate"] == "alone")
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=one.wal) as program:
            (one.wal / "log").write_text("The kernel asks for the directory's attributes again after this.")
            run("xfs_io", "-x", "-c", "shutdown", one.second)
            assert f"cat (pid {program.pid})" in one.refused(order)
        assert "has shut down" in one.refused("resync")
        assert "the peer (10.93.0.2) is not up to date" in one.refused("swap")
        one.ctl(order)
        one.wait("not primary", lambda status: status["role"] in ("waiting", "stopped"))


@rotates
def test_the_snapshot_serves_when_the_primarys_disk_dies_in_a_resync_and_its_node_runs_on() -> None:
    with TwoNodes("exr", disks=DISKS, second="ext4", disk=Xfs, rate_bytes_s=1_000_000, slowdown=0) as nodes:
        one, two = begin(nodes)
        files = {f"table{number}": os.urandom(1 << 20) for number in range(8)}
        for name, data in files.items():
            write(one.wal / name, data)
        two.ctl("stop")
        one.wait("alone", lambda status: status["gate"] == "alone")
        for name in files:
            write(one.wal / name, os.urandom(1 << 20))
        two.ctl("start")
        until("half of it is new", lambda: any((two.wal / name).read_bytes() != files[name] for name in files))
        run("xfs_io", "-x", "-c", "shutdown", one.second)
        one.wait("halted", lambda status: status["resync_halted"])
        one.ctl("demote")

        why = one.wait("connected", lambda status: "nobody is primary" in status["why"])["why"]
        assert "promote this node" not in why
        assert "`farmctl node promote m` on the peer (10.93.0.2)" in why
        why = two.wait("free", lambda status: status["peer"]["connected"] and status["has_snapshot"])["why"]
        assert "its disk failed" not in why
        assert "--accept stale" in two.refused("promote")
        two.ctl("promote", "--accept", "stale")
        assert {path.name: path.read_bytes() for path in two.wal.iterdir()} == files

        one.ctl("stop")
        assert one.wal_disk is not None
        one.wal_disk.unmount()
        one.wal_disk.mount()
        one.ctl("start")
        one.wait("naming the way back", lambda status: "--give-up" in status["why"])
        one.ctl("resync", "--give-up")
        equal(nodes, two)


@rotates
def test_a_target_does_not_blame_its_own_disk_for_an_error_of_the_primary() -> None:
    with TwoNodes("exb", second="ext4", disk=Xfs, rate_bytes_s=1_000_000, slowdown=0) as nodes:
        one, two = nodes.nodes
        for number in range(16):
            write(one.wal / f"table{number}", os.urandom(1 << 20))
        one.ctl("promote", "--accept", "first", "--yes")
        until("it has begun", lambda: any(two.wal.iterdir()))
        run("xfs_io", "-x", "-c", "shutdown", one.second)
        one.wait("halted", lambda status: status["resync_halted"])
        two.wait("waiting", lambda status: status["role"] == "waiting")
        assert not FlagFile(two.state / "m" / UNTRUSTED).is_set


def _stop_behind_mkdir(pid: int) -> None:
    """Stop and continue a process, until one of its threads has stopped on its way back from mkdirat()."""
    mkdirat = {"x86_64": "258", "aarch64": "34"}[os.uname().machine]

    def is_caught() -> bool:
        stop(pid)
        threads = list(Path(f"/proc/{pid}/task").iterdir())
        if any((each / "syscall").read_text().split()[0] == mkdirat for each in threads):
            return True
        os.kill(pid, signal.SIGCONT)
        return False

    until("it is in mkdirat()", is_caught)


@rotates
def test_a_primary_whose_xfs_shuts_down_in_the_middle_of_a_mkdir_hands_over() -> None:
    """The directory is made, and the data path cannot look at it any more."""
    with TwoNodes("exc", second="ext4", disk=Xfs) as nodes:
        one, two = begin(nodes)
        write(one.wal / "before", b"good")
        new, data_path = one.wal / "new", one.data_path_pid()

        def make_folders() -> None:
            with suppress(OSError):
                while True:
                    new.mkdir()
                    new.rmdir()

        threading.Thread(target=make_folders, daemon=True).start()
        _stop_behind_mkdir(data_path)
        run("xfs_io", "-x", "-c", "shutdown", one.second)
        _keep_busy(one)
        os.kill(data_path, signal.SIGCONT)
        two.wait("primary", lambda status: status["role"] == "primary")
        assert (two.wal / "before").read_bytes() == b"good"


@rotates
def test_a_node_whose_own_mount_of_the_replica_was_taken_away_names_its_way_back() -> None:
    """`umount -A -l DEVICE` does that. No resync can reach this replica then."""
    with TwoNodes("eum") as nodes:
        _, two = begin(nodes)
        run("umount", "-l", two.backing)
        two.wait("naming the way out", lambda status: "`farmctl mirror stop m`" in status["trouble"])
        two.ctl("stop")
        two.ctl("start")
        equal(nodes)


@pytest.mark.parametrize(("size", "at"), [(1 << 20, 8192), (3000, 100), (70_000, 69_900)])
@rotates
def test_a_resync_writes_a_bad_block_of_the_target_anew(size: int, at: int) -> None:
    """The kernel reads a block before it writes a part of it, as at the end of a file."""
    with TwoNodes("ebt", disks=DISKS, disk=Btrfs) as nodes:
        one, two = begin(nodes)
        data = os.urandom(size)
        write(one.data / "table", data)
        rot(two, "table", data[at : at + 64])
        two.ctl("stop")
        one.wait("alone", lambda status: status["gate"] == "alone")
        (one.data / "table").rename(one.data / "other")  # Then the log names all of the file.
        (one.data / "other").rename(one.data / "table")
        two.ctl("start")
        one.wait_in_sync()
        assert (two.data / "table").read_bytes() == data
        assert "mirror.snapshot-lost" in [event["type"] for event in two.api().mirror("m").data["events"]]
        equal(nodes, one)


@pytest.mark.parametrize("change", ["zeros", "hole", "shrinks", "grows"])
@rotates
def test_a_resync_mends_a_bad_last_block_of_the_target_whatever_becomes_of_it(change: str) -> None:
    """The kernel also reads that block to cut a file off in it, or to make the file longer."""
    with TwoNodes("ebz", disks=DISKS, disk=Btrfs) as nodes:
        one, two = begin(nodes)
        data = os.urandom(70_000)
        write(one.data / "table", data)
        rot(two, "table", data[69_900:69_964])
        two.ctl("stop")
        one.wait("alone", lambda status: status["gate"] == "alone")
        if change == "zeros":
            write(one.data / "table", data[:65_536].ljust(70_000, b"\0"))
        for size in {"hole": (65_536, 70_000), "shrinks": (69_800,), "grows": (200_000,)}.get(change, ()):
            os.truncate(one.data / "table", size)
        two.ctl("start")
        one.wait_in_sync()
        equal(nodes, one)


@pytest.mark.parametrize(("damaged", "change"), [("folder/table", "write"), ("folder", "write"), ("folder", "unlink")])
@rotates
def test_a_resync_does_not_take_an_inode_that_cannot_be_read_for_a_deleted_file(damaged: str, change: str) -> None:
    """Opening by handle answers ESTALE for both."""
    with TwoNodes("ebi", second="ext4") as nodes:
        one, two = nodes.nodes
        (one.wal / "folder").mkdir()
        write(one.wal / "folder/table", bytes(2 << 20))
        begin(nodes)
        one.ctl("demote")  # Its checkpoint empties the log.
        two.ctl("stop")
        one.ctl("promote")
        if change == "unlink":
            (one.wal / "folder/table").unlink()
        else:
            with scoped(os.open(one.wal / "folder/table", os.O_WRONLY | os.O_DSYNC)) as fd:
                os.write(fd, b"committed")
        one.ctl("stop")
        assert one.wal_disk is not None
        one.wal_disk.unmount()
        run("debugfs", "-w", "-R", f"set_inode_field /wal/{damaged} extra_isize 999", one.wal_disk.image)
        one.wal_disk.mount()
        assert [error for _, error in guard_all(one.state)] == [None, None]
        one.ctl("start")
        one.ctl("promote")
        two.ctl("start")
        status = one.wait("through", lambda status: status["in_sync"] or "the resync failed" in status["trouble"])
        assert not status["in_sync"]
        assert "the primary's disk cannot read" in status["trouble"]
        assert f"the first is {one.places['wal']}" in status["trouble"]


@rotates
def test_a_target_names_the_error_of_its_disk() -> None:
    """An ext4 that has shut down still answers `stat`, and is not mounted read-only."""
    with TwoNodes("exn", second="ext4") as nodes:
        one, two = begin(nodes)
        write(one.wal / "before", b"good")
        run("xfs_io", "-x", "-c", "shutdown", two.second)
        write(one.wal / "after", b"alone")
        status = two.wait("naming it", lambda status: "failed on this node's disk" in status["trouble"])
        assert "Input/output error" in status["trouble"]
        assert status["has_disk_trouble"]


@rotates
def test_a_read_only_target_does_not_cut_the_pause_between_resyncs_short() -> None:
    def has_paused(status: dict[str, Any]) -> bool:
        tries = [datetime.fromisoformat(each["at"]) for each in status["events"] if "resync.started" in each["type"]]
        return any((later - earlier).total_seconds() >= 8 for earlier, later in pairwise(tries))

    with TwoNodes("exq", second="ext4") as nodes:
        one, two = begin(nodes)
        run("mount", "-o", "remount,ro", two.second)
        write(one.wal / "after", b"alone")
        one.wait("pausing for longer than `peer_timeout_s`", has_paused)
        run("mount", "-o", "remount,rw", two.second)
        equal(nodes, one)
