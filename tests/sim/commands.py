# SPDX-License-Identifier: Apache-2.0
"""People give one command after the other, on any nodes, in bad weather. No started view may undo the last one.

The observer reads only what people can read: started views, and whether a node still asks.
"""

from __future__ import annotations

from dataclasses import dataclass

from farmd.cluster.protocol.values.commands import NodeStatus
from farmd.cluster.protocol.values.requests import Drain, Ready, SetWeight
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import NO_BALLOT, Ballot, View
from tests.sim.calm import formed, status, wait
from tests.sim.world import MS, SECOND, Farm, World

_STORM_NS, _AFTER_NS = 5 * SECOND, 4 * SECOND


@dataclass(slots=True)
class Person:
    """Gives commands about one thing: the drain of `node`, or its weight."""

    node: NodeId
    is_weight: bool
    wanted: int
    asked: NodeId | None = None
    """The node that has the last command, until the person knows that it is carried out."""
    is_news: bool = False
    """The last command changes something for sure, so the person may see it in any node's view."""
    since: Ballot = NO_BALLOT
    """From this view on the last command must hold."""
    next_ns: int = 0

    def reads(self, view: View) -> int:
        return view.weights[0][self.node] if self.is_weight else self.node in view.drained


class Commands:
    """One seed. `done` counts the commands that were carried out."""

    def __init__(self, seed: int) -> None:
        self.world: World = formed(Farm(3 + seed % 3, wire=seed % 8 == 0), seed)
        self.done = 0
        self._random = self.world.random
        self._names = sorted(self.world.nodes)
        first, second = self._random.sample(self._names, 2)
        self._people = [Person(first, False, 0), Person(second, True, 100)]

    def ride(self) -> None:
        """Raises AssertionError if a command is undone, or is never carried out."""
        world, rng, network = self.world, self._random, self.world.network
        network.loss, network.duplication = rng.choice((0.0, 0.05, 0.2)), 0.1
        network.late, network.late_ns = rng.choice((0.0, 0.1)), rng.choice((100, 1500)) * MS
        end_ns = world.now_ns + _STORM_NS
        world.at(world.now_ns + rng.randrange(_STORM_NS // 2), self._replace_an_engine)
        for _ in range(8):
            world.at(world.now_ns + rng.randrange(_STORM_NS), self._deafen)
        while world.now_ns < end_ns:
            wait(world, 4 * MS)
            self._poll()
            for person in self._people:
                if world.now_ns >= person.next_ns and (person.asked is None or rng.random() < 0.01):
                    self._order(person)
        network.loss = network.late = 0.0
        while world.now_ns < end_ns + _AFTER_NS:
            wait(world, 50 * MS)
            self._poll()
        assert [person for person in self._people if person.asked is not None] == []

    def _order(self, person: Person) -> None:
        """Whoever does not wait for the last command gives the next one on the same node."""
        world, rng = self.world, self._random
        name = rng.choice(self._names) if person.asked is None else person.asked
        if world.hosts[name].node is None:
            return
        wanted = rng.choice((50, 100, 200)) if person.is_weight else rng.randrange(2)
        person.is_news = person.asked is None and wanted != person.wanted
        person.asked, person.wanted = name, wanted
        drain = Drain(person.node) if wanted else Ready(person.node)
        world.request(name, SetWeight(person.node, wanted, None) if person.is_weight else drain, is_lasting=True)

    def _poll(self) -> None:
        running = (name for name in self._names if self.world.hosts[name].node is not None)
        started = {name: said for name in running if (said := status(self.world, name)).started}
        for person in self._people:
            if person.asked is not None:
                self._learn(person, started)
            for name, said in started.items() if person.asked is None else ():
                is_kept = said.view.ballot < person.since or person.reads(said.view) == person.wanted
                assert is_kept, f"view {said.view.ballot} at node {name} does not say what {person} has ordered last"

    def _learn(self, person: Person, started: dict[NodeId, NodeStatus]) -> None:
        for name, said in started.items():
            shows = person.is_news and said.view.ballot > person.since and person.reads(said.view) == person.wanted
            if shows or (name == person.asked and not said.is_asking):
                person.asked, person.since = None, max(person.since, said.view.ballot)
                person.next_ns = self.world.now_ns + self._random.choice((0, 0, 0, 20, 300, 1200)) * MS
                self.done += 1
                return

    def _deafen(self) -> None:
        """A node misses some views, and the others still hear it."""
        world, name = self.world, self._random.choice(self._names)
        world.network.cut |= {(other, name) for other in self._names}
        world.at(world.now_ns + self._random.randrange(20, 300) * MS, world.network.cut.clear)

    def _replace_an_engine(self) -> None:
        """Mostly the leader's, by a crash or by a successor. A node that a person waits for would forget the
        command."""
        world, rng = self.world, self._random
        name = rng.choice((self._names[0], self._names[0], rng.choice(self._names)))
        if any(person.asked == name for person in self._people):
            world.at(world.now_ns + 10 * MS, self._replace_an_engine)
        elif rng.random() < 0.3:
            world.hand_over(name, MS)
        else:
            world.crash(name)
            world.at(world.now_ns + rng.choice((5, 700)) * MS, world.boot, name)
