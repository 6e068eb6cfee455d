# SPDX-License-Identifier: Apache-2.0
"""One system call fails or comes late: the replicas stay equal, or the data path says that they may differ."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import resource
import shutil
import socket
import struct
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from farmd.base.files.handles import scoped
from tests.mirror.support.certificates import make_credentials
from tests.mirror.support.memory import preload_library
from tests.mirror.support.operations import copy_file_range, name_fd
from tests.mirror.support.pair import EngineError, EngineProcess, Pair, connected
from tests.mirror.support.trees import differences
from tests.mirror.support.writing import until
from tests.support.readable import readable

pytestmark = pytest.mark.root
LATE = 0
LATE_S = 1.0  # as in mishaps.c


@dataclass(frozen=True)
class Mishaps:
    """Gives `mishaps.c` its orders."""

    folder: Path

    def order(self, engine: EngineProcess, call: str, code: int, thread: str = "any") -> None:
        (self.folder / f"{engine.process.pid}-{thread}-{call}").symlink_to(str(code))

    def wait(self) -> None:
        until("the mishap has begun", lambda: not os.listdir(self.folder))


@pytest.fixture(name="mishaps")
def _mishaps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mishaps:
    (tmp_path / "mishaps").mkdir()
    monkeypatch.setenv("MISHAPS", str(tmp_path / "mishaps"))
    monkeypatch.setenv("LD_PRELOAD", preload_library("mishaps", tmp_path))
    return Mishaps(tmp_path / "mishaps")


@pytest.fixture(name="pair")
def _pair(mishaps: Mishaps) -> Iterator[Pair]:
    with Pair() as pair:
        yield pair


@pytest.fixture(name="crowded")
def _crowded(pair: Pair) -> Iterator[None]:
    """The peer is attached, and keeps no further file open."""
    pair.secondary.do("pause", ms=0)  # When it answers, it has set its own limit.
    resource.prlimit(pair.secondary.process.pid, resource.RLIMIT_NOFILE, (64, 64))
    pair.join()
    with ExitStack() as files:  # The kernel could forget closed files, and the peer would then close them.
        for number in range(40):
            files.enter_context((pair.mount / str(number)).open("wb"))
        yield


@pytest.mark.usefixtures("crowded")
def test_a_peer_tells_a_file_that_it_cannot_read_from_one_that_is_gone(pair: Pair, mishaps: Mishaps) -> None:
    with (pair.mount / "gone").open("wb", buffering=0) as file:
        (pair.mount / "gone").unlink()
        file.write(b"skipped")
        os.fsync(file.fileno())
    with (pair.mount / "file").open("wb", buffering=0) as file, ThreadPoolExecutor() as threads:
        pair.await_acks()
        mishaps.order(pair.secondary, "open_by_handle_at", errno.ESTALE)
        writing = threads.submit(file.write, b"needed")
        lost = pair.primary.wait_for("lost")
        pair.primary.do("refuse")
        assert lost["code"] == errno.EIO
        assert isinstance(writing.exception(), OSError)


@pytest.mark.parametrize("peer", ["roomy", "crowded"])
@pytest.mark.parametrize("how", ["unlink", "replace"])
def test_the_source_of_a_running_replica_is_removed(
    request: pytest.FixtureRequest, pair: Pair, mishaps: Mishaps, peer: str, how: str
) -> None:
    data, source = os.urandom(8192), pair.mount / "source"
    source.write_bytes(data)  # before the peer is attached, so that it does not know the file's number
    shutil.copy2(source, pair.copy)
    request.getfixturevalue("crowded") if peer == "crowded" else pair.join()
    (pair.mount / "new").touch()
    with source.open("rb") as old, (pair.mount / "saved").open("wb") as saved, ThreadPoolExecutor() as threads:
        mishaps.order(pair.primary, "copy_file_range", LATE)
        copying = threads.submit(lambda: [copy_file_range(old.fileno(), saved.fileno(), 4096) for _ in range(2)])
        mishaps.wait()
        source.unlink() if how == "unlink" else (pair.mount / "new").replace(source)
        _ends_with_the_peer(pair, copying)
    assert (pair.copy / "saved").read_bytes() == data


@pytest.mark.usefixtures("crowded")
def test_files_without_a_name_get_one_on_a_peer_that_keeps_no_further_file_open(pair: Pair) -> None:
    """They are more than the peer could keep open together."""

    def make_files() -> None:
        for number in range(40):
            with scoped(os.open(pair.mount, os.O_TMPFILE | os.O_RDWR)) as fd:
                os.write(fd, b"contents")
                name_fd(fd, os.fsencode(pair.mount / f"named{number}"))

    with ThreadPoolExecutor() as threads:
        _ends_with_the_peer(pair, threads.submit(make_files))
    assert [path.read_bytes() for path in pair.copy.glob("named*")] == [b"contents"] * 40


def _ends_with_the_peer(pair: Pair, work: Future[Any]) -> None:
    """Wait until the peer has all that `work` changes."""
    until("it is done or suspended", lambda: work.done() or _is_undecided(pair))
    if _is_undecided(pair):
        pair.primary.do("refuse")
        pytest.fail(pair.primary.wait_for("lost")["text"])
    work.result()
    pair.await_acks()


@pytest.mark.parametrize(("code", "event"), [(errno.ENOMEM, "lost"), (errno.EIO, "disk-failed")])
def test_a_file_that_may_have_a_name_is_not_skipped(pair: Pair, mishaps: Mishaps, code: int, event: str) -> None:
    """If the disk fails, the peer stays in sync, so that it can take over."""
    with scoped(os.open(pair.mount, os.O_TMPFILE | os.O_RDWR)) as fd, ThreadPoolExecutor() as threads:
        pair.join()
        os.fdatasync(fd)  # The peer does not need this file.
        mishaps.order(pair.primary, "fstatat", code, "mirror-fuse")
        syncing = threads.submit(os.fdatasync, fd)
        assert pair.primary.wait_for_any("lost", "disk-failed")["type"] == event
        pair.primary.do("refuse" if event == "lost" else "await-acks")
        assert isinstance(syncing.exception(), OSError)


@contextmanager
def _file_of_unknown_name(pair: Pair) -> Iterator[int]:
    """The descriptor of `b`. The data path knew the file as `a`, which is removed. The replica has a `b`, too."""
    (pair.copy / "b").touch()
    with scoped(os.open(pair.mount / "a", os.O_RDWR | os.O_CREAT)) as fd:
        os.link(pair.mount / "a", pair.mount / "b")
        (pair.mount / "a").unlink()
        yield fd


def test_the_name_of_a_file_that_could_not_be_looked_at_is_searched_for(pair: Pair, mishaps: Mishaps) -> None:
    with _file_of_unknown_name(pair) as fd:
        mishaps.order(pair.primary, "open_by_handle_at", errno.EMFILE)
        pair.join()
        mishaps.wait()
        with ThreadPoolExecutor() as threads:
            writing = threads.submit(os.write, fd, b"written")
            until("it is written or suspended", lambda: writing.done() or _is_undecided(pair))
            pair.primary.do("detach")
            pair.primary.do("go-alone")
    assert (pair.copy / "b").read_bytes() == b"written"


def _is_undecided(pair: Pair) -> bool:
    return bool(pair.primary.do("stats")["stats"]["state"] == "undecided")


def test_a_rename_during_the_search_for_a_name_leads_no_write_astray(pair: Pair, mishaps: Mishaps) -> None:
    (pair.mount / "c").touch()
    with _file_of_unknown_name(pair) as fd, ThreadPoolExecutor() as threads:
        mishaps.order(pair.primary, "name_to_handle_at", LATE)
        searching = threads.submit(lambda: [pair.primary.do(verb) for verb in ("freeze", "thaw")])
        mishaps.wait()
        (pair.mount / "c").rename(pair.mount / "b")
        searching.result()
        # The kernel forgets the new `b`. Else the next search would find that file, and give it its name back.
        subprocess.run(["mount", "-i", "-o", "remount", "none", pair.mount], check=True)
        time.sleep(0.5)
        pair.join()
        os.write(fd, b"for the old file")
    assert (pair.copy / "b").read_bytes() == b""


@contextmanager
def _writing_asynchronously(fd: int) -> Iterator[Callable[[bytes], None]]:
    """A function that begins to fill the file's first page with a byte. The block ends when all writes have."""
    setup, destroy, submit = {"x86_64": (206, 207, 209), "aarch64": (0, 1, 2)}[os.uname().machine]
    call, context, pages = ctypes.CDLL(None).syscall, ctypes.c_ulong(), []
    assert call(setup, 8, ctypes.byref(context)) == 0

    def begin(byte: bytes) -> None:
        pages.append(page := mmap.mmap(-1, 4096))
        page.write(byte * 4096)
        address = ctypes.addressof(ctypes.c_char.from_buffer(page))
        request = ctypes.c_char_p(struct.pack("16xH2xIQQ24x", 1, fd, address, 4096))  # struct iocb: a write
        assert call(submit, context, ctypes.c_long(1), ctypes.byref(request)) == 1

    try:
        yield begin
    finally:
        call(destroy, context)


