# SPDX-License-Identifier: Apache-2.0
"""Memory runs out in the middle of an operation: nothing is acknowledged that must not be, no difference forgotten."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.mirror.support.logpair import LogPair
from tests.mirror.support.loss import Writer
from tests.mirror.support.memory import (
    preload_library,
)
from tests.mirror.support.operations import copy_file_range
from tests.mirror.support.pair import EngineError, Pair, connected

pytestmark = pytest.mark.root
REQUESTS = 12
"""More than any operation here makes."""

Arm = Callable[[int], None]


class Maker(Writer):
    """One operation."""

    def run(self) -> None:
        try:
            self._path.mkdir()
        except OSError as error:
            self.error = error


@pytest.fixture(name="arm")
def _arm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Arm:
    """`arm(n)`: the nth request for memory from now on fails. For processes that begin in the test."""
    number = tmp_path / "number"
    number.write_bytes(bytes(4))
    monkeypatch.setenv("NO_MEMORY", str(number))
    monkeypatch.setenv("LD_PRELOAD", preload_library("nomemory", tmp_path))

    def arm(count: int) -> None:
        with number.open("r+b") as file:
            file.write(count.to_bytes(4, "little"))

    return arm


def test_a_change_that_no_peer_has_is_never_acknowledged(arm: Arm) -> None:
    with Pair() as pair:
        pair.join()
        for count in range(1, REQUESTS):  # each has a directory: who waits keeps others out of it
            (pair.mount / str(count)).mkdir()
        pair.secondary.kill()
        pair.primary.wait_for("lost")
        writers: list[Maker] = []
        for count in range(1, REQUESTS):
            arm(count)
            writer = Maker(pair.mount / str(count) / "new")
            writer.start()
            held = sum(each.is_alive() for each in writers) + 1
            while writer.is_alive() and pair.primary.do("stats")["stats"]["waiting"] < held:
                time.sleep(0.01)
            writer.join(0.05)
            assert writer.is_alive() or writer.error, f"acknowledged without the peer: request {count} failed"
            writers.append(writer)
        arm(0)
        pair.primary.do("refuse")
        for writer in writers:
            writer.join(30)
            assert writer.error


def _state(pair: LogPair) -> str:
    return str(pair.primary.do("stats")["stats"]["state"])


def _touch_all(folder: Path) -> None:
    """Every kind of change, each on its own."""
    steps: list[Callable[[], object]] = [
        lambda: (folder / "made").write_text("x"),
        lambda: (folder / "dir").mkdir(),
        lambda: (folder / "link").symlink_to("made"),
        lambda: os.link(folder / "made", folder / "second"),
        lambda: os.rename(folder / "made", folder / "moved"),
        lambda: os.chmod(folder / "dir", 0o700),
        lambda: os.setxattr(folder / "moved", b"user.x", b"1"),
        lambda: os.truncate(folder / "moved", 100),
        lambda: (folder / "second").unlink(),
    ]
    for step in steps:
        with contextlib.suppress(OSError):
            step()


def test_what_was_done_without_telling_the_peer_is_sent_later(arm: Arm) -> None:
    with LogPair() as pair:
        pair.fail_back()
        for count in range(1, 5 * REQUESTS, 3):
            folder = pair.mount / str(count)
            folder.mkdir()
            pair.await_acks()
            arm(count)
            with ThreadPoolExecutor() as threads:
                touching = threads.submit(_touch_all, folder)
                while not touching.done():
                    if _state(pair) == "undecided":  # what failed waits for a decision
                        pair.primary.do("go-alone")
                    time.sleep(0.01)
            arm(0)
            with contextlib.suppress(EngineError):
                pair.await_acks()
            if _state(pair) != "paired":
                pair.part()
                pair.fail_back()
            pair.await_acks()
            assert pair.differences() == [], f"request {count} failed"


def _opened(pair: Pair) -> list[str]:
    """What the data path has open."""
    links = Path(f"/proc/{pair.primary.process.pid}/fd").iterdir()
    return sorted(os.readlink(link) for link in links if link.is_symlink())


def test_files_that_could_not_be_opened_are_not_left_open(arm: Arm) -> None:
    with Pair() as pair:
        (pair.mount / "file").write_text("x")
        steps: list[Callable[[], object]] = [lambda: (pair.mount / "file").read_text(), lambda: os.listdir(pair.mount)]
        for step in steps:
            step()
            before = _opened(pair)
            for count in range(1, REQUESTS):
                arm(count)
                with contextlib.suppress(OSError):
                    step()
            arm(0)
            step()
            # The engine keeps a file open that is read often.
            assert len(_opened(pair)) <= len(before) + 1, (before, _opened(pair))


@pytest.mark.parametrize("thread", [1, 2], ids=["sender", "acks"])
def test_a_stream_whose_thread_cannot_start_is_lost_and_closed(arm: Arm, thread: int) -> None:
    with Pair() as pair:
        ours, theirs = connected()
        with ours, theirs:
            socket_name = os.readlink(f"/proc/self/fd/{ours.fileno()}")
            arm(thread)
            with pytest.raises(EngineError, match="temporarily unavailable"):
                pair.primary.do("attach", ours.fileno(), stream_id=1, epoch=1)
        pair.primary.wait_for("lost")
        assert socket_name not in _opened(pair)
        pair.join()
        (pair.mount / "file").write_text("x")
        assert (pair.copy / "file").read_text() == "x"


def test_a_replica_that_the_disk_fails_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LD_PRELOAD", preload_library("badcopy", tmp_path))
    with Pair() as pair:
        (pair.mount / "from").write_text("x")
        with (
            (pair.mount / "from").open() as source,
            (pair.mount / "to").open("w") as target,
            pytest.raises(OSError, match="Input/output error"),
        ):
            copy_file_range(source.fileno(), target.fileno(), 1)
        pair.primary.wait_for("disk-failed")


def test_a_file_that_is_deleted_as_soon_as_it_is_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread that answered the fsync must not look at the file again, nor close what may be another one now."""
    monkeypatch.setenv("LD_PRELOAD", preload_library("late", tmp_path))
    monkeypatch.setenv("MALLOC_PERTURB_", "165")  # memory that was freed reads as this
    with Pair() as pair:
        for _ in range(20):
            fd = os.open(pair.mount, os.O_TMPFILE | os.O_RDWR, 0o600)
            os.write(fd, b"contents")
            os.fsync(fd)
            os.close(fd)
        assert pair.primary.process.poll() is None


def test_an_end_closes_the_device_of_every_worker() -> None:
    with Pair() as pair:
        assert "/dev/fuse" in _opened(pair)
        pair.primary.do("unmount")
        assert "/dev/fuse" not in _opened(pair)
