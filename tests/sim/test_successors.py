# SPDX-License-Identifier: Apache-2.0
"""Engines take each other's place in the midst of storms, and their peers are none the wiser in fair weather."""

from __future__ import annotations

import pytest

from bench.models.farm import caught_in_successors
from tests.sim.calm import formed, status, told, wait
from tests.sim.successors import Mutant, mutated, ride
from tests.sim.world import MS, Farm


@pytest.mark.long
def test_no_bucket_is_served_twice_and_every_farm_heals() -> None:
    for seed in (*range(12), 117):  # 117: an engine without a view hands over, and its successor has one more group.
        outcome = ride(seed)
        assert (outcome.violation, outcome.stuck) == (None, None), seed


@pytest.mark.parametrize("mutant", Mutant)
def test_the_mutant_is_caught(mutant: Mutant) -> None:
    seed = {Mutant.NO_PROMISES: 0, Mutant.EARLY_COPY: 3}[mutant]
    with mutated(mutant):
        assert caught_in_successors(seed, mutant), f"seed {seed} no longer exposes it: run bench.models.farm --mutants"
    assert caught_in_successors(seed, mutant) is None, "the protocol as it is survives the same seed"


def test_nobody_notices_in_fair_weather() -> None:
    world = formed(Farm(3))
    before, bitmaps = status(world, 0).view, [host.bitmaps for host in world.hosts.values()]
    last = len(told(world, 0))
    for _ in range(5):
        for name in world.hosts:
            assert world.hand_over(name, 20 * MS)
            wait(world, 300 * MS)
            assert world.served() == 1.0
    assert status(world, 0).view == before
    assert [host.bitmaps for host in world.hosts.values()] == bitmaps
    assert len(told(world, 0)) == last
