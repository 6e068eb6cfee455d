# SPDX-License-Identifier: Apache-2.0
"""One voter: what its disk has of each register, what it is asked and what it answers. `majority` has the rules."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from farmd.model.cluster.view import NO_BALLOT, Ballot, Voters, VoterSet


@dataclass(frozen=True, slots=True)
class Cell:
    """The state of one register on a voter's disk."""

    promised: Ballot = NO_BALLOT
    """The voter refuses everything below this ballot."""
    accepted: Ballot = NO_BALLOT
    """The ballot under which `value` was written."""
    value: bytes = b""


@dataclass(frozen=True, slots=True)
class VoterAsk:
    """A question to a voter. Without a `voter_set`, the voter only reports what its disk has.

    With a `voter_set`, the voter should promise `ballot`. If there is also a `value`, it should accept that under
    `ballot`.
    """

    name: str
    """The name of the register."""
    voter_set: VoterSet | None = None
    ballot: Ballot = NO_BALLOT
    value: bytes | None = None


CAN_VOTE = VoterAsk("0" * 32)
"""Reads a register that no mirror has. A voter refuses this question while its disk hangs or refuses writes."""


@dataclass(frozen=True, slots=True)
class VoterAnswer:
    """The state of the voter's disk after it has carried out `ask`, or refused it."""

    ask: VoterAsk
    cell: Cell
    voter_set: VoterSet
    names: frozenset[str]
    """All registers on this disk."""
    forgot: frozenset[Voters] = frozenset()
    """The lists of voters in which this voter does not count, because it lost its disk (rule 5 in `majority`)."""

    @property
    def granted(self) -> bool:
        """Whether the voter has done what it was asked: promised the ballot, or accepted the value."""
        return needs_same_quorum(self.ask.voter_set, self.voter_set) and self.cell.promised == self.ask.ballot


def needs_same_quorum(voter_set: VoterSet | None, other: VoterSet) -> bool:
    """Return whether two voter sets have the same lists of voters; False if `voter_set` is None.

    Their numbers may differ: an abandoned change of voters leaves the same lists under another number.
    """
    return voter_set is not None and voter_set.lists == other.lists


class Voter:
    """Answers questions from the cells on its disk. `write` must not return before the disk has the new cell.

    If `write` raises an error, `answer` raises it, too, and promises or accepts nothing.
    """

    def __init__(
        self,
        voter_set: VoterSet,
        cells: dict[str, Cell],
        write: Callable[[str, Cell], None],
        forgot: frozenset[Voters] = frozenset(),
    ) -> None:
        """Start from the voter's state on disk: its `voter_set`, and its `cells` by register name.

        `write` makes a register's new cell durable. `forgot` are the lists of voters in which this voter does not
        count, because it lost its disk.
        """
        self.voter_set, self.cells, self.forgot = voter_set, cells, forgot
        self._write = write

    def answer(self, ask: VoterAsk) -> VoterAnswer:
        """Promise the ballot or accept the value in `ask`, and return the register's state afterwards.

        Nothing changes if a higher ballot was promised, or the question is for another voter set.
        """
        cell = self.cells.get(ask.name, Cell())
        if needs_same_quorum(ask.voter_set, self.voter_set) and ask.ballot >= cell.promised:
            value = ask.value
            new = replace(cell, promised=ask.ballot) if value is None else Cell(ask.ballot, ask.ballot, value)
            if new != cell:
                self._write(ask.name, new)
                self.cells[ask.name] = cell = new
        return VoterAnswer(ask, cell, self.voter_set, frozenset(self.cells), self.forgot)
