# SPDX-License-Identifier: Apache-2.0
"""One end is slow or stands still: the other waits while it lives, and a stop is obeyed and leaves nothing untrue."""

from __future__ import annotations

import fcntl
import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from farmd.files.copying.checksum import ChecksumRun, Options, PassMode, PassProgress
from tests.checksum.rig import disk, proxied, run
from tests.checksum.trees import differences

pytestmark = pytest.mark.root


@dataclass(frozen=True, slots=True)
class RunningEnd:
    """One end of a run, in its own thread."""

    run: ChecksumRun
    result: Future[PassProgress]


@contextmanager
def running(
    source: Options, target: Options, spoil: Callable[[int, bytes], bytes] = lambda _, data: data, read_bytes_s: int = 0
) -> Iterator[tuple[RunningEnd, RunningEnd]]:
    """Source and target. `read_bytes_s` limits the source."""
    with (
        closing(ChecksumRun(source)) as giving,
        closing(ChecksumRun(target)) as taking,
        proxied(spoil) as (ours, theirs),
        ThreadPoolExecutor(2) as pool,
    ):
        giving.limit(0, read_bytes_s)
        try:
            yield (
                RunningEnd(giving, pool.submit(giving.source, theirs.fileno(), theirs.fileno())),
                RunningEnd(taking, pool.submit(taking.target, ours.fileno(), ours.fileno())),
            )
        finally:
            giving.stop()
            taking.stop()


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


@contextmanager
def gate(before: Path) -> Iterator[Callable[[], None]]:
    """A lease on `before` holds the target's receiving thread at its first change. Calling the result lets it go on."""
    before.write_text("whole")
    with before.open() as file:
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # SIGIO would end this process
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        yield file.close


def test_a_target_that_pings_may_take_no_data_for_longer_than_the_timeout(pair: tuple[Path, Path]) -> None:
    source, target = pair
    for root in pair:
        (root / "f").write_bytes(os.urandom(4 << 20))
        os.utime(root, ns=(0, 10**18))  # so the first change is a write to the file
    before = source.parent / "before"
    with gate(before) as go_on, running(Options(source, timeout_s=4), Options(target, before=before)) as ends:
        wait_for(lambda: ends[0].run.progress().bytes_sent > 100_000)
        time.sleep(5.5)
        go_on()
        assert [end.result.exception(60) for end in ends] == [None, None]
    assert differences(source, target) == []


def test_a_stop_ends_the_deletion_of_a_tree(pair: tuple[Path, Path]) -> None:
    source, target = pair
    (target / "tree").mkdir()
    (target / "tree/leaf").touch()
    before = source.parent / "before"
    with gate(before) as go_on, running(Options(source), Options(target, before=before)) as (_, taking):
        wait_for(lambda: taking.run.progress().files_differing)
        taking.run.stop()
        go_on()
        assert "cancelled" in str(taking.result.exception(60))
    assert (target / "tree/leaf").exists()


def test_a_source_that_is_stopped_inside_a_frame_says_why(pair: tuple[Path, Path]) -> None:
    source, target = pair
    (source / "f").write_bytes(os.urandom(16 << 20))

    def slowly(_offset: int, data: bytes) -> bytes:
        time.sleep(0.01)
        return data

    with running(Options(source), Options(target, timeout_s=5), slowly) as (giving, taking):
        wait_for(lambda: taking.run.progress().bytes_received > 1 << 20)
        giving.run.stop()
        assert "the peer has stopped: the comparison was cancelled" in str(taking.result.exception(60))


@pytest.mark.parametrize("has_replica", [True, False], ids=["old contents", "no copy"])
def test_a_further_name_is_not_believed_before_the_contents_have_arrived(tmp_path: Path, has_replica: bool) -> None:
    with disk(tmp_path, 64) as mount:
        source, target = mount / "source", mount / "target"
        for root, last in ((source, b"new"), (target, b"old")):
            (root / "folder").mkdir(parents=True)
            if root == source or has_replica:
                (root / "first").write_bytes(bytes(4 << 20) + last)
                os.utime(root / "first", ns=(0, 10**18))
                os.link(root / "first", root / "folder/further")
        time.sleep(0.1)
        ends = (Options(root, mount / f"memo.{root.name}", threads=1) for root in (source, target))
        with running(next(ends), next(ends), read_bytes_s=1) as (_, taking):
            wait_for(lambda: taking.run.progress().dirs_listed == 2)
            time.sleep(0.5)  # for a scanner, if one adds the directory to the memo

        # Which name a run meets first is chance. The exclusion decides it.
        run(source, target, Options(target, resume=True, excluded=("first",)), mount / "memo")

        assert (target / "folder/further").read_bytes()[-3:] == b"new"


def test_the_limit_of_reading_holds_for_named_small_files(pair: tuple[Path, Path]) -> None:
    source, target = pair
    names = tuple(b"f%d" % number for number in range(12))
    for root in pair:
        for name in names:
            (root / name.decode()).write_bytes(b"x" * 500_000)
    ours, theirs = socket.socketpair()
    giving, taking = (ChecksumRun(Options(root, mode=PassMode.VERIFY, only=names)) for root in (source, target))
    taking.limit(0, 2_000_000)
    with closing(giving), closing(taking), ours, theirs, ThreadPoolExecutor(1) as pool:
        since = time.monotonic()
        pool.submit(giving.source, theirs.fileno(), theirs.fileno())
        taking.target(ours.fileno(), ours.fileno())
        assert time.monotonic() - since > 2, "6 MB less what may burst, at 2 MB/s"
