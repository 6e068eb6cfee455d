# SPDX-License-Identifier: Apache-2.0
"""The tables of a node's phases and of the proposer's stages have the ways that nodes go in storms."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import pytest

from farmd.cluster.protocol.core import Node
from farmd.cluster.protocol.election import Election
from farmd.cluster.protocol.transitions import PHASE_TRANSITIONS, STAGE_TRANSITIONS
from farmd.cluster.protocol.values.commands import Phase
from tests.sim.arrows import differences, gone
from tests.sim.host import Host
from tests.sim.patching import patched
from tests.sim.storm import draw_farm, ride
from tests.sim.world import World

SEEDS = range(25)


class Shown:
    """What a node said last. The core keeps no phase: it works it out for whoever asks."""

    phase: Phase


@pytest.mark.long
def test_the_tables_have_the_ways_that_nodes_go() -> None:
    shown: defaultdict[Node, Shown] = defaultdict(Shown)
    execute = World._execute

    def ask_and_execute(world: World, host: Host, commands: list[Any]) -> None:
        if host.node is not None:
            shown[host.node].phase = host.node.status(host.clock.local(world.now_ns)).phase
        execute(world, host, commands)

    with (
        patched([(World, "_execute", ask_and_execute)]),
        gone(Shown, "phase") as phases,
        gone(Election, "stage") as stages,
    ):
        for seed in SEEDS:
            ride(seed, draw_farm(seed, wire=False))

    assert differences(PHASE_TRANSITIONS, phases) == []
    assert differences(STAGE_TRANSITIONS, stages) == []
