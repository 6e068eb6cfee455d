# SPDX-License-Identifier: Apache-2.0
"""Nodes of the previous release and of this one are one cluster. It needs what `packaging/previous` builds."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path

import pytest

from tests.lab.builds import ROOT, has_successor, previous_release, started_from, upgrade
from tests.lab.conftest import MakeFarm
from tests.lab.traffic import traffic
from tests.released import recordings

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.long]

NODES = ["node1", "node2", "node3"]


@pytest.mark.parametrize("commit", recordings.UPGRADABLE)
def test_a_cluster_is_upgraded_while_it_serves_and_fails_over_meanwhile(
    make_farm: MakeFarm, tmp_path: Path, commit: str
) -> None:
    """Old engines watch the first two failovers."""
    with started_from(previous_release(tmp_path, commit)):
        farm = make_farm(balance=False)
    with traffic(farm) as running:
        for node in NODES:
            before, view, seen = running.tally(), farm.status(node)["view"], farm.last_event(node)
            upgrade(farm, node, ROOT)
            farm.wait("a new engine has taken over", partial(has_successor, farm, node, seen), seconds=60)
            farm.wait_serving(NODES)
            time.sleep(1)
            assert running.tally().since(before).whole
            assert farm.status(node)["view"]["ballot"] == view["ballot"]
            others = [other for other in NODES if other != node]
            last = {other: farm.last_event(other) for other in others}
            farm.lab.kill(node)
            farm.wait_serving(others)
            farm.lab.start(node)
            farm.wait_serving(NODES, seconds=60)
            time.sleep(1)
            told = [event["type"] for other in others for event in farm.events(other, after=last[other])]
            assert (told.count("member.failed"), told.count("lease.lost")) == (2, 0), told
        assert running.observer.observation().doubles == 0
