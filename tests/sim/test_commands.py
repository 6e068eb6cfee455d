# SPDX-License-Identifier: Apache-2.0
"""A request is carried out at most once, and never after a later one (`farmd.cluster.protocol.asking`)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from farmd.cluster.protocol import asking
from farmd.cluster.protocol.asking import Inbox, fold
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.values.intent import ViewIntent
from farmd.cluster.protocol.values.messages import Ask
from farmd.cluster.protocol.values.requests import Drain, Ready, RequestId, SetWeight, carried_out
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import View
from tests.sim.calm import formed, status, wait
from tests.sim.commands import Commands
from tests.sim.patching import Patch, patched
from tests.sim.world import MS, SECOND, Farm

N0, N1, N2 = map(NodeId, range(3))


@pytest.mark.long
def test_no_view_undoes_the_last_order() -> None:
    storms = [Commands(seed) for seed in range(8)]
    for storm in storms:
        storm.ride()
    assert sum(storm.done for storm in storms) > 150


_put, _is_done = Inbox.put, asking._is_done


def _forgetting(view: View, _: tuple[RequestId, ...], asks: list[Ask]) -> ViewIntent:
    return fold(view, (), asks)


def _by_own_view(state: State, ask: Ask) -> bool:
    return carried_out(state.view, state.me, ask.request) or _is_done(state, ask)


def _at_once(self: Inbox, now_ns: int, ask: Ask) -> None:
    _put(self, now_ns, replace(ask, after=0))


MUTANTS: dict[str, tuple[Patch, int]] = {
    "a view forgets what earlier views have answered": ((asking, "fold", _forgetting), 4),
    "the asking node goes by what its own view says": ((asking, "_is_done", _by_own_view), 1),
    "a request does not wait for the one before it": ((Inbox, "put", _at_once), 6),
}


@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_missing_safeguard_is_noticed(mutant: str) -> None:
    patch, seed = MUTANTS[mutant]
    with patched([patch]), pytest.raises(AssertionError, match="has ordered last"):
        Commands(seed).ride()


def test_a_node_that_has_missed_the_view_of_its_request_does_not_undo_the_next_one() -> None:
    world = formed(Farm(3))
    world.network.cut |= {(N0, N2), (N1, N2)}
    world.request(N2, Drain(N1))
    wait(world, 80 * MS)
    assert status(world, 0).view.drained == {N1}
    world.request(N1, Ready(N1))
    wait(world, 80 * MS)
    world.network.cut.clear()
    wait(world, 3 * SECOND)
    assert status(world, 0).view.drained == frozenset()
    assert not status(world, 2).is_asking


def test_a_late_request_of_an_engine_that_was_replaced_is_not_carried_out_again() -> None:
    world = formed(Farm(3))
    boot = status(world, 2).peers[2].boot
    assert boot is not None
    world.request(N2, Drain(N1))
    wait(world, 100 * MS)
    assert world.hand_over(N2, MS)
    wait(world, 200 * MS)
    world.request(N2, Ready(N1))
    wait(world, 300 * MS)
    world._arrive(N0, N2, Ask(RequestId(N2, boot, 1), Drain(N1)))
    wait(world, SECOND)
    assert status(world, 0).view.drained == frozenset()


def test_a_request_for_an_unknown_group_holds_up_no_other() -> None:
    world = formed(Farm(3))
    world.request(N2, SetWeight(N1, 50, 5))
    world.request(N2, Drain(N1))
    wait(world, 50 * MS)
    assert status(world, 0).view.drained == {N1}


def test_an_order_on_a_node_that_is_cut_off_for_seconds_does_not_undo_a_later_one() -> None:
    world = formed(Farm(3))
    world.network.cut |= {(N0, N2), (N2, N0), (N1, N2), (N2, N1)}
    world.request(N2, Drain(N1), is_lasting=True)
    wait(world, 3 * SECOND)
    world.request(N0, Ready(N1), is_lasting=True)
    wait(world, SECOND)
    world.network.cut.clear()
    wait(world, 4 * SECOND)
    assert status(world, 0).view.drained == frozenset()
