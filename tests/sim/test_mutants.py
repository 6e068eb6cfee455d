# SPDX-License-Identifier: Apache-2.0
"""Every safeguard removed is noticed. The seeds are those that `python -m bench.models.farm --mutants` found first."""

from __future__ import annotations

import pytest

from bench.models.farm import caught
from tests.sim.mutants import Mutant, mutated

CATCHING_SEEDS = {
    Mutant.NO_PROMISE: 2,
    Mutant.PROMISE_BEFORE_ARRIVAL: 19,
    Mutant.LEASE_FROM_ACK: 1,
    Mutant.NO_RESIDUAL_WAIT: 2,
    Mutant.BALLOT_REUSE: 1,
    Mutant.NO_RESTART_WAIT: 0,
    Mutant.EXTEND_BEFORE_START: 3,
    Mutant.OPEN_BEFORE_LEASE: 79,
    Mutant.PROMISE_BEFORE_RELEASE: 28,
    Mutant.NO_TWO_WAY: 0,
}


@pytest.mark.parametrize("mutant", CATCHING_SEEDS)
def test_the_mutant_is_caught(mutant: Mutant) -> None:
    seed = CATCHING_SEEDS[mutant]
    with mutated(mutant):
        assert caught(seed, mutant), f"seed {seed} no longer exposes it: run bench.models.farm --mutants"
    assert caught(seed, mutant) is None, "the protocol as it is survives the same seed"
