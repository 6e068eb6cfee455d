# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/lab/test_reload.py` shares with other tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from farmd.lab.farm import Farm
from tests.lab.reloads import wait_in_force
from tests.lab.traffic import traffic

TROUBLE = {"member.left", "member.failed", "lease.lost", "engine.lost", "engine.replaced"}
TROUBLE |= {"vip.claimed"}


@contextmanager
def nobody_notices(farm: Farm, *, moves: bool = False) -> Iterator[None]:
    """What happens within is in force everywhere at the end, and neither clients nor the view have noticed."""
    nodes = [host.name for host in farm.lab.plan.serving]
    before, last = farm.status("node1")["config_hash"], {node: farm.last_event(node) for node in nodes}
    with traffic(farm, moves=moves) as running:
        tally = running.tally()
        yield
        wait_in_force(farm, nodes, before)
        since = running.tally().since(tally)
        told = {node: farm.events(node, after=last[node]) for node in nodes}
        assert since.whole, (since, told)
    for node, events in told.items():
        assert not TROUBLE & {event["type"] for event in events}, (node, events)
