# SPDX-License-Identifier: Apache-2.0
"""Registers on voters' disks under fire. There is no clock: every message waits for as long as chance wants.

Messages are lost, repeated and overtake each other, processes die in the middle of a write, disks fail or are lost, and
the voters change. Every value is written once. So a history is linearizable if and only if its changes form one chain,
and no operation saw the register older than another one that had ended before it began.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field

from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.view import NO_BALLOT, Ballot, Voters, VoterSet
from farmd.registers.copying import CopyRegisters
from farmd.registers.majority import Change
from farmd.registers.voter import Cell, Voter, VoterAnswer, VoterAsk

NAMES = ("one", "other")
STEPS = 2000
MOST_MESSAGES = 60


class NotLinearizable(AssertionError):
    """No register on one machine could have behaved so."""


@dataclass(slots=True, eq=False)
class VoterDisk:
    """What survives a crash."""

    voter_set: VoterSet
    cells: dict[str, Cell] = field(default_factory=dict)
    forgot: frozenset[Voters] = frozenset()
    harm: str = ""
    """What happens to the next write: it fails, or the process dies before or after it."""

    def write(self, name: str, cell: Cell) -> None:
        harm, self.harm = self.harm, ""
        if harm not in ("fails", "dies before"):
            self.cells[name] = cell
        if harm:
            raise OSError(harm)

    def voter(self) -> Voter:
        """The process that serves it, after a start."""
        return Voter(self.voter_set, dict(self.cells), self.write, self.forgot)


@dataclass(slots=True, eq=False)
class Operation:
    """A change as its caller sees it."""

    name: str
    expected: bytes | None
    new: bytes
    change: Change
    began: int
    ended: int | None = None

    @property
    def saw(self) -> bytes | None:
        return self.change.value if self.ended is not None else None

    @property
    def granted(self) -> bool | None:
        return self.change.granted if self.ended is not None else None


Caller = Change | CopyRegisters


class RegisterWorld:
    """Voters are added and removed; each has a disk."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        count = rng.choice((1, 3, 3, 3, 4, 5))
        voters = frozenset(map(NodeId, range(count)))
        self.voter_set = VoterSet(NO_BALLOT, (voters,))
        """The newest that anybody proposed."""
        self.disks = {name: VoterDisk(self.voter_set) for name in voters}
        self.voters = {name: disk.voter() for name, disk in self.disks.items()}
        self.post: list[tuple[NodeId, Caller, VoterAsk | VoterAnswer]] = []
        self.running: list[Operation] = []
        self.history: list[Operation] = []
        self.copies: dict[NodeId, CopyRegisters] = {}
        """What a disk waits for before it takes a voter set, or counts again."""
        self.wanted: dict[NodeId, VoterSet] = {}
        """Which set that is."""
        self.step = self.tags = self.moves = self.losses = 0

    def run(self, steps: int = STEPS) -> None:
        """So many small things happen. One history in three has no new voters, and one has no harm."""
        rng = self.rng
        harm, reform = rng.choice(((0.03, 0.0), (0.0, 0.02), (0.005, 0.02)))
        weights = (0.80, 0.06, 0.10, harm, reform)
        for self.step in range(steps):
            match rng.choices(range(5), weights)[0]:
                case 0 if self.post:
                    self._deliver(*self.post.pop(rng.randrange(len(self.post))))
                case 1:
                    self._begin()
                case 2:
                    self._send_again()
                case 3:
                    self._harm(rng.choice(sorted(self.disks)))
                case 4:
                    self._reform()
            self._end()

    # ---- callers ----

    def _draw(self) -> int:
        return self.rng.getrandbits(64)

    def _begin(self) -> None:
        if len(self.running) == 4:
            return
        self.tags += 1
        name, new = self.rng.choice(NAMES), b"%d" % self.tags
        known = [one.saw for one in self.history[-4:] if one.name == name and one.saw is not None]
        expected = self.rng.choice((None, b"", *known, *known))
        one = Operation(name, expected, new, Change(name, expected, new, self._draw), self.step)
        self.running.append(one)
        self._send(one.change)

    def _send(self, caller: Caller) -> None:
        for ask in caller.asks():
            self.post += [(voter, caller, ask) for voter in self.disks if self.rng.random() < 0.9]
        while len(self.post) > MOST_MESSAGES:
            self.post.pop(self.rng.randrange(len(self.post)))

    def _send_again(self) -> None:
        """Somebody has waited for long; now and then his process dies instead."""
        callers: list[Caller] = [*(one.change for one in self.running), *self.copies.values()]
        if not callers:
            return
        caller = self.rng.choice(callers)
        if self.rng.random() < (0.5 if isinstance(caller, Change) and caller.is_outbid else 0.05):
            caller.restart()
        self._send(caller)
        if self.rng.random() < 0.05 and self.running:
            self.history.append(self.running.pop(self.rng.randrange(len(self.running))))

    def _end(self) -> None:
        for one in [one for one in self.running if one.change.done]:
            one.ended = self.step
            self.running.remove(one)
            self.history.append(one)
        for name, copy in list(self.copies.items()):
            if copy.done:
                self._copied(name)

    # ---- voters ----

    def _deliver(self, voter: NodeId, caller: Caller, item: VoterAsk | VoterAnswer) -> None:
        if self.rng.random() < 0.1:
            self.post.append((voter, caller, item))  # It comes once more.
        if isinstance(item, VoterAnswer):
            before = list(caller.asks())
            caller.take_answer(voter, item)
            if not caller.done and list(caller.asks()) != before:
                self._send(caller)
        elif voter in self.voters:
            try:
                self.post.append((voter, caller, self.voters[voter].answer(item)))
            except OSError as error:
                if str(error) != "fails":
                    self._start(voter)

    def _start(self, name: NodeId) -> None:
        self.voters[name] = self.disks[name].voter()

    def _harm(self, name: NodeId) -> None:
        if self.rng.random() < 0.1:
            self._lose(name)
        else:
            self.disks[name].harm = self.rng.choice(("fails", "dies before", "dies after"))

    def _lose(self, lost: NodeId) -> None:
        """A new disk takes the place of one, when all that began before is over. A majority keeps theirs."""
        new = {lost} | {name for name, disk in self.disks.items() if disk.forgot}
        if not all(disk.voter_set.quorum(disk.voter_set.voters - new) for disk in self.disks.values()):
            return
        self.losses += 1
        self.history += self.running
        self.running = []
        self.wanted.pop(lost, None)
        self.copies[lost] = CopyRegisters(self._draw)
        for name in self.copies:  # As nothing goes on that began before.
            needed = frozenset[NodeId]() if name in self.wanted else frozenset({name})
            settled = self.wanted[name].settled if name in self.wanted else NO_BALLOT
            self.copies[name] = CopyRegisters(self._draw, settled, needed)
        voter_sets = [
            disk.voter_set for name, disk in self.disks.items() if name != lost and disk.voter_set != self.voter_set
        ]
        in_force = self.voter_set if not voter_sets or self.rng.random() < 0.5 else voter_sets[0]
        voter_set = in_force if self._is_in_force(in_force) else self.disks[lost].voter_set
        self.disks[lost] = VoterDisk(
            voter_set, forgot=frozenset(voters for voters in voter_set.lists if lost in voters)
        )
        self._start(lost)

    def _is_in_force(self, voter_set: VoterSet) -> bool:
        return voter_set.quorum({name for name, disk in self.disks.items() if disk.voter_set == voter_set})

    # ---- voters change, as the farm's views do it ----

    def _reform(self) -> None:
        """One step; it takes many until all disks have followed."""
        self._spread()
        if not self._is_in_force(self.voter_set) or (len(self.voter_set.lists) == 1 and self.rng.random() < 0.9):
            return
        self.moves += 1
        ballot = Ballot(self.moves, NodeId(0), BootId(self.moves))
        if len(self.voter_set.lists) > 1 and self.rng.random() < 0.9:
            self.voter_set = self.voter_set.ended(ballot)
            return
        voters = set(self.voter_set.lists[-1])
        while len(voters) > 1 and self.rng.random() < 0.5:
            voters.discard(self.rng.choice(sorted(voters)))
        while len(voters) < 5 and self.rng.random() < 0.6:
            new = NodeId(len(self.disks))
            if new >= 60:
                break
            self.disks[new] = VoterDisk(self.voter_set)
            self._start(new)
            voters.add(new)
        self.voter_set = self.voter_set.adding(ballot, frozenset(voters))

    def _spread(self) -> None:
        """Disks take the newest set: at once if it has all old lists, else when all registers are copied."""
        for name, disk in self.disks.items():
            if disk.voter_set == self.voter_set or not self.voter_set.covers(disk.voter_set) or self.rng.random() < 0.3:
                continue
            if set(disk.voter_set.lists) <= set(self.voter_set.lists):
                self._take(name)
            elif name not in self.copies:
                self.wanted[name] = self.voter_set
                self.copies[name] = CopyRegisters(self._draw, self.voter_set.settled)

    def _copied(self, name: NodeId) -> None:
        del self.copies[name]
        if name not in self.wanted:
            self.disks[name].forgot = frozenset()
            self._start(name)
        elif self.voter_set == self.wanted.pop(name):
            self._take(name)

    def _take(self, name: NodeId) -> None:
        self.disks[name].voter_set = self.voter_set
        self._start(name)

    # ---- the judge ----

    def check(self) -> int:
        """Raise `NotLinearizable`, or return how many changes came about."""
        everything = self.history + self.running
        return sum(_judge([one for one in everything if one.name == name]) for name in NAMES)


