# SPDX-License-Identifier: Apache-2.0
"""Registers on the voters' disks behave as if there were one. `python -m bench.models.registers` is the long form."""

from __future__ import annotations

from collections import Counter

import pytest

from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.view import NO_BALLOT, Ballot, VoterSet
from farmd.registers.majority import Change
from farmd.registers.voter import Voter
from tests.sim.patching import patched
from tests.sim.register_mutants import ANY_ROLL, PATCHES, RegisterMutant
from tests.sim.registers import NotLinearizable, VoterDisk, ride

CATCHING_SEEDS = {
    RegisterMutant.READ_ONLY: 7,
    RegisterMutant.PROMISE_IN_MEMORY: 2,
    RegisterMutant.NOTHING_COPIED: 23,
    RegisterMutant.NEW_DISK_COUNTS: 52,
    RegisterMutant.UNKNOWN_IS_NO: 11,
}
"""Found by `python -m bench.models.registers --mutants`."""


def test_every_history_is_linearizable_and_things_happen() -> None:
    total = sum(map(ride, range(12)), Counter[str]())

    assert total["answered"] > 100
    assert total["changes"] > 30
    assert total["rolls"] > 5
    assert total["lost disks"] > 3


@pytest.mark.parametrize("mutant", CATCHING_SEEDS)
def test_a_missing_rule_is_noticed(mutant: RegisterMutant) -> None:
    with patched(PATCHES[mutant]), pytest.raises(NotLinearizable):
        ride(CATCHING_SEEDS[mutant])
    ride(CATCHING_SEEDS[mutant])


def _late_caller() -> list[bool | None]:
    """Somebody asks the only voter, and goes on when another one has taken its place. Who got the register?"""
    old, new = (frozenset({NodeId(number)}) for number in (1, 2))
    voter_sets = [VoterSet(NO_BALLOT, (old,)), VoterSet(Ballot(2, NodeId(1), BootId(1)), (new,))]
    late, other = (Change("name", b"", value, lambda: 7) for value in (b"late", b"other"))
    before = Voter(voter_sets[0], {}, VoterDisk(voter_sets[0]).write)
    for _ in range(2):
        late.take_answer(NodeId(1), before.answer(late.ask))
    before.voter_set = voter_sets[1]
    after = Voter(voter_sets[1], {}, VoterDisk(voter_sets[1]).write)
    for _ in range(3):
        other.take_answer(NodeId(2), after.answer(other.ask))
    late.take_answer(NodeId(1), before.answer(late.ask))
    return [late.granted, other.granted]


def test_who_goes_by_an_old_roll_gets_nothing() -> None:
    assert _late_caller() == [None, True]
    with patched(ANY_ROLL):
        assert _late_caller() == [True, True]


def test_voters_with_one_list_under_different_numbers_are_a_majority() -> None:
    """A change of the voters that came to nothing leaves another number on some disks, for good."""
    everyone = frozenset(map(NodeId, range(3)))
    voter_sets = [VoterSet(Ballot(number, NodeId(0), BootId(number)), (everyone,)) for number in range(1, 4)]
    voters = [Voter(voter_set, {}, VoterDisk(voter_set).write) for voter_set in voter_sets]
    change = Change("name", b"", b"new", lambda: 7)
    while not change.done:
        ask = change.ask
        for number, voter in enumerate(voters):
            change.take_answer(NodeId(number), voter.answer(ask))
    assert change.granted
