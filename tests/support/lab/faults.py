# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/lab/test_faults.py` shares with other tests."""

from __future__ import annotations

import time
from collections.abc import Callable

from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from tests.lab.traffic import PATIENCE_S, Traffic

NODES = ["node1", "node2", "node3"]


def survive(running: Traffic, node: str, break_it: Callable[[str], None]) -> int:
    """Break `node`; the others must take over, and only connections of `node` may be lost. The time of the fault."""
    before = running.tally()
    began = time.time_ns()
    break_it(node)
    fault = time.time_ns()  # On a busy machine, breaking it takes a while.
    running.wait_recovered(node, began)
    running.farm.wait_serving([name for name in NODES if name != node], seconds=PATIENCE_S)
    time.sleep(1)
    since = running.tally().since(before)
    assert since.lost_except(node) == 0, since
    assert since.strays == 0, since
    return fault


def come_back(running: Traffic, node: str, heal: Callable[[str], None]) -> None:
    """Heal `node`; it must serve again, and nobody may lose a connection by that."""
    time.sleep(2)  # let clients of the lost node find new homes
    before = running.tally()
    heal(node)
    running.farm.wait_serving(NODES, seconds=60)
    back = time.time_ns()
    time.sleep(1)
    running.farm.wait(f"{node} answers", lambda: node in running.answered_by(back))
    since = running.tally().since(before)
    assert since.lost_except(node) == 0, since
    assert since.strays == 0, since


def part_pid(farm: Farm, node: str, part: ProcessRole) -> int | None:
    found = netns.processes(farm.lab.plan.host(node).namespace)
    return next((process.pid for process in found if process.part is part), None)
