# SPDX-License-Identifier: Apache-2.0
"""Voter sets and files with one safeguard removed at a time."""

from __future__ import annotations

from contextlib import AbstractContextManager
from enum import StrEnum

from farmd.cluster.protocol import serving
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.values.settings import Settings
from farmd.model.cluster.bitmaps import CLOSED, Bitmaps
from farmd.model.cluster.view import NO_BALLOT, VoterSet
from tests.sim.patching import Patch, patched


class Mutant(StrEnum):
    """Which safeguard is missing."""

    NO_DISK = "the set is not on disk (a restart goes by the file)"
    ONE_LIST = "the new list replaces the old one at once, and disks take any roll"
    OLD_LIST = "who has started again may adopt a view with an older list than its disk's"
    NO_RELEASE = "a new placement leaves open what was open"
    NO_RESET = "nobody resets what a dead node had"


def _at_once(self: VoterSet, ballot: object, *more: frozenset) -> VoterSet:  # type: ignore[type-arg]
    return VoterSet(ballot, more[-1:] or self.lists, self.settled)  # type: ignore[arg-type]


def _keep(state: State, file: Settings | None) -> tuple[Bitmaps, ...]:
    if file is None:
        return state.bitmaps
    return (state.bitmaps + (CLOSED,) * len(file.weights))[: len(file.weights)]


_has_roll = State.has_voter_set


def _any_older(self: State, voter_set: VoterSet) -> bool:
    is_older = self.view.ballot == NO_BALLOT and self.disk is not None and self.disk.covers(voter_set)
    return is_older or _has_roll(self, voter_set)


_init = State.__post_init__


def _by_file(self: State) -> None:
    if self.disk is not None:
        self.disk = VoterSet(self.disk.since, (self.settings.voters,), self.disk.settled)
    _init(self)


_PATCHES: dict[Mutant, list[Patch]] = {
    Mutant.NO_DISK: [(State, "__post_init__", _by_file)],
    Mutant.ONE_LIST: [(VoterSet, "adding", _at_once), (VoterSet, "covers", lambda self, old: True)],
    Mutant.OLD_LIST: [(State, "has_voter_set", _any_older)],
    Mutant.NO_RELEASE: [(serving, "bitmaps_under", _keep)],
    Mutant.NO_RESET: [(State, "misses_somebody", False)],
}


def mutated(mutant: Mutant | None) -> AbstractContextManager[None]:
    """The protocol without this safeguard, as long as the context lasts."""
    return patched(_PATCHES[mutant] if mutant else ())