def test_overlapping_writes_have_the_same_order_on_both_nodes(pair: Pair, mishaps: Mishaps) -> None:
    pair.join()
    (pair.mount / "file").write_bytes(bytes(4096))
    with scoped(os.open(pair.mount / "file", os.O_RDWR | os.O_DIRECT)) as fd, _writing_asynchronously(fd) as begin:
        mishaps.order(pair.primary, "pwrite", LATE)
        begin(b"A")
        mishaps.wait()
        begin(b"B")
    assert [(each / "file").read_bytes()[:1] for each in (pair.backing, pair.copy)] == [b"B", b"B"]


@pytest.mark.parametrize("node", ["primary", "secondary"])
@pytest.mark.parametrize(("flag", "call"), [(os.O_DSYNC, "fdatasync"), (os.O_SYNC, "fsync")])
def test_an_asynchronous_write_waits_for_the_sync_that_it_asks_for(
    pair: Pair, mishaps: Mishaps, node: str, flag: int, call: str
) -> None:
    pair.join()
    (pair.mount / "file").write_bytes(bytes(4096))
    with scoped(os.open(pair.mount / "file", os.O_RDWR | os.O_DIRECT | flag)) as fd:
        mishaps.order(getattr(pair, node), call, LATE)
        began = time.monotonic()
        with _writing_asynchronously(fd) as begin:
            begin(b"A")
        assert os.listdir(mishaps.folder) == []
        assert time.monotonic() - began >= LATE_S


