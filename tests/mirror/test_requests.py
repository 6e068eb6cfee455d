# SPDX-License-Identifier: Apache-2.0
"""Requests of every size and state: large ones, cold ones, and those that wait for the peer or for a freeze."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path

import pytest

from farmd.base.files.handles import scoped
from tests.mirror.support.pair import DEADLINE_S, Pair, stop
from tests.mirror.support.power import sync_file_system
from tests.mirror.support.trees import differences
from tests.mirror.support.writing import until

pytestmark = pytest.mark.root


def test_large_writes_and_reads_of_any_alignment() -> None:
    with Pair() as pair:
        pair.join()
        data = os.urandom(5_000_003)
        with (pair.mount / "large").open("w+b", buffering=0) as file:
            for offset, size in ((0, 1 << 20), (4095, 1 << 20), (999_999, 2_000_001), (3_000_000, 2_000_003)):
                assert os.pwrite(file.fileno(), data[offset : offset + size], offset) == size
            os.fsync(file.fileno())
        pair.await_acks()

        assert (pair.mount / "large").read_bytes() == data
        assert (pair.copy / "large").read_bytes() == data


def test_cold_files_are_read_whole() -> None:
    """Not in the page cache; files shorter than what the kernel asks for end where they end."""
    with Pair() as pair:
        sizes = [0, 1, 4095, 4096, 4097, 131_071, 3_000_001]
        written = {size: os.urandom(size) for size in sizes}
        for size, data in written.items():
            (pair.backing / str(size)).write_bytes(data)
        sync_file_system(pair.backing)
        for size in sizes:
            with (pair.backing / str(size)).open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

        assert {size: (pair.mount / str(size)).read_bytes() for size in sizes} == written


def test_who_opens_and_closes_a_file_does_not_wait_for_the_engine() -> None:
    with Pair() as pair:
        pair.join()
        for number in range(100):
            (pair.mount / str(number)).write_bytes(bytes(5000))

        def read_all() -> int:
            before: int = pair.primary.do("stats")["stats"]["requests"]
            for number in range(100):
                fd = os.open(pair.mount / str(number), os.O_RDONLY)
                assert os.read(fd, 5000) == bytes(5000)
                os.close(fd)
            return int(pair.primary.do("stats")["stats"]["requests"]) - before

        read_all()
        assert read_all() < 10, "what the kernel has in its memory is read without a request"


def test_who_lists_a_directory_again_does_not_wait_for_the_engine() -> None:
    with Pair() as pair:
        pair.join()
        folders = [pair.mount / str(number) for number in range(100)]
        for folder in folders:
            folder.mkdir()
            (folder / "first").touch()

        def list_all() -> tuple[int, set[str]]:
            before: int = pair.primary.do("stats")["stats"]["requests"]
            names = {name for folder in folders for name in os.listdir(folder)}
            return int(pair.primary.do("stats")["stats"]["requests"]) - before, names

        list_all()  # reads the names
        list_all()  # reads when they were last read
        assert list_all()[0] < 10, "the kernel remembers both"
        (folders[50] / "second").touch()
        assert list_all()[1] == {"first", "second"}


def test_a_first_listing_brings_the_attributes_along() -> None:
    """Of the names in its first answer. For later answers the kernel wants them only if a program has used them."""
    with Pair() as pair:
        for folder, number in itertools.product(range(20), range(15)):
            (pair.backing / str(folder)).mkdir(exist_ok=True)
            (pair.backing / f"{folder}/{number}").write_bytes(bytes(number))
        before = pair.primary.do("stats")["stats"]["requests"]
        # As `ls -lR`, which also asks for each file's security label: no listing brings that.
        sizes = subprocess.check_output(["find", pair.mount, "-type", "f", "-printf", "%s\\n"])
        requests = pair.primary.do("stats")["stats"]["requests"] - before

        assert sorted(map(int, sizes.split())) == sorted([*range(15)] * 20)
        assert requests < 150, "each of the 300 files was looked up"


def test_who_removes_files_while_reading_their_names_finds_each_name_once() -> None:
    with Pair() as pair:
        names = {f"{number}-{'long' * 20}" for number in range(2000)}
        for name in names:
            (pair.mount / name).touch()
        found = []
        with os.scandir(pair.mount) as entries:
            for entry in entries:
                found.append(entry.name)
                os.unlink(entry)

        assert len(found) == len(names)
        assert set(found) == names


def test_a_name_reaches_the_peer_though_nobody_waits_for_that() -> None:
    """It travels with the next names, but does not wait for them for long."""
    with Pair(peer_ms=600_000) as pair:
        pair.join()
        (pair.mount / "folder").mkdir()
        until("there", (pair.copy / "folder").exists)
        (pair.mount / "folder").rmdir()
        until("gone", lambda: not (pair.copy / "folder").exists())


def _write(path: Path) -> threading.Thread:
    thread = threading.Thread(target=path.write_bytes, args=(b"x",), daemon=True)
    thread.start()
    return thread


@contextmanager
def _stopped_peer(pair: Pair) -> Iterator[ThreadPoolExecutor]:
    """Threads for operations that may wait. At the end the peer goes on, and so do they."""
    with ThreadPoolExecutor() as pool:
        stop(pair.secondary.process.pid)
        try:
            yield pool
        finally:
            os.kill(pair.secondary.process.pid, signal.SIGCONT)


def _waiting(pair: Pair) -> int:
    return int(pair.primary.do("stats")["stats"]["waiting"])


def test_names_and_attributes_do_not_wait_for_the_peer_but_the_fsync_of_their_directory_does() -> None:
    with Pair(peer_ms=600_000) as pair, scoped(os.open(pair.mount, os.O_RDONLY)) as directory:
        pair.join()
        folder, file, link = (pair.mount / name for name in ("folder", "file", "link"))

        def change() -> None:
            folder.mkdir()
            file.touch()
            file.chmod(0o600)
            os.setxattr(file, "user.a", b"b")
            os.link(file, link)
            file.unlink()
            folder.rmdir()

        with _stopped_peer(pair) as pool:
            pool.submit(change).result(DEADLINE_S / 3)
            sync = pool.submit(os.fsync, directory)
            until("the fsync waits or returns", lambda: _waiting(pair) > 0 or sync.done())
            assert not wait([sync], 0.5).done
            assert list(pair.copy.iterdir()) == []
        sync.result()

        assert (pair.copy / "link").stat().st_mode == 0o100600


def test_who_makes_many_small_files_waits_for_a_slow_peer_instead_of_losing_it() -> None:
    """Their frames are far too small to reach `lag_bytes`."""
    most_frames, count = 4096, 6000
    with Pair(peer_ms=600_000) as pair:
        pair.join()

        def make() -> None:
            for number in range(count):
                (pair.mount / str(number)).write_bytes(b"")

        with _stopped_peer(pair) as pool:
            making = pool.submit(make)
            until("it waits or ends", lambda: _waiting(pair) > 0 or making.done())
            assert not wait([making], 0.5).done, "goes on, however far the replica is behind"
            assert pair.primary.do("stats")["stats"]["lag_frames"] > most_frames
        making.result()
        pair.await_acks()

        assert len(os.listdir(pair.copy)) == count
        assert [event for event in pair.primary.events if event["type"] == "lost"] == []


def test_reads_go_on_while_changes_are_frozen() -> None:
    with Pair() as pair:
        pair.join()
        for name in ("before", *"0123"):
            (pair.mount / name).write_bytes(b"here")
        pair.primary.do("freeze")
        writers = [_write(pair.mount / name) for name in "0123"]
        for _ in range(100):
            assert (pair.mount / "before").read_bytes() == b"here"
        assert all(writer.is_alive() for writer in writers)
        pair.primary.do("thaw")
        for writer in writers:
            writer.join(DEADLINE_S)
        pair.await_acks()

        assert not any(writer.is_alive() for writer in writers)
        assert differences(pair.backing, pair.copy) == []


def test_more_waiting_operations_than_workers_are_all_answered() -> None:
    with Pair() as pair:
        pair.join()
        stop(pair.secondary.process.pid)
        writers = [_write(pair.mount / f"new-{number}") for number in range(200)]
        time.sleep(0.2)
        os.kill(pair.secondary.process.pid, signal.SIGCONT)
        for writer in writers:
            writer.join(DEADLINE_S)
        pair.await_acks()

        assert not any(writer.is_alive() for writer in writers)
        assert differences(pair.backing, pair.copy) == []


def test_without_waiting_the_lag_is_shown_and_bounded() -> None:
    bound, size = 4 << 20, 1 << 20
    with Pair(ack="async", lag_bytes=bound, peer_ms=600_000) as pair:
        pair.join()
        with (pair.mount / "file").open("wb", buffering=0) as file:
            stop(pair.secondary.process.pid)
            written: list[int] = []

            def write() -> None:
                for number in range(64):
                    os.pwrite(file.fileno(), bytes(size), number * size)
                    written.append(number)

            writer = threading.Thread(target=write, daemon=True)
            writer.start()
            end = time.monotonic() + DEADLINE_S
            while (lag := pair.primary.do("stats")["stats"])["waiting"] == 0 and time.monotonic() < end:
                time.sleep(0.01)
            before = len(written)
            time.sleep(0.2)
            assert (len(written), lag["waiting"]) == (before, 1), "goes on, however far the replica is behind"
            assert bound < lag["lag_bytes"] < bound + 2 * size
            os.kill(pair.secondary.process.pid, signal.SIGCONT)
            writer.join(DEADLINE_S)
            assert len(written) == 64
        pair.await_acks()

        after = pair.primary.do("stats")["stats"]
        assert after["lag_bytes"] == 0
        assert after["changes_ns"] > after["changes_answered"] >= 64
        assert differences(pair.backing, pair.copy) == []


def test_a_killed_engine_fails_those_who_wait() -> None:
    with Pair() as pair:
        pair.join()
        stop(pair.secondary.process.pid)
        errors: list[int | None] = []

        def write() -> None:
            try:
                (pair.mount / "new").write_bytes(b"x")
            except OSError as error:
                errors.append(error.errno)

        writer = threading.Thread(target=write, daemon=True)
        writer.start()
        time.sleep(0.2)
        pair.primary.kill()
        os.kill(pair.secondary.process.pid, signal.SIGCONT)
        writer.join(DEADLINE_S)

        assert not writer.is_alive()
        assert len(errors) == 1
