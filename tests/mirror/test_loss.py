# SPDX-License-Identifier: Apache-2.0
"""The peer goes away, or the engine does: nobody hangs for ever, nothing is acknowledged that must not be."""

from __future__ import annotations

import errno
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from farmd.mirror.activitylog import journal_file
from farmd.mirror.datapath.filesystem import EventKind, MirrorFileSystem, MountSettings
from farmd.mirror.datapath.kernel_mounts import abort
from tests.checksum.rig import disk
from tests.mirror.support.certificates import make_credentials
from tests.mirror.support.loss import (
    Writer,
)
from tests.mirror.support.pair import MIRROR, EngineError, EngineProcess, Pair, connected, stop
from tests.mirror.support.power import Disk
from tests.mirror.support.trees import differences
from tests.mirror.support.writing import until
from tests.support.readable import readable

pytestmark = pytest.mark.root
IP_MINTTL = 21


@pytest.fixture(name="pair")
def _pair() -> Iterator[Pair]:
    with Pair() as pair:
        pair.join()
        yield pair


def test_a_lost_peer_holds_writers_until_the_decision_to_go_alone(pair: Pair) -> None:
    (pair.mount / "before").write_text("x")
    pair.secondary.kill()
    assert pair.primary.wait_for("lost")["text"]
    writer = Writer(pair.mount / "after")
    writer.start()
    writer.join(0.5)
    assert writer.is_alive(), "acknowledged a change that only this node has, without a decision"
    assert (pair.mount / "before").read_text() == "x"

    pair.primary.do("go-alone")
    writer.join(30)
    assert not writer.is_alive()
    assert writer.error is None
    assert (pair.mount / "after").read_bytes() == b"written"


def test_a_decision_to_go_alone_that_comes_after_the_peer_is_back_changes_nothing(pair: Pair) -> None:
    """The agent hears of the attached stream a moment later. It would step down if the order failed."""
    pair.primary.do("go-alone")
    assert pair.primary.do("stats")["stats"]["state"] == "paired"


def test_what_only_this_node_has_is_counted(pair: Pair) -> None:
    (pair.mount / "file").write_bytes(bytes(4 << 20))
    pair.primary.do("checkpoint")
    pair.primary.wait_for("checkpoint")
    pair.secondary.kill()
    pair.primary.wait_for("lost")
    pair.primary.do("go-alone")
    with (pair.mount / "file").open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), b"x", 200_000)
        os.pwrite(file.fileno(), b"x", 200_001)

    # A write waits only for its coarse event. The log may take the fine event, which names the block, a moment later.
    until("the block is counted", lambda: pair.primary.do("stats")["stats"]["dirty_bytes"] > 0)
    assert pair.primary.do("stats")["stats"]["dirty_bytes"] == 65536


def test_if_the_decision_is_against_this_node_changes_fail_and_reads_go_on(pair: Pair) -> None:
    pair.secondary.kill()
    writer = Writer(pair.mount / "file")
    writer.start()
    pair.primary.wait_for("lost")
    pair.primary.do("refuse")
    writer.join(30)

    assert writer.error is not None
    with pytest.raises(OSError, match="Input/output error"):
        (pair.mount / "other").write_text("x")
    assert os.listdir(pair.mount) is not None


def test_a_node_that_refuses_changes_does_so_for_good() -> None:
    """A resync may end just after the node has stepped down."""
    with Pair() as pair:
        pair.primary.do("refuse")
        for way_out in (pair.join, lambda: pair.primary.do("go-alone")):
            with pytest.raises(EngineError, match="ESHUTDOWN"):
                way_out()
        pair.primary.do("refuse")
        with pytest.raises(OSError, match="Input/output error"):
            (pair.mount / "file").touch()


