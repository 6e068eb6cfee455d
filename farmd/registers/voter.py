# SPDX-License-Identifier: Apache-2.0
"""One voter: what its disk has of each register, what it is asked and what it answers. `majority` has the rules."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from farmd.model.view import NO_BALLOT, Ballot, Roll, Voters


@dataclass(frozen=True, slots=True)
class Cell:
    """What a voter's disk has of one register."""

    promised: Ballot = NO_BALLOT
    """The voter refuses everything below this ballot."""
    accepted: Ballot = NO_BALLOT
    """The ballot under which `value` was written."""
    value: bytes = b""


@dataclass(frozen=True, slots=True)
class VoterAsk:
    """A question to a voter. Without a `roll`, the voter only tells what its disk has.

    With a `roll`, the voter should promise `ballot`. If there is also a `value`, it should accept that under `ballot`.
    """

    name: str
    """The name of the register."""
    roll: Roll | None = None
    ballot: Ballot = NO_BALLOT
    value: bytes | None = None


CAN_VOTE = VoterAsk("0" * 32)
"""Reads a register that no mirror has. A voter refuses this question while its disk hangs or refuses writes."""


@dataclass(frozen=True, slots=True)
class VoterAnswer:
    """What the voter's disk has after it did what `ask` says, or refused that."""

    ask: VoterAsk
    cell: Cell
    roll: Roll
    names: frozenset[str]
    """All registers on this disk."""
    forgot: frozenset[Voters] = frozenset()
    """The lists of voters in which this voter does not count, because it lost its disk (rule 5 in `majority`)."""

    @property
    def granted(self) -> bool:
        """The voter did what it was asked."""
        return needs_same_quorum(self.ask.roll, self.roll) and self.cell.promised == self.ask.ballot


def needs_same_quorum(roll: Roll | None, other: Roll) -> bool:
    """Whether two rolls have the same lists.

    Their numbers may differ: an abandoned change of voters leaves the same lists under another number.
    """
    return roll is not None and roll.lists == other.lists


class Voter:
    """Answers questions from the cells on its disk. `write` must not return before the disk has the new cell.

    If `write` raises an error, `answer` raises it, too, and promises or accepts nothing.
    """

    def __init__(
        self,
        roll: Roll,
        cells: dict[str, Cell],
        write: Callable[[str, Cell], None],
        forgot: frozenset[Voters] = frozenset(),
    ) -> None:
        self.roll, self.cells, self.forgot = roll, cells, forgot
        self._write = write

    def answer(self, ask: VoterAsk) -> VoterAnswer:
        """Promise or accept, unless a higher ballot was promised or the question is for another roll."""
        cell = self.cells.get(ask.name, Cell())
        if needs_same_quorum(ask.roll, self.roll) and ask.ballot >= cell.promised:
            value = ask.value
            new = replace(cell, promised=ask.ballot) if value is None else Cell(ask.ballot, ask.ballot, value)
            if new != cell:
                self._write(ask.name, new)
                self.cells[ask.name] = cell = new
        return VoterAnswer(ask, cell, self.roll, frozenset(self.cells), self.forgot)
