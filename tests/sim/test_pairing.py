# SPDX-License-Identifier: Apache-2.0
"""Modules of mode `mirror` in short histories, and in histories of a machine that lacks a safeguard."""

from __future__ import annotations

from enum import StrEnum

import pytest

from farmd.modules import takeover
from farmd.modules.pairstate import PAIR_TRANSITIONS
from farmd.modules.takeover import AllowApplication, PairCommand, PairSeen, TakeoverMachine
from tests.sim.arrows import differences, gone
from tests.sim.mirror.ledger import Violation
from tests.sim.pairing import PairHistory, fate, quicker
from tests.sim.patching import Patch, patched


class Lack(StrEnum):
    """What is taken away."""

    KILL = "an application without its files is left running"
    LONELY = "a last primary that comes back alone waits for the other node"
    NEEDED = "a node on which the module is stopped keeps the newest data to itself"


_look = TakeoverMachine.look


def _without_kill(self: TakeoverMachine, now_s: float, seen: PairSeen) -> list[PairCommand]:
    return [each for each in _look(self, now_s, seen) if not isinstance(each, AllowApplication) or each.allowed]


LACKS: dict[Lack, list[Patch]] = {
    Lack.KILL: [(TakeoverMachine, "look", _without_kill)],
    Lack.LONELY: [(takeover, "BOOT_PATIENCE_S", 1e9)],
    Lack.NEEDED: [(TakeoverMachine, "_is_needed", lambda *_: False)],
}
LEASE_IGNORED: list[Patch] = [(PairHistory, "lets_in", lambda _, side: side.owns)]


def test_whatever_happens_it_serves_again_by_itself_and_nothing_is_lost() -> None:
    with quicker(), gone(TakeoverMachine, "state") as states:
        fates = {seed: fate(seed) for seed in range(40)}

    assert differences(PAIR_TRANSITIONS, states) == []
    assert {seed: told for seed, told in fates.items() if told} == {}


def test_it_serves_again_by_itself_after_all_cables_were_out() -> None:
    """The register may have granted a claim that was given up. Then only that node can be promoted."""
    with quicker():
        for seed in range(10):
            history = PairHistory(seed)
            history.form()
            history.cut_all_cables()
            history.settle()


def _cut_primaries_off() -> None:
    for seed in range(10):
        history = PairHistory(seed)
        history.form()
        history.cut_primary_off()
        history.settle()


def test_a_primary_that_is_cut_off_does_not_serve_beside_the_next_one() -> None:
    with quicker():
        _cut_primaries_off()


def test_both_nodes_serve_if_a_kernel_ignores_its_lease() -> None:
    with quicker(), patched(LEASE_IGNORED), pytest.raises(Violation, match="both nodes serve"):
        _cut_primaries_off()


@pytest.mark.parametrize("lack", LACKS)
def test_a_machine_that_lacks_a_safeguard_is_caught(lack: Lack) -> None:
    with quicker(), patched(LACKS[lack]):
        assert any(fate(seed) for seed in range(40))
