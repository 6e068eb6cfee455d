# SPDX-License-Identifier: Apache-2.0
"""What a small write takes beside a verify and beside a failback, with the throttle and without.

`python -m bench.mirror.throttle` takes about three minutes.
"""

from __future__ import annotations

import contextlib
import os
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from bench.report import publish, table
from tests.mirror.support.nodes import TwoNodes

FOLDERS, FILES = 60, 100
"""Holes of 1 MiB each: they cost processor time to compare, and no disk."""
MB = 1 << 20
CHANGED_MB = 512
SLOWDOWN = 1.5


@contextlib.contextmanager
def _on_one_core(nodes: TwoNodes) -> Iterator[None]:
    """Both nodes share one core with the application, so that there is something to share on any machine."""
    pids = [pid for node in nodes.nodes for pid in node.pids()]
    for thread in [int(each.name) for pid in pids for each in Path(f"/proc/{pid}/task").iterdir()]:
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(thread, {0})
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {0})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


def _writes_us(path: Path, seconds: float) -> float:
    """What a small write of an application takes on average, which pauses in between as a server does."""
    took: list[float] = []
    with path.open("wb", buffering=0) as file:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            began = time.perf_counter()
            os.pwrite(file.fileno(), b"row" * 100, len(took) % 1000 * 4096)
            took.append((time.perf_counter() - began) * 1e6)
            time.sleep(0.002)
    return statistics.mean(took)


def _fill(folder: Path) -> None:
    for number in range(FOLDERS):
        below = folder / f"d{number}"
        below.mkdir()
        for each in range(FILES):
            fd = os.open(below / f"f{each}", os.O_WRONLY | os.O_CREAT, 0o644)
            os.truncate(fd, 1 << 20)
            os.utime(fd, ns=(0, 0))
            os.close(fd)


def _overwrite(path: Path) -> None:
    with path.open("r+b" if path.exists() else "wb") as file:
        for _ in range(CHANGED_MB):
            file.write(os.urandom(MB))


def beside_verify(tag: str, slowdown: float) -> float:
    """Microseconds of a write while all files are compared. With a `slowdown` of 0 there is no throttle."""
    with TwoNodes(tag, slowdown=slowdown) as nodes:
        one = nodes.one
        for node in nodes.nodes:
            _fill(node.data)
        one.ctl("promote", "--accept", "first")
        one.wait_in_sync(180)
        with _on_one_core(nodes):
            _writes_us(one.data / "busy", 2)  # The throttle learns what a write takes by itself.
            one.api().order_mirror("m", "verify", {})
            one.wait("verifying", lambda status: (status["resync"] or {}).get("bytes_read", 0) > 0)
            if slowdown:
                _writes_us(one.data / "busy", 3)  # It finds its rate.
            return _writes_us(one.data / "busy", 1)


def beside_failback(tag: str, slowdown: float) -> float:
    """Microseconds of a write while the other node gets what it has missed, from the log."""
    with TwoNodes(tag, slowdown=slowdown) as nodes:
        one, two = nodes.nodes
        _overwrite(one.data / "large")
        one.ctl("promote", "--accept", "first")
        one.wait_in_sync(180)
        two.kill()
        one.wait("alone", lambda status: not status["peer"]["connected"])
        _overwrite(one.data / "large")
        two.start()
        took: list[float] = []
        end = time.monotonic() + 120
        with _on_one_core(nodes):
            while not one.api().mirror("m").data["in_sync"]:
                assert time.monotonic() < end
                took.append(_writes_us(one.data / "busy", 0.2))
        assert one.status()["last_resync"]["plan"] == "log"
        return statistics.mean(took)


def main() -> None:
    """Measure, print a table, keep JSON."""
    cases = []
    for case, measure in (("verify", beside_verify), ("failback", beside_failback)):
        free, throttled = (measure(f"bt{os.getpid() % 10_000}", slowdown) for slowdown in (0, SLOWDOWN))
        ratio = round(throttled / free, 2)
        cases.append({"case": case, "free_us": round(free), "throttled_us": round(throttled), "ratio": ratio})
    print(table(["beside a", "us without throttle", "us with it", "ratio"], [list(case.values()) for case in cases]))
    print(publish("mirror-throttle", {"slowdown": SLOWDOWN, "cases": cases}))


if __name__ == "__main__":
    main()