def test_a_data_path_that_is_killed_while_it_mounts_ends():
    pair = Pair()
    pid = pair.primary.process.pid
    for folder in (pair.backing / "data", pair.base / "data"):
        folder.mkdir()
    journal_file.clear(pair.journal, MIRROR)

    def waits_for_fuse():
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return any(Path(f"/proc/{one}/wchan").read_text() == "request_wait_answer" for one in (pid, *children))

    # Each lookup then takes long enough to be hit.
    delay = f"strace -qqf -o /dev/null -p {pid} -e trace=name_to_handle_at -e inject=name_to_handle_at:delay_enter=3s"
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.push(pair)
        stack.callback(abort, pair.mount)
        tracer = stack.enter_context(subprocess.Popen(delay.split()))
        stack.callback(tracer.kill)
        until("traced", lambda: f"TracerPid:\t{tracer.pid}" in Path(f"/proc/{pid}/status").read_text())
        mounting = pool.submit(pair.start, binds=[["data", str(pair.base / "data")]])
        until("a lookup waits", waits_for_fuse)
        time.sleep(0.5)  # The kernel would withdraw a request that no thread has read yet.
        os.kill(pid, signal.SIGKILL)
        tracer.kill()
        with pytest.raises(EngineError, match="is gone"):
            mounting.result(timeout=10)


def test_a_peer_that_stalls_is_lost_after_its_time() -> None:
    with Pair(peer_ms=1000) as pair:
        pair.join()
        stop(pair.secondary.process.pid)
        try:
            writer = Writer(pair.mount / "file")
            writer.start()
            assert "in time" in pair.primary.wait_for("lost")["text"]
        finally:
            os.kill(pair.secondary.process.pid, signal.SIGCONT)
        assert "does not answer" in pair.primary.wait_for("slow")["text"]
        pair.primary.do("go-alone")
        writer.join(30)
        assert writer.error is None


def test_packets_lost_on_the_way_to_the_peer_are_not_blamed_on_its_disk():
    ours, theirs = connected()
    with Pair(peer_ms=10_000) as pair, theirs.dup() as deaf:
        pair.join(ends=(ours, theirs))
        pair.primary.do("limit-stall", stall_ms=2000)
        # Segments from loopback have a TTL of 64, so the kernel drops them all.
        deaf.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 255)
        writer = Writer(pair.mount / "file")
        writer.start()
        texts = [pair.primary.wait_for(event)["text"] for event in ("slow", "lost")]
        pair.primary.do("go-alone")
        writer.join(30)
    assert all("not answer" in text for text in texts), texts


def test_a_peer_whose_disk_is_slow_holds_changes_up_and_is_not_lost(tmp_path: Path) -> None:
    """And an event and a counter say so; a disk that hangs for good is given up."""
    with disk(tmp_path, 64) as slow, Pair(copies=slow, peer_ms=2000) as pair:
        pair.join()
        for patience_s in (3.5, 60.0):
            subprocess.run(["fsfreeze", "--freeze", slow], check=True)
            writer = Writer(pair.mount / str(patience_s))
            writer.start()
            try:
                writer.join(patience_s if patience_s < 6 else 0)
                assert writer.is_alive()
                if patience_s > 6:
                    assert "disk" in pair.primary.wait_for("lost")["text"]
            finally:
                subprocess.run(["fsfreeze", "--unfreeze", slow], check=True)
            assert "disk is slow" in pair.primary.wait_for("slow")["text"]
            if patience_s < 6:
                writer.join(30)
                assert (writer.is_alive(), writer.error) == (False, None)
                assert pair.primary.do("stats")["stats"]["stalls"] == 1
        assert [event for event in pair.primary.events if event["type"] != "disks-synced"] == []


