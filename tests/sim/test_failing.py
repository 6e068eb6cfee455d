# SPDX-License-Identifier: Apache-2.0
"""Every command of the core may fail: then the engine ends, and no bucket is at two nodes."""

from __future__ import annotations

import pytest

from tests.sim.batches import batches
from tests.sim.failing import Mutant, mutated, ride

SEEDS = 200


@pytest.mark.parametrize("batch", batches(4))
def test_an_engine_that_ends_when_a_command_fails_is_exclusive_and_heals(batch: int) -> None:
    outcomes = [ride(seed) for seed in range(batch * 5, (batch + 1) * 5)]
    assert [outcome for outcome in outcomes if outcome.violation or outcome.stuck] == []


@pytest.mark.long
def test_one_that_loses_a_command_and_goes_on_is_not() -> None:
    with mutated(Mutant.GOES_ON):
        caught = next((seed for seed in range(SEEDS) if ride(seed).violation), None)
    assert caught is not None, "the storm no longer shows why the engine has to end"
    assert ride(caught).violation is None