def test_a_write_is_not_durable_while_an_earlier_sync_of_its_file_may_still_fail(pair: Pair, mishaps: Mishaps) -> None:
    """The earlier sync would take the kernel's only report of the error."""
    pair.join()
    (pair.mount / "file").write_bytes(bytes(4096))
    with scoped(os.open(pair.mount / "file", os.O_RDWR | os.O_DIRECT | os.O_DSYNC)) as fd:
        mishaps.order(pair.secondary, "fdatasync", LATE)
        began = time.monotonic()
        with _writing_asynchronously(fd) as first:
            first(b"A")
            mishaps.wait()
            with _writing_asynchronously(fd) as second:
                second(b"B")
            assert time.monotonic() - began >= LATE_S


@pytest.mark.parametrize(("flags", "syncs"), [(os.O_DSYNC, 1), (os.O_DIRECT, 0)])
def test_other_writes_get_no_sync_of_their_own(pair: Pair, mishaps: Mishaps, flags: int, syncs: int) -> None:
    """The kernel asks for the sync of a write through the page cache. Image mode writes with O_DIRECT alone."""
    (pair.mount / "file").write_bytes(bytes(4096))
    with scoped(os.open(pair.mount / "file", os.O_RDWR | flags)) as fd, _writing_asynchronously(fd) as begin:
        for thread in ("mirror-fuse", "any"):  # Each sync takes one order.
            mishaps.order(pair.primary, "fdatasync", LATE, thread)
        begin(b"A")
    assert len(os.listdir(mishaps.folder)) == 2 - syncs


def test_a_write_that_fails_does_not_cut_off_what_another_write_appends(pair: Pair, mishaps: Mishaps) -> None:
    """The first write fails when the peer has the second one, and the local file does not have it yet."""
    pair.join()
    (pair.mount / "file").write_bytes(bytes(4096))
    with scoped(os.open(pair.mount / "file", os.O_RDWR | os.O_DIRECT)) as fd, _writing_asynchronously(fd) as begin:
        mishaps.order(pair.primary, "pwrite", -errno.ENOSPC)
        begin(b"A")
        mishaps.wait()
        time.sleep(LATE_S / 3)
        mishaps.order(pair.primary, "pwrite", LATE)
        with (pair.mount / "file").open("ab") as file:
            file.write(b"appended")
    pair.await_acks()
    assert [(each / "file").read_bytes() for each in (pair.backing, pair.copy)] == [bytes(4096) + b"appended"] * 2


def _carry_slowly(primary: socket.socket, secondary: socket.socket) -> None:
    """A network that brings the secondary at most 1.3 MB a second, until one end closes."""
    with primary, secondary, suppress(OSError):
        while True:
            for source in readable([primary, secondary]):
                if not (data := source.recv(1 << 16)):
                    return
                (secondary if source is primary else primary).sendall(data)
            time.sleep(0.05)