def _judge(history: list[Operation]) -> int:
    place = _chain(history)
    ended = sorted((one for one in history if one.ended is not None), key=lambda one: one.ended or 0)
    newest = at = 0
    for one in sorted(ended, key=lambda one: one.began):
        while (ended[at].ended or 0) < one.began:
            newest = max(newest, place.get(ended[at].saw or b"", 0))
            at += 1
        if one.saw not in place:
            raise NotLinearizable(f"{one.saw!r} was seen, and nothing led to it")
        if place[one.saw] < newest:
            raise NotLinearizable(f"change {place[one.saw]} was seen after change {newest}")
        if one.granted is False and one.saw == one.expected:
            raise NotLinearizable(f"{one.new!r} was refused, though the register held {one.expected!r}")
    return len(place) - 1


def _chain(history: list[Operation]) -> dict[bytes, int]:
    """Every value that the register had, with its place."""
    seen = {one.saw for one in history}
    follows: dict[bytes, bytes] = {}
    for one in history:
        if one.expected is not None and (one.granted or (one.granted is None and one.new in seen)):
            if one.expected in follows:
                raise NotLinearizable(f"{one.new!r} and {follows[one.expected]!r} both replaced {one.expected!r}")
            follows[one.expected] = one.new
    place, value = {b"": 0}, b""
    while value in follows:
        value = follows[value]
        place[value] = len(place)
    for one in history:
        if one.granted and one.expected is not None and one.new not in place:
            raise NotLinearizable(f"{one.new!r} replaced what never was there")
    return place


def ride(seed: int) -> Counter[str]:
    """What came about in one history. Raises `NotLinearizable`."""
    world = RegisterWorld(seed)
    world.run()
    answered = sum(one.ended is not None for one in world.history)
    counts = {"changes": world.check(), "answered": answered, "rolls": world.moves, "lost disks": world.losses}
    return Counter(counts)
