# SPDX-License-Identifier: Apache-2.0
"""Storms in which engines are replaced by others all the time, in the midst of every other fault, with one safeguard of
that removed at a time."""

from __future__ import annotations

import json
from contextlib import AbstractContextManager
from enum import StrEnum

from farmd.cluster.protocol import core
from farmd.cluster.protocol import handover as legacy_module
from farmd.cluster.protocol.handover import Handover
from farmd.cluster.protocol.memory.state import State
from farmd.model.cluster.nodes import NodeId
from tests.sim import reform, storm
from tests.sim.patching import Patch, patched
from tests.sim.reform import Reform
from tests.sim.storm import CALM_NS, STORM_NS, Outcome
from tests.sim.world import MS, World


class Successors(Reform):
    """See `Reform`; besides, an engine hands over every 150 ms on average."""

    def begin(self) -> None:
        """See `Storm`."""
        super().begin()
        at_ns = self._world.now_ns
        while at_ns < CALM_NS + STORM_NS:
            at_ns += int(self._random.expovariate(1 / (150 * MS)))
            self._world.at(at_ns, self._hand_over)

    def _hand_over(self) -> None:
        world, rng = self._world, self._random
        name = self._one()
        gap_ns = rng.choice((1, 5, 20, 20, 300, 900)) * MS
        if world.hand_over(name, gap_ns) and rng.random() < 0.2:
            # The successor never comes: the daemon starts an engine that knows nothing.
            world.at(world.now_ns + rng.randrange(gap_ns), world.boot, name)


class Mutant(StrEnum):
    """Which safeguard is missing."""

    NO_PROMISES = "the successor votes without its predecessor's promises"
    EARLY_COPY = "the predecessor goes on after its handover was written down"


_inherit = legacy_module.import_state


def _forgetful(state: State, now_ns: int, handover: Handover) -> None:
    _inherit(state, now_ns, Handover({**handover, "promises": []}))


def _early(self: World, name: NodeId, gap_ns: int) -> bool:
    node, host = self._running(name), self.hosts[name]
    handover = node.export_state() if node is not None else None
    if node is None or handover is None:
        return False
    node._state.halted = False
    written, boots = json.dumps(handover), host.boots

    def end() -> None:
        if host.node is node:
            self.crash(name)
            self.inherit(host, boots, written)

    self.at(self.now_ns + gap_ns, end)
    return True


_PATCHES: dict[Mutant, list[Patch]] = {
    Mutant.NO_PROMISES: [(core, "import_state", _forgetful)],
    Mutant.EARLY_COPY: [(World, "hand_over", _early)],
}


def mutated(mutant: Mutant | None) -> AbstractContextManager[None]:
    """The protocol without this safeguard, as long as the context lasts."""
    return patched(_PATCHES[mutant] if mutant else ())


def ride(seed: int) -> Outcome:
    """One seed from formation to healing."""
    return storm.ride(seed, reform.draw_farm(seed), Successors)
