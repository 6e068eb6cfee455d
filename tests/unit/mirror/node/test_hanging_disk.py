# SPDX-License-Identifier: Apache-2.0
"""Which waits of a data path's threads count as a hanging disk."""

from __future__ import annotations

from farmd.mirror.node.monitors.hanging_disk import DiskWaits


def thread(state: str, switches: int) -> dict[str, str]:
    return {"Name": "worker", "Pid": "7", "State": state, "voluntary_ctxt_switches": str(switches)}


def test_a_thread_is_stuck_from_the_limit_until_it_wakes_up() -> None:
    waits, seen = DiskWaits(), []
    for switches in (1, 1, 1, 1, 2):
        waits.poll([thread("D (disk sleep)", switches)])
        seen.append(waits.stuck(3))
    assert seen == [set(), set(), set(), {"worker"}, set()]


def test_neither_a_busy_disk_nor_an_idle_thread_counts() -> None:
    busy, idle = DiskWaits(), DiskWaits()
    for second in range(60):
        busy.poll([thread("D (disk sleep)", second // 2)])
        idle.poll([thread("S (sleeping)", 1)])
        assert not busy.stuck(3) | idle.stuck(3)