def test_the_time_that_a_sync_spends_in_the_network_does_not_count_against_the_peers_disk(mishaps: Mishaps) -> None:
    """The sync arrives after more than three times `peer_ms`."""
    with ThreadPoolExecutor() as threads, Pair(ack="barrier", peer_ms=2000) as pair:
        (ours, near), (far, theirs) = connected(), connected()
        threads.submit(_carry_slowly, near, far)
        pair.join(ends=(ours, theirs))
        mishaps.order(pair.secondary, "fdatasync", LATE)
        with scoped(os.open(pair.mount / "file", os.O_RDWR | os.O_CREAT)) as fd:
            os.write(fd, os.urandom(9 << 20))
            syncing = threads.submit(os.fdatasync, fd)
            until("it is synced or suspended", lambda: syncing.done() or _is_undecided(pair))
            assert not _is_undecided(pair), pair.primary.events
            syncing.result()


@pytest.mark.parametrize("tls", [False, True])
def test_a_connection_that_fails_is_not_called_closed(pair: Pair, mishaps: Mishaps, tmp_path: Path, tls: bool) -> None:
    pair.join(make_credentials(tmp_path / "keys") if tls else None)
    mishaps.order(pair.primary, "recv", errno.ETIMEDOUT, "mirror-acks")
    assert pair.primary.wait_for("lost")["text"] == "the connection to the peer broke: Connection timed out"


def test_a_file_without_a_name_gets_none_after_a_peer_is_attached(pair: Pair) -> None:
    with scoped(os.open(pair.mount, os.O_TMPFILE | os.O_RDWR)) as fd:
        pair.join()
        with pytest.raises(OSError, match=f"Errno {errno.EXDEV}"):
            name_fd(fd, os.fsencode(pair.mount / "named"))
    pair.await_acks()
    assert os.listdir(pair.backing) == []


def test_a_rename_that_cannot_be_reported_is_not_made(pair: Pair, mishaps: Mishaps) -> None:
    (pair.mount / "folder").mkdir()
    mishaps.order(pair.primary, "name_to_handle_at", errno.ENOMEM)
    with pytest.raises(OSError, match=os.strerror(errno.ENOMEM)):
        (pair.mount / "folder").rename(pair.mount / "moved")
    assert os.listdir(pair.backing) == ["folder"]


def test_a_receiver_that_cannot_acknowledge_says_so(pair: Pair, mishaps: Mishaps) -> None:
    pair.join()
    mishaps.order(pair.secondary, "sendmsg", errno.EPIPE)
    with pytest.raises(EngineError):
        pair.await_acks()
    assert pair.secondary.wait_for("ended")["text"] == "the connection to the primary broke"


def test_a_file_that_cannot_be_opened_for_an_fsync_is_reported(pair: Pair, mishaps: Mishaps) -> None:
    with (pair.mount / "file").open("wb") as file:
        mishaps.order(pair.primary, "open_by_handle_at", errno.EIO)
        with pytest.raises(OSError, match="Input/output error"):
            os.fsync(file.fileno())
    pair.primary.wait_for("disk-failed")


def test_an_old_modification_time_does_not_follow_a_new_one(pair: Pair, mishaps: Mishaps) -> None:
    pair.join()
    with (pair.mount / "file").open("wb", buffering=0) as file:
        pair.await_acks()
        mishaps.order(pair.primary, "fstatat", LATE, "mirror-clock")
        file.write(b"one")
        mishaps.wait()
        time.sleep(0.05)  # The next write gets another time.
        file.write(b"two")
        os.fsync(file.fileno())
    time.sleep(1.5)  # The late thread has sent its time.
    pair.await_acks()
    assert differences(pair.backing, pair.copy) == []


def test_nothing_is_mounted_if_a_worker_gets_no_umask_of_its_own(pair: Pair, mishaps: Mishaps) -> None:
    pair.primary.close()
    pair.primary = EngineProcess()
    mishaps.order(pair.primary, "unshare", errno.ENOMEM, "mirror-fuse")
    with pytest.raises(EngineError, match="threads cannot be started: Cannot allocate memory"):
        pair.start()
    assert str(pair.mount) not in Path("/proc/self/mounts").read_text()
    pair.start()
    (pair.mount / "file").touch()
    assert os.listdir(pair.backing) == ["file"]
