# SPDX-License-Identifier: Apache-2.0
"""Copies all registers to a quorum: before the voters change, and to fill a new disk (rules 4 and 5 in `majority`)."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import NO_BALLOT, Ballot, VoterSet
from farmd.registers.majority import NOBODY, Change, majority_remembers, voter_set_in_force
from farmd.registers.voter import VoterAnswer, VoterAsk, needs_same_quorum


class CopyRegisters:
    """Asks the voters which registers exist, then reads each register. Reading copies its value to a quorum.

    Use this class like a `Change`. To copy before a voter writes a voter set that drops an old list of voters, pass the
    new set's field `settled`. To fill a new disk, pass that disk's voter in `needed`.
    """

    def __init__(
        self, random_bits: Callable[[], int], settled: Ballot = NO_BALLOT, needed: frozenset[NodeId] = NOBODY
    ) -> None:
        """Prepare to copy all registers to a quorum. `random_bits` returns 64 random bits.

        `settled` is that field of the voter set which is about to drop an old list of voters. The disks of the voters
        in `needed` must get each value, besides a quorum.
        """
        self.done = False
        self._random_bits, self._settled, self._needed = random_bits, settled, needed
        self._seen: dict[NodeId, VoterAnswer] = {}
        """Answers to the question which registers there are."""
        self._voter_set: VoterSet | None = None
        """The voter set in force when the voters named their registers; None until enough voters have done that."""
        self._changes: dict[str, Change] = {}

    def restart(self) -> None:
        """Start a new attempt for the registers that are not copied yet."""
        self._seen = {}
        for change in self._left():
            change.restart()

    def asks(self) -> Iterator[VoterAsk]:
        """Yield the questions to send to all voters now: first for the registers' names, then one for each register."""
        if self._voter_set is None:
            yield VoterAsk("")
        yield from (change.ask for change in self._left())

    @property
    def is_outbid(self) -> bool:
        """Whether a higher ballot blocks the copying of some register, so that `restart` must be called."""
        return any(change.is_outbid for change in self._left())

    def take_answer(self, voter: NodeId, answer: VoterAnswer) -> None:
        """Process the `answer` of `voter`, and set `done` once all registers are copied."""
        if self._settled > NO_BALLOT and answer.voter_set.settled >= self._settled:
            self.done = True  # That voter copied all registers before it wrote its voter set.
        elif answer.ask.name:
            if (change := self._changes.get(answer.ask.name)) is not None:
                change.take_answer(voter, answer)
        elif self._voter_set is None:
            self._seen[voter] = answer
            self._find_names()
        self.done |= self._voter_set is not None and not self._left()

    def _left(self) -> list[Change]:
        """Return the reads of registers that are not done yet."""
        return [change for change in self._changes.values() if not change.done]

    def _find_names(self) -> None:
        """Start a read of every register once a quorum has named its registers.

        A register that was ever written is on a quorum, so a quorum knows all names.
        """
        voter_set = voter_set_in_force(self._seen)
        if voter_set is None or voter_set.since < self._settled:
            return
        agreeing = {
            voter: answer for voter, answer in self._seen.items() if needs_same_quorum(voter_set, answer.voter_set)
        }
        if majority_remembers(voter_set, agreeing) or agreeing.keys() >= voter_set.voters:
            self._voter_set = voter_set
            names = frozenset[str]().union(*(answer.names for answer in self._seen.values()))
            self._changes = {name: Change(name, None, b"", self._random_bits, self._needed) for name in sorted(names)}
