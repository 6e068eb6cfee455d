# SPDX-License-Identifier: Apache-2.0
"""Storms in which every command of the core may fail."""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import replace
from enum import StrEnum

from tests.sim import storm
from tests.sim.patching import Patch, patched
from tests.sim.storm import Outcome
from tests.sim.world import World

FAILING = 0.01
"""The chance for each command."""


class Mutant(StrEnum):
    """Which safeguard is missing."""

    GOES_ON = "the engine goes on after a command has failed"


_PATCHES: dict[Mutant, list[Patch]] = {Mutant.GOES_ON: [(World, "fail", lambda world, host: None)]}


def mutated(mutant: Mutant) -> AbstractContextManager[None]:
    """The engine without this safeguard, as long as the context lasts."""
    return patched(_PATCHES[mutant])


def ride(seed: int) -> Outcome:
    """One seed from formation to healing."""
    return storm.ride(seed, replace(storm.draw_farm(seed, wire=False), failing=FAILING))
