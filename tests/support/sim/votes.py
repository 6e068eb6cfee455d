# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/sim/test_votes.py` shares with other tests."""

from __future__ import annotations

from dataclasses import replace

from farmd.cluster.protocol.values.settings import Settings
from farmd.model.cluster.nodes import NodeId
from tests.sim.votes import VotingWorld
from tests.sim.world import SECOND, Farm

N0, N1 = NodeId(0), NodeId(1)
BOTH_WAYS = {(N0, N1), (N1, N0)}


class Pair(VotingWorld):
    """Two nodes that know of the tiebreaker."""

    def settings(self, name: NodeId) -> Settings:
        return replace(super().settings(name), tiebreaker=len(self.file.nodes) == 2)


def pair(seed: int = 1, kind: type[Pair] = Pair) -> Pair:
    world = kind(seed, Farm(2))
    world.boot_all()
    world.run(3 * SECOND)
    assert world.whole()
    return world
