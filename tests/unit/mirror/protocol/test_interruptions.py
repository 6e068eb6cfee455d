# SPDX-License-Identifier: Apache-2.0
"""One mirror node when a failed disk, a restart or an order comes in the middle of something else."""

from __future__ import annotations

from dataclasses import replace

import pytest

from farmd.base.findings.catalogue.roles import REPLICA_STALE, WRONG_ROLE
from farmd.mirror.protocol.commands import Disconnect, MarkEverything, RequestDone, StartServing
from farmd.mirror.protocol.core import MirrorCore
from farmd.mirror.protocol.events import (
    ClaimAnswered,
    DiskFailed,
    Flushed,
    PeerConnected,
    PeerLost,
    PeerSaid,
    RegisterRead,
    Requested,
    ResyncSent,
    ServingEnded,
)
from farmd.mirror.protocol.messages import Done, TargetReady
from farmd.mirror.protocol.requests import Accept, Demote, GiveUp, Promote, ResyncRequest, Stop
from farmd.mirror.protocol.state import FAR_NS, MirrorPhase
from farmd.model.mirror.arbiter import Claim, ClaimReason, Register, decide
from farmd.model.mirror.generation import BLANK, Cause, Generation
from tests.support.mirror.core import (
    G1,
    G2,
    ONE,
    PEER,
    RECORD,
    SETTINGS,
    TWO,
    _all_sent,
    _assert_refused,
    _claim,
    _era,
    _kinds,
    _node,
    _primary,
    _refusal,
    _said,
    _synced,
)

FAILED = DiskFailed("Input/output error")
NEW_PEER = replace(PEER, generation=BLANK, history=(), consistent=False)


def test_a_stale_replica_does_not_overwrite_a_newer_one_whose_disk_failed_unless_the_loss_is_accepted() -> None:
    node = _node(settings=replace(SETTINGS, by_operator=True))
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(PEER, generation=G2, history=(_era(G1), _era(G2, TWO)), consistent=False)))

    for text in (_refusal(node.handle(0, Requested(Promote()))), node.status().why):
        assert text.index("stale") < text.index("--accept inconsistent") < text.index("--accept stale")
    node.handle(0, PeerLost(1))
    _assert_refused(node.handle(0, Requested(Promote())), REPLICA_STALE)
    assert _claim(node.handle(0, Requested(Promote(Accept.STALE, is_peer_off=True))))


def test_a_replica_whose_disk_failed_while_it_served_alone_says_that_only_it_has_the_last_writes() -> None:
    node = _primary()
    for event in (FAILED, Requested(Stop()), ServingEnded(), Flushed(1)):
        node.handle(0, event)
    node = _node(node.record)
    for later in (FAILED, PeerConnected(1), PeerSaid(1, PEER)):
        node.handle(0, later)

    for text in (_refusal(node.handle(0, Requested(Promote()))), node.status().why):
        assert text.index("node 2 lacks") < text.index("--accept stale") < text.index("--accept inconsistent")


@pytest.mark.parametrize("accept", [Accept.NOTHING, Accept.STALE, Accept.INCONSISTENT])
def test_a_disk_that_fails_during_a_promotion_ends_it_unless_a_mixture_was_accepted(accept: Accept) -> None:
    node = _node()
    claim = _claim(node.handle(0, Requested(Promote(accept))))
    commands = node.handle(0, FAILED)
    commands += node.handle(0, ClaimAnswered(claim, decide(Register(G1, TWO, 1), claim, ONE)))

    assert (StartServing in _kinds(commands)) == node.record.consistent == (accept is Accept.INCONSISTENT)
    if accept is not Accept.INCONSISTENT:
        assert "its disk failed a read or a write" in _refusal(commands)
        assert _claim(node.handle(0, Requested(Promote(Accept.INCONSISTENT)))) == claim


def test_a_forced_claim_does_not_make_a_replica_consistent_whose_disk_failed_meanwhile() -> None:
    node, register = _node(), Register(G2, TWO, 2)
    claim = _claim(node.handle(0, Requested(Promote(Accept.STALE))))
    forced = _claim(node.handle(0, ClaimAnswered(claim, decide(register, claim, ONE))))
    node.handle(0, FAILED)
    node.handle(0, ClaimAnswered(forced, decide(register, forced, ONE)))

    assert (node.phase, node.record.half_synced) == (MirrorPhase.WAITING, True)


def test_a_replica_that_is_given_up_with_an_open_claim_leaves_no_deadline_in_the_past() -> None:
    node = _node(replace(RECORD, claim=Claim(G1, G2, ClaimReason.ALONE)))
    node.handle(0, Requested(GiveUp()))
    node.tick(SETTINGS.claim_retry_ns)

    assert node.next_wakeup_ns() == FAR_NS


def _first_claim() -> tuple[MirrorCore, Claim]:
    node = _node(None)
    return node, _claim(node.handle(0, Requested(Promote(Accept.FIRST))))


def test_the_first_primary_takes_the_register_back_from_a_half_synced_replica_that_was_promoted_and_given_up() -> None:
    node, first = _first_claim()
    node.handle(0, ClaimAnswered(first, decide(Register(), first, ONE)))
    for event in (PeerConnected(1), PeerSaid(1, NEW_PEER), PeerSaid(1, TargetReady()), PeerLost(1), PeerConnected(2)):
        node.handle(0, event)
    assert not node.status().record.claim, "the first resync needs no claim"

    node.handle(0, PeerSaid(2, NEW_PEER))
    node.handle(0, PeerSaid(2, TargetReady()))
    assert Done not in _said(node.handle(0, ResyncSent(2)))
    register = Register(Generation(2, 77), TWO, 2)
    while (claim := node.record.claim) is not None:
        answer = decide(register, claim, ONE)
        register, commands = answer.register, node.handle(0, ClaimAnswered(claim, answer))
    assert Done in _said(commands)
    assert register.generation == node.record.generation


def test_the_first_content_counts_although_the_node_crashed_before_it_heard_the_grant() -> None:
    crashed, first = _first_claim()
    node, register = _node(crashed.record), decide(Register(), first, ONE).register
    node.handle(0, RegisterRead(register))
    assert (node.record.consistent, node.record.history[-1].cause) == (True, Cause.FIRST)

    claim = _claim(node.handle(0, Requested(Promote())))
    assert StartServing in _kinds(node.handle(0, ClaimAnswered(claim, decide(register, claim, ONE))))


def test_a_node_that_resigns_does_not_answer_a_promotion_with_success() -> None:
    for node in (_synced(), _all_sent(_primary())):  # The second one waits for the peer's answer before it resigns.
        assert RequestDone in _kinds(node.handle(0, Requested(Promote())))
        node.handle(0, Requested(Demote()))
        _assert_refused(node.handle(0, Requested(Promote())), WRONG_ROLE, role="resigning")


def test_an_ordered_comparison_is_in_the_activity_log_before_the_order_is_answered() -> None:
    assert _kinds(_primary().handle(0, Requested(ResyncRequest()))) == [MarkEverything, RequestDone]
    assert _kinds(_synced().handle(0, Requested(ResyncRequest()))) == [Disconnect, MarkEverything, RequestDone]


def test_a_node_that_is_not_primary_disconnects_first_and_only_once_when_it_stops() -> None:
    node = _node()
    node.handle(0, PeerConnected(1))
    kinds = _kinds(node.handle(0, Requested(Stop())))
    assert (kinds[0], kinds.count(Disconnect)) == (Disconnect, 1)