@contextmanager
def little_room(pair: Pair) -> Iterator[None]:
    """The replica is on a disk of 1 MiB."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "none", pair.copy], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", pair.copy], check=True)


def test_a_peer_whose_disk_is_full_is_lost_with_the_reason() -> None:
    with Pair(peer_ms=2000) as pair, little_room(pair):
        pair.join()
        writer = Writer(pair.mount / "big", bytes(4 << 20))
        writer.start()
        assert "no space left" in pair.primary.wait_for("lost")["text"]
        pair.primary.do("go-alone")
        writer.join(30)
        assert writer.error is None
        pair.secondary.close()
        ours, silent = connected()
        with ours, silent:  # The next peer is lost for a reason of its own.
            pair.primary.do("attach", ours.fileno(), stream_id=1, epoch=1)
            assert "in time" in pair.primary.wait_for("lost")["text"]


@pytest.mark.parametrize("tls", [False, True])
def test_the_reason_is_heard_by_a_primary_that_sends_on(tmp_path: Path, tls: bool) -> None:
    """In mode async no change waits for an answer: only what the peer says of its disk tells that it takes no more."""
    keys = make_credentials(tmp_path / "keys")
    for _ in range(2):
        with Pair(ack="async", lag_bytes=1 << 30, peer_ms=1000) as pair, little_room(pair):
            pair.join(keys if tls else None)
            writers = [Writer(pair.mount / str(number), bytes(8 << 20)) for number in range(8)]
            for writer in writers:
                writer.start()
            assert "no space left" in pair.primary.wait_for("lost")["text"]
            pair.primary.do("go-alone")
            for writer in writers:
                writer.join(30)
            pair.secondary.close()


def test_a_killed_primary_leaves_no_hung_mount_and_the_replica_has_every_acknowledged_write(pair: Pair) -> None:
    ended = threading.Event()
    written: list[int] = []

    def write() -> None:
        number = 0
        while not ended.is_set():
            try:
                (pair.mount / f"f{number}").write_bytes(b"%d" % number)
            except OSError:
                return
            written.append(number)
            number += 1

    thread = threading.Thread(target=write)
    thread.start()
    while len(written) < 50:
        time.sleep(0.005)
    pair.primary.kill()
    thread.join(30)
    ended.set()
    assert not thread.is_alive(), "a write hangs in a mount whose engine is dead"
    assert pair.secondary.wait_for("ended")["code"] in {0, 74, 104}

    missing = [n for n in written if (pair.copy / f"f{n}").read_bytes() != b"%d" % n]
    assert missing == []
    subprocess.run(["umount", "-l", pair.mount], check=True, timeout=30)
    pair.primary.control.close()
    pair.primary = EngineProcess()
    pair.start()
    assert (pair.mount / "f0").read_bytes() == b"0"


def test_a_thread_that_dies_of_a_defect_ends_the_data_path() -> None:
    """Else changes would wait for ever for a log that nobody writes, and no node would step down."""
    with Pair() as pair:
        pair.primary.close()
        pair.primary = EngineProcess(module="tests.mirror.support.dying")
        pair.start()
        (pair.mount / "harmless").write_text("x")
        writer = Writer(pair.mount / "deadly", bytes(4 << 20))
        writer.start()
        writer.join(30)
        assert writer.error is not None
        assert pair.primary.process.wait(30) != 0


def test_replication_goes_on_after_a_new_stream(pair: Pair) -> None:
    for folder in ("a", "a/b"):
        (pair.mount / folder).mkdir()
    opened = (pair.mount / "a/b/open").open("wb", buffering=0)
    opened.write(b"one")
    pair.await_acks()
    pair.primary.do("detach")
    pair.secondary.wait_for("ended")
    pair.join()
    opened.write(b"two")
    os.rename(pair.mount / "a/b", pair.mount / "c")
    (pair.mount / "c/open2").write_text("x")
    opened.write(b"three")
    opened.close()
    pair.await_acks()

    assert (pair.copy / "c/open").read_bytes() == b"onetwothree"
    assert differences(pair.backing, pair.copy) == []


def test_behind_a_checkpoint_the_log_knows_of_no_difference(pair: Pair) -> None:
    (pair.mount / "file").write_text("x")
    assert journal_file.load(pair.journal, MIRROR).marks
    pair.primary.do("checkpoint")
    pair.primary.wait_for("checkpoint")
    assert not journal_file.load(pair.journal, MIRROR).marks

    (pair.mount / "file").write_text("y")
    assert journal_file.load(pair.journal, MIRROR).marks


def test_the_first_sync_makes_durable_what_came_before_the_mount(tmp_path: Path) -> None:
    """A database that recovers relies on it: its own `syncfs` does not reach the disk below."""
    disk = Disk(tmp_path / "image", tmp_path / "disk", "64M")
    disk.make()
    try:
        with Pair(disk.point, state="alone") as pair:
            (pair.backing / "received").write_text("written before")  # as the receiver left it
            with (pair.mount / "new").open("w") as file:
                os.fsync(file.fileno())
            pair.primary.kill()
            backing = pair.backing
            disk.lose()
            disk.mount()
            assert (backing / "received").read_text() == "written before"
    finally:
        disk.unmount()


def test_a_change_waits_until_its_event_is_confirmed(tmp_path: Path) -> None:
    """And meanwhile reads go on."""
    backing, mount = tmp_path / "backing", tmp_path / "mount"
    for folder in (backing, mount):
        folder.mkdir()
    for name in ("before", "changed"):
        (backing / name).write_text("here")
    fs = MirrorFileSystem(MountSettings(backing, mount))
    try:
        writer = Writer(mount / "changed")
        writer.start()
        assert readable([fs], 30)
        first = fs.events()[0]
        assert first.waits
        assert [(mount / "before").read_text() for _ in range(100)] == ["here"] * 100
        assert writer.is_alive()
        assert (backing / "changed").read_text() == "here", "changed the disk before the log knew"
        while writer.is_alive():
            fs.confirm(first.number)
            writer.join(0.05)
            for event in fs.events():
                fs.confirm(event.number)
        assert (backing / "changed").read_bytes() == b"written"
    finally:
        fs.unmount(force=True)
        fs.close()


TWO_EVENTS = ["mkdir new", "rmdir folder", "ln file other", "mv file folder"]


@contextmanager
def waiting_for_second_event(folder: Path, command: str) -> Iterator[MirrorFileSystem]:
    """A mount in which `command` waits until its second event is confirmed."""
    backing, mount = folder / "backing", folder / "mount"
    (backing / "folder").mkdir(parents=True)
    (backing / "file").touch()
    mount.mkdir()
    verb, *names = command.split()
    fs = MirrorFileSystem(MountSettings(backing, mount))
    with subprocess.Popen([verb, *(mount / name for name in names)], stderr=subprocess.DEVNULL):
        try:
            assert readable([fs], 30)
            fs.confirm(fs.events()[-1].number)
            assert readable([fs], 30)
            yield fs
        finally:
            fs.unmount(force=True)
            fs.close()


@pytest.mark.parametrize("command", TWO_EVENTS)
def test_a_change_whose_second_event_is_never_confirmed_is_not_made(tmp_path: Path, command: str) -> None:
    with waiting_for_second_event(tmp_path, command):
        pass
    assert sorted(path.name for path in (tmp_path / "backing").rglob("*")) == ["file", "folder"]
    assert (tmp_path / "backing/file").exists()


@pytest.mark.parametrize("command", TWO_EVENTS)
def test_a_change_that_a_forced_unmount_ends_is_no_failure_of_the_disk(tmp_path: Path, command: str) -> None:
    with waiting_for_second_event(tmp_path, command) as fs:
        fs.unmount(force=True)
        while readable([fs], 0.5):
            for event in fs.events():
                assert event.kind is not EventKind.DISK_FAILED
                fs.confirm(event.number)


def test_the_mount_may_be_the_directory_itself() -> None:
    with Pair() as pair:
        pair.primary.do("unmount")
        (pair.backing / "old").write_text("here before")
        pair.start(mount_point=str(pair.backing))
        assert (pair.backing / "old").read_text() == "here before"
        (pair.backing / "new").write_text("x")
        pair.primary.do("unmount")
        assert (pair.backing / "new").read_text() == "x"


def test_a_primary_that_ends_by_force_still_hands_over() -> None:
    """A last checkpoint of both disks comes before the other node takes over."""
    with Pair() as pair:
        pair.join()
        with (pair.mount / "open").open("wb", buffering=0) as file:
            file.write(b"before")
            pair.primary.do("unmount", keep=True, force=True)
            pair.primary.do("checkpoint")
            assert pair.primary.wait_for_any("checkpoint", "checkpoint-failed") == {"type": "checkpoint"}
            with pytest.raises(OSError, match="not connected"):
                file.write(b"after")
        assert (pair.copy / "open").read_bytes() == b"before"


def test_a_peer_that_stalls_in_the_last_checkpoint_is_lost_after_its_time() -> None:
    with Pair(peer_ms=1000) as pair:
        pair.join()
        pair.primary.do("unmount", keep=True)
        stop(pair.secondary.process.pid)
        try:
            pair.primary.do("checkpoint")
            assert pair.primary.wait_for_any("checkpoint", "checkpoint-failed")["type"] == "checkpoint-failed"
        finally:
            os.kill(pair.secondary.process.pid, signal.SIGCONT)


def test_the_data_path_says_by_a_code_that_the_peer_closed_the_stream(pair: Pair) -> None:
    pair.primary.do("checkpoint")  # A socket that is closed with unread data resets its connection instead.
    pair.primary.wait_for("checkpoint")
    pair.secondary.kill()
    assert pair.primary.wait_for("lost")["code"] == errno.EPIPE
