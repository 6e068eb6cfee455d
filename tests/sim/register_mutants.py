# SPDX-License-Identifier: Apache-2.0
"""Registers on voters' disks with one rule removed at a time (`farmd.registers.majority`)."""

from __future__ import annotations

from enum import StrEnum

from farmd.model.cluster.view import VoterSet
from farmd.registers import copying, majority
from farmd.registers.copying import CopyRegisters
from farmd.registers.majority import Answers, Change, voter_set_in_force
from farmd.registers.voter import Voter, VoterAnswer, VoterAsk
from tests.sim.patching import Patch


class RegisterMutant(StrEnum):
    """Which safeguard is missing."""

    READ_ONLY = "a read believes the newest of a quorum, which may be the only one (rule 2)"
    PROMISE_IN_MEMORY = "a promise is not on disk (rule 1)"
    NOTHING_COPIED = "old lists end before the registers are copied (rule 4)"
    NEW_DISK_COUNTS = "a disk that lost everything counts at once (rule 5)"
    UNKNOWN_IS_NO = "a change that somebody else may have carried through is told as refused"


_answer, _after_poll = Voter.answer, Change._after_poll


def _forgets_promises(self: Voter, ask: VoterAsk) -> VoterAnswer:
    on_disk, self._write = self._write, lambda *_: None
    if ask.value is not None:
        self._write = on_disk
    try:
        return _answer(self, ask)
    finally:
        self._write = on_disk


def _takes_any_roll(self: Voter, ask: VoterAsk) -> VoterAnswer:
    own, self.voter_set = self.voter_set, ask.voter_set or self.voter_set
    try:
        return _answer(self, ask)
    finally:
        self.voter_set = own


def _believes_the_newest(self: Change) -> None:
    if self._expected is None and voter_set_in_force(self._answers) is not None:
        self.value = max((answer.cell for answer in self._answers.values()), key=lambda cell: cell.accepted).value
    else:
        _after_poll(self)


def _all_count(voter_set: VoterSet, answers: Answers) -> bool:
    return voter_set.quorum(answers.keys())


def _copies_nothing(self: CopyRegisters) -> None:
    self._voter_set = voter_set_in_force(self._seen)


def _says_no(self: Change) -> bool | None:
    return self.value == self._new if self.done else None


PATCHES: dict[RegisterMutant, list[Patch]] = {
    RegisterMutant.READ_ONLY: [(Change, "_after_poll", _believes_the_newest)],
    RegisterMutant.PROMISE_IN_MEMORY: [(Voter, "answer", _forgets_promises)],
    RegisterMutant.NOTHING_COPIED: [(CopyRegisters, "_find_names", _copies_nothing)],
    RegisterMutant.NEW_DISK_COUNTS: [(module, "majority_remembers", _all_count) for module in (majority, copying)],
    RegisterMutant.UNKNOWN_IS_NO: [(Change, "granted", property(_says_no))],
}
ANY_ROLL: list[Patch] = [(Voter, "answer", _takes_any_roll)]
"""Voters of any set take part (rule 4). Chance alone hardly ever finds out."""
