# SPDX-License-Identifier: Apache-2.0
"""Promotions of a node that cannot hear its peer, and what the core foresees of them."""

from __future__ import annotations

import pytest

from farmd.base.findings.catalogue.roles import PEER_MAY_BE_PRIMARY, REPLICA_STALE
from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.commands import RequestRefused
from farmd.mirror.protocol.events import Requested
from farmd.mirror.protocol.requests import Accept, Demote, MirrorRequest, Promote
from farmd.mirror.protocol.state import MirrorPhase
from tests.sim.mirror.storm import History
from tests.sim.mirror.world import Host

WITHOUT_TIEBREAKER = range(4, 54, 5)


def formed(seed: int) -> tuple[History, Host, Host]:
    history = History(seed)
    history.world.knows_operator = True
    history.form()
    roles = history.roles()
    assert roles is not None
    return history, *roles


def cut(history: History) -> None:
    history.world.cut = True
    for host in history.hosts:
        history.world.break_off(host.me)
        history.world.notice(host)
    history.run(lambda: not any(host.core.status().connected for host in history.hosts), "they stay connected")


def refusal_of(history: History, host: Host, request: MirrorRequest) -> str | None:
    """Give `request`, and return the code of its refusal. The core must have foreseen that, and changed nothing."""
    before = host.core.status()
    foreseen = host.core.foreseen_refusal(request, None if history.world.operator else history.world.register)
    assert host.core.status() == before
    host.answers.clear()
    host.tell(Requested(request))
    history.run(lambda: bool(host.answers), "the request is not answered")
    answer = host.answers[-1]
    code = answer.error.finding if isinstance(answer, RequestRefused) else None
    assert code == (foreseen and foreseen.finding)
    return code


@pytest.mark.parametrize("seed", WITHOUT_TIEBREAKER)
def test_no_accepted_loss_makes_a_second_primary_in_a_partition(seed: int) -> None:
    history, primary, standby = formed(seed)
    history.world.busy = True
    cut(history)
    history.run(lambda: primary.core.status().gate is AckGate.ALONE, "the primary does not go on alone")

    for request in (Promote(), Promote(Accept.STALE), Promote(Accept.INCONSISTENT), Promote(by_person=False)):
        assert refusal_of(history, standby, request) == PEER_MAY_BE_PRIMARY.code
    assert (primary.serves, standby.serves) == (True, False)
    history.settle()


@pytest.mark.parametrize("seed", WITHOUT_TIEBREAKER[:3])
def test_a_person_who_vouches_for_the_silent_peer_gets_the_promotion(seed: int) -> None:
    history, primary, standby = formed(seed)
    history.world.crash(primary, power=True)
    history.world.notice(standby)
    history.run(lambda: standby.phase is MirrorPhase.WAITING, "it does not notice")

    assert refusal_of(history, standby, Promote()) == PEER_MAY_BE_PRIMARY.code
    assert refusal_of(history, standby, Promote(is_peer_off=True)) is None


@pytest.mark.parametrize("was_alone", [True, False])
def test_farmd_restarts_the_last_primary_beside_a_silent_peer_only_if_that_is_stale(was_alone: bool) -> None:
    history, primary, _ = formed(4)
    if was_alone:
        cut(history)
        history.run(lambda: primary.core.status().gate is AckGate.ALONE, "the primary does not go on alone")
    assert refusal_of(history, primary, Demote()) is None
    cut(history)

    assert refusal_of(history, primary, Promote(by_person=False)) == (None if was_alone else PEER_MAY_BE_PRIMARY.code)


@pytest.mark.parametrize("seed", range(4))
def test_a_shared_register_decides_about_a_silent_peer(seed: int) -> None:
    history, primary, standby = formed(seed)
    cut(history)
    history.run(lambda: primary.core.status().gate is AckGate.ALONE, "the primary does not go on alone")

    assert refusal_of(history, standby, Promote()) == REPLICA_STALE.code
    assert refusal_of(history, standby, Promote(is_peer_off=True)) == REPLICA_STALE.code
    assert standby.core.foreseen_refusal(Promote(Accept.STALE), history.world.register) is None
