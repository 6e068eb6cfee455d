# SPDX-License-Identifier: Apache-2.0
"""How long a standby may hold the primary up, and how long a primary's disk may hang."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path

import pytest

from farmd.config.mirror.reader import FILE
from tests.mirror.support.disks import write
from tests.mirror.support.hangs import SLOW_LAST_PASS, frozen, silent, takes_over
from tests.mirror.support.nodes import TwoNodes, begin, equal, mutated
from tests.mirror.support.power import VolatileDisk

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.real_time]
rotates = pytest.mark.rotates(1, group="variants")


def commit_s(path: Path) -> float:
    began_s = time.monotonic()
    write(path, b"committed")
    print(f"the commit took {(took_s := time.monotonic() - began_s):.2f} s")
    return took_s


@pytest.mark.parametrize("fault", ["frozen file system", "silent device", "broken link"])
@pytest.mark.rotates(1)
def test_a_standby_holds_a_commit_up_for_three_seconds_at_most(fault: str) -> None:
    with TwoNodes("tsh", disks={2: "256M"}, disk=VolatileDisk, second="ext4" * (fault.startswith("frozen"))) as nodes:
        one, two = begin(nodes)
        write(table := one.directories[-1] / "table", b"before")
        with {"frozen file system": frozen, "silent device": silent}.get(fault, nullcontext)(two):
            if fault == "broken link":
                nodes.cut()
            assert 1.5 < commit_s(table) < 3
            assert one.api().mirror("m").data["held_s_ago"] < 2
            assert max(commit_s(table) for _ in range(5)) < 1.5
            assert one.status()["gate"] == "alone"
        nodes.mend()
        equal(nodes, one)


@rotates
def test_a_running_primary_takes_a_longer_standby_timeout() -> None:
    with ThreadPoolExecutor(1) as program, TwoNodes("tsl", second="ext4") as nodes:
        one, two = begin(nodes)
        settings = one.state / "m" / FILE
        settings.write_text(f"standby_timeout_s = 12\n{settings.read_text()}")
        time.sleep(5)  # The agent reads the file every two seconds.
        generation = one.status()["generation"]
        with frozen(two):
            waiting = program.submit(write, one.wal / "table", b"committed")
            one.wait("telling of it", lambda status: any(it["type"] == "mirror.peer-slow" for it in status["events"]))
            assert not waiting.done()
        waiting.result(60)
        assert (one.status()["generation"], one.status()["trouble"]) == (generation, "")


@rotates
def test_a_primary_whose_disk_hangs_hands_over_after_thirty_seconds() -> None:
    with ThreadPoolExecutor(1) as program, TwoNodes("tpd", second="ext4") as nodes:
        begin(nodes)
        write(nodes.one.wal / "table", b"committed")
        with frozen(nodes.one):
            began_s, waiting = time.monotonic(), program.submit(write, nodes.one.wal / "never committed", b"x")
            nodes.two.wait("primary", lambda status: status["role"] == "primary")
            print(f"the failover took {(took_s := time.monotonic() - began_s):.1f} s")
            assert 30 <= took_s < 36
            takes_over(nodes, waiting)


@rotates
def test_the_status_tells_of_a_freeze(tmp_path: Path) -> None:
    (delay := tmp_path / "delay").write_text("3")
    with mutated(tmp_path, SLOW_LAST_PASS.format(delay=str(delay))), TwoNodes("tfr") as nodes:
        nodes.one.ctl("promote", "--accept", "first", "--yes")
        held = nodes.one.wait("frozen", lambda status: status["held_s_ago"] is not None)
        assert (held["held_s_ago"] < 1, held["in_sync"]) == (True, False)
        nodes.one.wait("thawed", lambda status: status["in_sync"] and status["held_s_ago"] > 1)
