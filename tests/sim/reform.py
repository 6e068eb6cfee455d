# SPDX-License-Identifier: Apache-2.0
"""Fault storms in which farm.toml changes as well: servers and voters come and go, rules place clients otherwise.

Each new file reaches the servers one by one, in any order; some never get it before the storm is over. Servers that the
newest file does not name run on with what they have, and must do no harm.
"""

from __future__ import annotations

import random
from dataclasses import replace

from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId
from tests.sim import storm
from tests.sim.host import Service
from tests.sim.storm import CALM_NS, STORM_NS, Outcome, Storm
from tests.sim.world import MS, SIM_FAST, SIM_TIMING, Farm, File, World

SPARE = 3


def draw_farm(seed: int) -> Farm:
    """As for any storm, with servers to add."""
    farm = storm.draw_farm(seed, wire=False)
    return replace(farm, spare=SPARE, nodes=min(farm.nodes, 5))


def next_file(world: World, rng: random.Random) -> File:
    """The newest farm.toml with one or two things changed."""
    old = world.file
    nodes, witnesses, services = set(old.nodes), old.witnesses, list(old.services)
    outside = sorted(world.everyone - old.everyone)
    voters: frozenset[NodeId] | None = None
    for what in rng.sample(("add", "remove", "replace", "voters", "place", "place"), rng.choice((1, 1, 2))):
        if what in ("add", "replace") and outside:
            added = rng.sample(outside, 1 if what == "replace" else rng.randint(1, len(outside)))
            nodes.update(added)
            outside = [name for name in outside if name not in added]
        if what in ("remove", "replace") and len(nodes) > 2:
            nodes -= set(rng.sample(sorted(nodes), 1 if what == "replace" else rng.randint(1, len(nodes) - 2)))
        if what == "place":
            port, group = rng.randrange(len(services)), rng.randrange(3)
            services[port] = Service(group, rng.choice((0, old.id * 100 + 99, old.id * 100 + 99)))
        if what == "voters":
            named = sorted(nodes | witnesses)
            voters = frozenset(rng.sample(named, rng.randint(1, len(named))))
    everyone = frozenset(nodes | witnesses)
    if not any(world.hosts[name].voter_set for name in everyone):  # That would be another farm.
        nodes.add(min(name for name in world.nodes if world.hosts[name].voter_set))
        everyone = frozenset(nodes | witnesses)
    if voters is None or not voters <= everyone:
        voters = frozenset(sorted(everyone)[:7])
    timing, weight = rng.choice((old.timing, SIM_TIMING, SIM_FAST)), rng.choice((100, 100, 50))
    return File(ConfigId(old.id + 1), frozenset(nodes), witnesses, voters, tuple(services), timing, weight)


class Reform(Storm):
    """Faults, and new files."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._files = 0

    def begin(self) -> None:
        """See `Storm`; besides up to six new files."""
        super().begin()
        world, rng = self._world, self._random
        if rng.random() < 0.3:
            world.disk_ns = (MS, 100 * MS)
        for _ in range(rng.randint(1, 6)):
            world.at(world.now_ns + rng.randrange(STORM_NS), self._reform)

    def _reform(self) -> None:
        world, rng = self._world, self._random
        if world.now_ns >= CALM_NS + STORM_NS:
            return
        before = world.file.voters
        world.file = next_file(world, rng)
        if rng.random() < 0.3:  # The old voters and the others lose sight of each other while one follows the other.
            world.at(world.now_ns + rng.randrange(2500) * MS, self._divorce, before)
        pace_ns = rng.choice((5, 100, 800)) * MS
        for name in sorted(world.file.everyone):
            if rng.random() < 0.9:
                world.at(world.now_ns + rng.randrange(pace_ns), self._give, name, world.file)
        if rng.random() < 0.3:  # Power fails everywhere while the file is on its way.
            at_ns = world.now_ns + rng.randrange(2 * pace_ns)
            for name in sorted(world.everyone):
                if rng.random() < 0.9:
                    world.at(at_ns, world.power_off, name)
                    world.at(at_ns + rng.randrange(1, 1500) * MS, world.boot, name)

    def _divorce(self, voters: frozenset[NodeId]) -> None:
        if self._world.now_ns >= CALM_NS + STORM_NS:
            return
        cut = self._world.network.cut
        cut |= {(a, b) for a in self._names for b in self._names if (a in voters) != (b in voters)}

    def _give(self, name: NodeId, file: File) -> None:
        world = self._world
        newest, world.file = world.file, file
        settings = world.settings(name)
        world.file = newest
        world.give(name, settings)
        world.boot(name)

    def end(self) -> None:
        """Fair weather. The administrator names every server again, as a removed one may be needed for a majority."""
        super().end()
        world = self._world
        world.disk_ns = (MS // 10, 3 * MS)
        nodes = world.everyone - world.file.witnesses
        voters = frozenset(sorted(world.everyone)[:7])
        world.file = replace(world.file, id=ConfigId(world.file.id + 1), nodes=nodes, voters=voters)
        for name in sorted(world.everyone):
            self._give(name, world.file)


def ride(seed: int, farm: Farm | None = None) -> Outcome:
    """One seed from formation to healing, as `storm.ride`."""
    return storm.ride(seed, farm or draw_farm(seed), Reform)
