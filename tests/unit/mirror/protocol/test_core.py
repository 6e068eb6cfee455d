# SPDX-License-Identifier: Apache-2.0
"""One mirror node, event by event: what it does, in which order, and what it refuses."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import ANY

import pytest

from farmd.base.findings.catalogue.roles import (
    ARBITER_IS_BEHIND,
    ARBITER_IS_NEW,
    ARBITER_REMEMBERS,
    PEER_HALF_SYNCED,
    PEER_HAS_DATA,
    PEER_HAS_UNMIRRORED_WRITES,
    PEER_MAY_HAVE_SERVED,
    PROMOTION_DISK_HANGS,
    REPLICA_HALF_SYNCED,
    REPLICA_IS_NEW,
    REPLICA_RESTORED,
    REPLICA_STALE,
    REPLICAS_DIVERGED,
    SUCCESSOR_AWAITS_ARBITER,
    SUCCESSOR_LOST,
    WRONG_ROLE,
)
from farmd.base.findings.finding import FindingKind
from farmd.mirror.protocol import refusals
from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.commands import (
    Checkpoint,
    ClaimRegister,
    ClearActivityLog,
    Disconnect,
    Flush,
    MarkEverything,
    MarkUnsyncedData,
    MayForget,
    MirrorCommand,
    Persist,
    PublishEvent,
    ReadRegister,
    RequestDone,
    RequestRefused,
    SendToPeer,
    SetGate,
    StartServing,
    StopReceiving,
    StopServing,
    Verify,
)
from farmd.mirror.protocol.core import MirrorCore
from farmd.mirror.protocol.events import (
    ChangedToOperator,
    CheckpointEnded,
    ClaimAnswered,
    DiskFailed,
    DiskHangs,
    DiskSpace,
    DisksSynced,
    Flushed,
    PeerConnected,
    PeerLost,
    PeerSaid,
    PeerSlow,
    PeerUnwritable,
    Recovered,
    RegisterRead,
    ReplicaTouched,
    Requested,
    ResyncSent,
    ServingEnded,
    VerifyEnded,
)
from farmd.mirror.protocol.handshake import HandshakeResult, shake_hands
from farmd.mirror.protocol.messages import BecomeTarget, Consistent, Done, Hello, Plan, Resigned, TargetReady
from farmd.mirror.protocol.record import MirrorRecord, decode_slots, encode_slot
from farmd.mirror.protocol.requests import Accept, Demote, GiveUp, Promote, ResyncRequest, Stop, VerifyRequest
from farmd.mirror.protocol.state import MirrorPhase, PeerSync
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.arbiter import (
    Claim,
    ClaimReason,
    Register,
    RegisterAnswer,
    decide,
    decide_by_operator,
    own_register_after,
)
from farmd.model.mirror.generation import BLANK, Cause, Generation, Relation, newer, relation
from tests.raising import assert_kind
from tests.support.mirror.core import (
    G1,
    G2,
    ONE,
    OTHER,
    PEER,
    RECORD,
    SETTINGS,
    TWO,
    _all_sent,
    _assert_refused,
    _claim,
    _era,
    _error,
    _kinds,
    _node,
    _primary,
    _refusal,
    _said,
    _synced,
)

# ---- promotion ----


def test_a_claim_is_durable_before_it_is_sent() -> None:
    kinds = _kinds(_node().handle(0, Requested(Promote())))

    assert kinds.index(Persist) < kinds.index(ClaimRegister)


def test_a_promoted_node_inherits_before_it_serves() -> None:
    node = _node()
    claim = _claim(node.handle(0, Requested(Promote())))
    commands = node.handle(0, ClaimAnswered(claim, RegisterAnswer(True, Register(claim.new, ONE, 2))))
    kinds = _kinds(commands)

    assert [
        kinds.index(each) for each in (StopReceiving, MarkUnsyncedData, Persist, SetGate, StartServing, RequestDone)
    ] == sorted(
        kinds.index(each) for each in (StopReceiving, MarkUnsyncedData, Persist, SetGate, StartServing, RequestDone)
    )
    assert (node.phase, node.record.generation) == (MirrorPhase.PRIMARY, claim.new)
    assert node.record.bases == {G1}


def test_a_stale_replica_is_refused_and_the_text_says_what_would_be_lost() -> None:
    node = _node()
    claim = _claim(node.handle(0, Requested(Promote())))
    commands = node.handle(0, ClaimAnswered(claim, RegisterAnswer(False, Register(G2, TWO, 2))))

    _assert_refused(commands, REPLICA_STALE, generation=str(G1), registered=str(G2), accept="stale")
    assert (node.phase, node.record.claim) == (MirrorPhase.WAITING, None)


def test_a_replica_newer_than_the_arbiter_is_refused_as_such() -> None:
    node = _node(replace(RECORD, generation=OTHER))
    claim = _claim(node.handle(0, Requested(Promote())))

    _assert_refused(
        node.handle(0, ClaimAnswered(claim, RegisterAnswer(False, Register(G1, TWO, 2)))), ARBITER_IS_BEHIND
    )


def test_a_register_in_a_new_store_is_no_damaged_one() -> None:
    node = _node()
    claim = _claim(node.handle(0, Requested(Promote())))

    _assert_refused(node.handle(0, ClaimAnswered(claim, RegisterAnswer(False, Register()))), ARBITER_IS_NEW)


@pytest.mark.parametrize(
    ("record", "kind"), [(replace(RECORD, consistent=False), REPLICA_HALF_SYNCED), (None, REPLICA_IS_NEW)]
)
def test_a_replica_that_is_not_whole_is_refused_without_asking_the_arbiter(
    record: MirrorRecord | None, kind: FindingKind
) -> None:
    commands = _node(record).handle(0, Requested(Promote()))

    _assert_refused(commands, kind)
    assert ClaimRegister not in _kinds(commands)


def test_a_half_synced_replica_names_its_connected_peer_as_the_one_to_promote() -> None:
    """No resync begins while nobody is primary, so waiting for one would not help."""
    node = _node(replace(RECORD, consistent=False))
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, PEER))

    assert "Promote node 2: it then brings" in _refusal(node.handle(0, Requested(Promote())))


@pytest.mark.parametrize("is_newer", [False, True])
def test_a_half_synced_replica_does_not_advise_to_start_a_connected_peer_that_is_half_synced_too(
    is_newer: bool,
) -> None:
    node, peer = _node(replace(RECORD, consistent=False)), replace(PEER, consistent=False)
    if is_newer:
        later = replace(PEER.history[-1], generation=Generation(9, 9))
        peer = replace(peer, generation=later.generation, history=(*PEER.history, later))
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, peer))

    refusal = _refusal(node.handle(0, Requested(Promote())))
    assert ("see the status of node 2" in refusal, "Start" in refusal, "newer" in refusal) == (True, False, is_newer)
    assert refusal.endswith("--accept inconsistent")


def test_a_half_synced_replica_is_promoted_only_by_the_word_that_names_it() -> None:
    record = replace(RECORD, consistent=False)

    _assert_refused(
        _node(record).handle(0, Requested(Promote(Accept.STALE))), REPLICA_HALF_SYNCED, accept="inconsistent"
    )
    order = Promote(has_snapshot=True)
    assert _error(_node(record).handle(0, Requested(order))).accept == "stale"
    assert _claim(_node(record).handle(0, Requested(Promote(Accept.INCONSISTENT)))).forced


def test_a_half_synced_replica_does_not_take_a_peer_that_is_not_connected_for_stopped() -> None:
    node = _node()
    node.handle(0, DiskFailed("Input/output error"))

    assert node.status().why == "its disk failed a read or a write; node 2 is not connected: start it, unless it runs"


def test_a_primary_with_a_failed_disk_never_advises_to_pass_over_the_peers_snapshot() -> None:
    """It cannot know whether the peer has one. `--accept inconsistent` would take the mixture in any case."""
    node = _primary()
    node.handle(0, DiskFailed("Input/output error"))
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(PEER, consistent=False)))

    assert "promote node 2 with --accept stale" in node.status().why


def test_without_a_third_machine_a_node_is_promoted_only_if_it_knows_what_the_peer_did() -> None:
    alone = replace(SETTINGS, by_operator=True)
    order = Requested(Promote(is_peer_off=True))
    _assert_refused(_node(settings=alone).handle(0, order), PEER_MAY_HAVE_SERVED)
    assert ClaimRegister in _kinds(_node(settings=alone).handle(0, Requested(Promote(Accept.STALE, is_peer_off=True))))
    assert ClaimRegister in _kinds(_node(replace(RECORD, peer_stale=True), alone).handle(0, order)), (
        "the peer cannot have served"
    )

    newer = replace(PEER, generation=G2, history=(_era(G1), _era(G2, TWO)))
    for peer, is_promoted in ((PEER, True), (newer, False)):
        node = _node(settings=alone)
        node.handle(0, PeerConnected(1))
        node.handle(0, PeerSaid(1, peer))
        assert (ClaimRegister in _kinds(node.handle(0, order))) is is_promoted

    node = _node(settings=alone)
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, PEER))
    node.handle(0, PeerLost(1))
    assert ClaimRegister in _kinds(node.handle(0, order)), (
        "it was there when the peer was lost: the operator's word counts"
    )


def test_a_primary_whose_peer_gave_its_replica_up_has_the_register_whatever_that_holds() -> None:
    """It may hold the generation that was given up, and this node could not go on alone later."""
    node = _primary()
    node.handle(0, PeerConnected(1))
    given_up = replace(PEER, generation=BLANK, history=(), consistent=False)
    claim = _claim(node.handle(0, PeerSaid(1, given_up)))
    assert claim.forced

    higher = Register(Generation(9, 9), TWO, 7)
    claim = _claim(node.handle(0, ClaimAnswered(claim, RegisterAnswer(False, higher))))
    assert claim.new.epoch == 10
    node.handle(0, ClaimAnswered(claim, RegisterAnswer(True, Register(claim.new, ONE, 8))))
    assert (node.phase, node.record.generation) == (MirrorPhase.PRIMARY, claim.new)


def test_a_late_denial_of_a_claim_that_a_given_up_replica_made_necessary_does_not_end_a_primary() -> None:
    """Both nodes share the register. The arbiter answers only when the resync has ended."""
    node = _primary()
    node.handle(0, PeerConnected(1))
    claim = _claim(node.handle(0, PeerSaid(1, replace(PEER, generation=BLANK, history=(), consistent=False))))
    node.handle(0, PeerSaid(1, TargetReady()))
    assert Done not in _said(node.handle(0, ResyncSent(1))), "the peer could not be promoted with this generation"
    assert "tiebreaker" in node.status().why

    claim = _claim(node.handle(0, ClaimAnswered(claim, RegisterAnswer(False, Register(Generation(9, 9), TWO, 7)))))
    commands = node.handle(0, ClaimAnswered(claim, RegisterAnswer(True, Register(claim.new, ONE, 8))))
    assert SendToPeer(1, Done(claim.new, node.record.history)) in commands
    node.handle(0, PeerSaid(1, Consistent(claim.new)))
    assert (node.phase, node.status().peer_sync) == (MirrorPhase.PRIMARY, PeerSync.SYNCED)


def test_a_primary_whose_disk_fails_hands_over_only_to_a_peer_in_sync() -> None:
    node = _synced()
    commands = node.handle(0, DiskFailed("Input/output error"))
    kinds, resigned = _kinds(commands), SendToPeer(1, Resigned(node.record.generation, True))
    assert kinds.index(StopServing) < commands.index(resigned) < kinds.index(Persist)
    assert (node.phase, node.record.consistent) == (MirrorPhase.WAITING, False)

    node = _primary()
    node.handle(0, DiskFailed("Input/output error"))
    assert node.phase is MirrorPhase.PRIMARY
    node.handle(0, PeerConnected(1))
    assert BecomeTarget not in [
        type(each.message) for each in node.handle(0, PeerSaid(1, PEER)) if isinstance(each, SendToPeer)
    ]
    assert StopServing in _kinds(node.handle(0, DiskFailed("Input/output error", is_log=True)))


@pytest.mark.parametrize(
    ("events", "begins"),
    [
        ((Requested(ResyncRequest()), DiskFailed("EIO")), False),
        ((DiskFailed("EIO"), Requested(ResyncRequest(by_person=False))), False),
        ((DiskFailed("EIO"), Requested(ResyncRequest())), True),
    ],
)
def test_only_a_person_who_orders_it_after_the_failure_resyncs_from_a_failed_disk(
    events: tuple[Requested | DiskFailed, ...], begins: bool
) -> None:
    node = _primary()
    for event in (*events, PeerConnected(1)):
        node.handle(0, event)

    assert (BecomeTarget in _said(node.handle(0, PeerSaid(1, PEER)))) == begins


@pytest.mark.parametrize("full", [False, True])
def test_a_repair_that_failed_compares_everything_but_leaves_a_full_peer_alone(full: bool) -> None:
    node = _primary()
    node.handle(0, Requested(ResyncRequest(by_person=False)))
    node.handle(0, PeerConnected(1))
    sent = [
        each.message for each in node.handle(0, PeerSaid(1, replace(PEER, full=full))) if isinstance(each, SendToPeer)
    ]

    assert [each.plan for each in sent if isinstance(each, BecomeTarget)] == [Plan.COMPARE] * (not full)


@pytest.mark.parametrize(
    ("epoch", "said"), [(0, "has lost the primary record"), (9, "says that node 2 has taken over")]
)
def test_a_primary_whose_claim_is_denied_tells_a_lost_register_from_a_takeover(epoch: int, said: str) -> None:
    node = _synced()
    claim = _claim(node.handle(0, PeerLost(1)))
    commands = node.handle(0, ClaimAnswered(claim, RegisterAnswer(False, Register(Generation(epoch, epoch), TWO, 0))))

    assert said in str(commands)


@pytest.mark.parametrize("fault", [DiskFailed("Read-only file system"), DiskHangs("it hangs", is_overdue=True)])
def test_a_primary_hands_over_only_when_its_peer_can_write(fault: DiskFailed | DiskHangs) -> None:
    node = _synced()
    node.handle(0, PeerUnwritable(True))
    assert StopServing not in _kinds(node.handle(0, fault))
    assert (node.phase, node.record.consistent) == (MirrorPhase.PRIMARY, True)

    node.handle(0, PeerUnwritable(False))
    assert SendToPeer(1, Resigned(node.record.generation, True)) in node.handle(0, fault)


def test_a_primary_whose_disk_hangs_for_long_hands_over_only_to_a_peer_in_sync() -> None:
    node = _synced()
    assert _said(node.handle(0, DiskHangs("it hangs"))) == [Hello]
    assert node.handle(0, DiskHangs("it hangs")) == []
    commands = node.handle(0, DiskHangs("it hangs", is_overdue=True))
    kinds, resigned = _kinds(commands), SendToPeer(1, Resigned(node.record.generation, True))
    assert kinds.index(StopServing) < commands.index(resigned)
    assert not {Persist, Flush, Disconnect} & set(kinds)

    alone = _primary()
    assert StopServing not in _kinds(alone.handle(0, DiskHangs("it hangs", is_overdue=True)))


def test_a_replica_is_neither_promoted_nor_overwritten_while_its_old_data_path_waits_for_the_disk() -> None:
    node = _synced()
    node.handle(0, DiskHangs("it hangs", is_overdue=True))
    _assert_refused(node.handle(0, Requested(Promote(Accept.INCONSISTENT))), PROMOTION_DISK_HANGS)
    new = Generation(9, 9)
    node.handle(0, PeerSaid(1, replace(PEER, primary=True, generation=new, history=(*node.record.history, _era(new)))))
    asked = PeerSaid(1, BecomeTarget(new, Plan.LOG, node.record.generation))  # as an older release would
    assert TargetReady not in _said(node.handle(0, asked))
    node.handle(0, DiskHangs(""))
    assert TargetReady in _said(node.handle(0, asked))


@pytest.mark.parametrize("order", [Demote(force=True), Demote(handover=True, force=True), Stop(force=True)])
@pytest.mark.parametrize("is_known", [True, False], ids=["ordered in a hang", "a hang after the order"])
def test_a_forced_order_to_resign_does_not_wait_for_a_hanging_disk(order: Demote | Stop, is_known: bool) -> None:
    node, events = _synced(), (DiskHangs("it hangs"), Requested(order))
    commands = [each for event in events[:: 1 if is_known else -1] for each in node.handle(0, event)]
    assert RequestDone(order) in commands
    assert SendToPeer(1, Resigned(node.record.generation, order == Demote(True, True))) in commands


@pytest.mark.parametrize("order", [Demote(), Demote(handover=True), Stop()])
@pytest.mark.parametrize("is_known", [True, False], ids=["ordered in a hang", "a hang after the order"])
@pytest.mark.parametrize("end", ["answers", "overdue", "forced"])
def test_a_plain_order_to_resign_waits_for_a_hanging_disk(order: Demote | Stop, is_known: bool, end: str) -> None:
    """The disk may only be busy, and the peer may lack writes until the checkpoint."""
    node, events = _synced(), (DiskHangs("it hangs"), Requested(order))
    commands = [each for event in events[:: 1 if is_known else -1] for each in node.handle(0, event)]
    assert Resigned not in _said(commands)
    if end == "answers":
        node.handle(0, DiskHangs(""))
        assert Checkpoint in _kinds(node.handle(0, ServingEnded()))
        assert RequestDone(order) in node.handle(0, CheckpointEnded(1))
    elif end == "overdue":
        assert RequestDone(order) in node.handle(0, DiskHangs("it hangs", is_overdue=True))
    else:
        commands = node.handle(0, Requested(forced := Demote(handover=True, force=True)))
        assert RequestDone(forced) in commands
        assert "--force" in _refusal(commands)


def test_a_node_whose_disk_hangs_does_not_advise_to_promote_a_stale_peer() -> None:
    for is_stale in (False, True):
        node = _node(replace(RECORD, peer_stale=is_stale))
        for event in (PeerConnected(1), PeerSaid(1, PEER), DiskHangs("it hangs")):
            node.handle(0, event)
        for text in (node.status().why, _refusal(node.handle(0, Requested(Promote())))):
            assert ("promote node 2" in text) != is_stale


def test_a_node_whose_own_replica_was_touched_says_what_each_promotion_does() -> None:
    node = _node()
    for event in (ReplicaTouched("/data"), PeerConnected(1), PeerSaid(1, PEER)):
        node.handle(0, event)
    assert "Promote this node to keep what they wrote, or node 2 to discard it" in node.status().why
    node.handle(0, PeerSaid(1, replace(PEER, touched=True)))
    assert "in both replicas without the mirror. Find out where" in node.status().why


def test_a_newer_node_warns_that_its_promotion_discards_what_programs_wrote_to_the_stale_replica() -> None:
    node = _node(replace(RECORD, generation=G2, history=(_era(G1), _era(G2))))
    for event in (PeerConnected(1), PeerSaid(1, replace(PEER, touched=True))):
        node.handle(0, event)
    assert "Promoting this node discards what programs wrote on node 2" in node.status().why


def _beside(peer: Hello, record: MirrorRecord = RECORD, *, is_touched: bool = False) -> MirrorCore:
    node = _node(record)
    if is_touched:
        node.handle(0, ReplicaTouched("/data"))
    for event in (PeerConnected(1), PeerSaid(1, peer)):
        node.handle(0, event)
    return node


NEWER = replace(RECORD, generation=G2, history=(_era(G1), _era(G2)))


def test_status_offers_to_discard_what_programs_wrote_only_if_the_peer_lacks_nothing_else() -> None:
    assert (
        _beside(PEER, NEWER, is_touched=True).status().why.endswith("Promote this node: its replica is the newer one")
    )
    stale = _beside(replace(PEER, generation=G2, history=NEWER.history), is_touched=True)
    assert "Promoting node 2 discards what programs wrote on this node" in stale.status().why


@pytest.mark.parametrize(
    ("record", "is_touched", "step"),
    [(RECORD, False, "Promote node 2 to keep"), (RECORD, True, "Find out where"), (NEWER, True, "save that replica")],
)
def test_a_person_must_accept_the_loss_of_what_programs_wrote_to_the_peers_replica(
    record: MirrorRecord, is_touched: bool, step: str
) -> None:
    node = _beside(replace(PEER, touched=True), record, is_touched=is_touched)
    assert step in _refusal(node.handle(0, Requested(Promote())))
    node.handle(0, PeerLost(1))
    _assert_refused(node.handle(0, Requested(Promote())), PEER_HAS_UNMIRRORED_WRITES, peer="node 2")
    assert ClaimRegister in _kinds(node.handle(0, Requested(Promote(Accept.STALE))))


@pytest.mark.parametrize("last", [ONE, TWO])
def test_beside_a_touched_replica_a_module_starts_by_itself_only_on_its_last_primary(last: NodeId) -> None:
    history = (_era(G1, last),)
    node = _beside(replace(PEER, touched=True, history=history), replace(RECORD, history=history))
    assert (ClaimRegister in _kinds(node.handle(0, Requested(Promote(by_person=False))))) == (last == ONE)


def test_a_secondary_that_was_unguarded_does_not_keep_the_only_consistent_copy_from_serving() -> None:
    node = _beside(replace(PEER, touched=True, consistent=False))
    assert ClaimRegister in _kinds(node.handle(0, Requested(Promote())))


def test_a_stop_answers_the_swap_that_it_replaces() -> None:
    node = _synced()
    for event in (DiskHangs("it hangs"), Requested(Demote(handover=True))):
        node.handle(0, event)
    _assert_refused(node.handle(0, Requested(Stop())), WRONG_ROLE, command="swap", role="being stopped")


def _resyncs(commands: list[MirrorCommand]) -> bool:
    return BecomeTarget in _said(commands)


def test_a_full_replica_is_overwritten_when_there_is_room_again_on_a_primary_that_was_full_itself() -> None:
    """With more room here than there, the resync would overwrite half of a consistent replica, and never end."""
    for here_too in (True, False):
        node = _synced()
        node.handle(0, DiskSpace(here_too))
        node.handle(0, PeerLost(1))
        node.handle(0, DiskSpace(True))
        node.handle(0, PeerConnected(2))
        assert not _resyncs(node.handle(0, PeerSaid(2, replace(PEER, full=True))))
        assert _resyncs(node.handle(0, DiskSpace(False))) == here_too


def test_an_accepted_loss_claims_above_everything_and_trusts_no_journal() -> None:
    node = _node()
    claim = _claim(node.handle(0, Requested(Promote(Accept.STALE))))
    forced = _claim(node.handle(0, ClaimAnswered(claim, RegisterAnswer(False, Register(Generation(7, 7), TWO, 2)))))
    assert (forced.new.epoch, forced.forced) == (8, True)

    node.handle(0, ClaimAnswered(forced, RegisterAnswer(True, Register(forced.new, ONE, 3))))
    assert (node.record.bases, node.record.history[-1].cause) == (frozenset(), Cause.FORCED)


def test_a_claim_of_an_earlier_life_is_asked_about_and_never_repeated_unasked() -> None:
    claim = Claim(G1, G2, ClaimReason.ALONE)
    node = MirrorCore(SETTINGS, replace(RECORD, claim=claim), lambda: 5)
    kinds = _kinds(node.handle(0, Recovered(True)))
    assert (ReadRegister in kinds, ClaimRegister in kinds) == (True, False)

    node.handle(0, RegisterRead(Register(G1, TWO, 1)))
    open_claim = node.record.claim
    assert open_claim == claim, "it may still be under way"
    node.handle(0, RegisterRead(Register(G2, ONE, 2)))
    assert (node.record.generation, node.record.claim) == (G1, claim), "nothing was done under it"
    assert ClaimRegister(claim, True, mark=1) in node.handle(0, Requested(Promote()))
    node.handle(0, ClaimAnswered(claim, RegisterAnswer(True, Register(G2, ONE, 2))))
    assert (node.record.generation, node.phase) == (G2, MirrorPhase.PRIMARY)


def test_a_claim_that_nothing_was_done_under_gives_way_to_the_administrators_choice() -> None:
    """History 149 of the model: the primary died between its own register and its record; the other was promoted."""
    node = MirrorCore(SETTINGS, replace(RECORD, claim=Claim(G1, G2, ClaimReason.ALONE)), lambda: 5)
    node.handle(0, Recovered(True))
    node.handle(0, RegisterRead(Register(G2, ONE, 2)))
    node.handle(0, PeerConnected(1))
    theirs = replace(PEER, generation=OTHER, history=(_era(G1), _era(OTHER, TWO)), primary=True)
    commands = node.handle(0, PeerSaid(1, theirs))
    assert (node.record.claim, node.status().split_brain) == (None, False)
    assert SendToPeer(1, TargetReady()) in commands + node.handle(0, PeerSaid(1, BecomeTarget(OTHER, Plan.LOG, G1)))


def test_a_promotion_that_waits_for_an_arbiter_that_is_gone_for_good_ends_when_another_one_is_asked() -> None:
    """1. The store is lost. 2. The primary loses its power. 3. A person names another store."""
    node = _node()
    claim = _claim(node.handle(0, Requested(Promote())))
    node.arbiter_changed(by_operator=False)
    _assert_refused(node.tick(node.next_wakeup_ns()), WRONG_ROLE, role="asking another arbiter")
    assert (node.phase, node.record.claim) == (MirrorPhase.WAITING, claim)
    again = _claim(node.handle(0, Requested(Promote(Accept.STALE))))
    forced = _claim(node.handle(0, ClaimAnswered(again, RegisterAnswer(False, Register(BLANK, TWO, 0)))))
    node.handle(0, ClaimAnswered(forced, RegisterAnswer(True, Register(forced.new, ONE, 1))))
    assert node.phase is MirrorPhase.PRIMARY


def test_who_compares_on_the_wrong_node_is_sent_to_the_primary() -> None:
    assert "Give the command to the primary" in _refusal(_node().handle(0, Requested(VerifyRequest())))
    _assert_refused(_node().handle(0, Requested(Demote(handover=True))), WRONG_ROLE, command="swap")


@pytest.mark.parametrize("order", [VerifyRequest(), Demote(handover=True)])
def test_nobody_is_told_to_wait_for_a_resync_that_does_not_run(order: VerifyRequest | Demote) -> None:
    assert "No resync runs" in _refusal(_primary().handle(0, Requested(order)))
    assert "Wait for the end of the resync" in _refusal(_all_sent(_primary()).handle(0, Requested(order)))


def test_a_late_reading_of_the_register_denies_nobody() -> None:
    """The model's aim `late_reading`: the claim was forgotten and then granted, and no node could be started."""
    node = _synced()
    claim = _claim(node.handle(0, PeerLost(1)))
    node.handle(0, RegisterRead(Register(BLANK, TWO, 0)))
    assert (node.phase, node.record.claim) == (MirrorPhase.PRIMARY, claim)


@pytest.mark.parametrize(
    ("later", "holder", "stays"), [(1, TWO, False), (0, TWO, False), (-1, TWO, True), (1, ONE, True)]
)
def test_a_lone_primary_steps_down_if_the_register_names_its_peer(later: int, holder: NodeId, stays: bool) -> None:
    node = _primary()
    commands = node.handle(0, RegisterRead(Register(Generation(node.record.generation.epoch + later, 77), holder)))
    assert (StopServing not in _kinds(commands), node.phase is MirrorPhase.PRIMARY) == (stays, stays)


def test_a_primary_leaves_no_register_behind_that_names_its_peers_replica() -> None:
    node = _synced()
    old = node.record.generation
    assert _said(node.handle(0, ChangedToOperator(old))) == [Done]
    claim = _claim(node.handle(0, PeerSaid(1, Consistent(old))))
    answer = decide_by_operator(Register(old, ONE), claim, ONE, requested=False)
    assert Done in _said(node.handle(0, ClaimAnswered(claim, answer)))
    assert node.record.generation == claim.new != old
    assert node.handle(0, ChangedToOperator(old)) == []


# ---- losing the peer ----


def test_a_primary_without_its_peer_holds_until_the_arbiter_grants() -> None:
    node = _synced()
    commands = node.handle(0, PeerLost(1))
    assert SetGate not in _kinds(commands)
    assert node.record.peer_stale

    commands = node.handle(0, ClaimAnswered(_claim(commands), RegisterAnswer(True, Register(G2, ONE, 3))))
    assert SetGate(AckGate.ALONE) in commands


def test_a_primary_that_loses_the_claim_steps_down_at_once() -> None:
    node = _synced()
    claim = _claim(node.handle(0, PeerLost(1)))
    commands = node.handle(0, ClaimAnswered(claim, RegisterAnswer(False, Register(OTHER, TWO, 3))))

    assert [each for each in commands if isinstance(each, SetGate | StopServing)] == [
        SetGate(AckGate.CLOSED),
        StopServing(when_idle=False),
    ]
    assert node.phase is MirrorPhase.WAITING


def test_operations_hang_no_longer_than_the_configured_time() -> None:
    node = _synced()
    node.handle(0, PeerLost(1))

    assert StopServing(when_idle=False) not in node.tick(SETTINGS.step_down_ns - 1)
    assert StopServing(when_idle=False) in node.tick(SETTINGS.step_down_ns)


# ---- orders that come at a bad moment ----


@pytest.mark.parametrize("order", [Stop(), Demote()])
def test_who_is_to_resign_at_the_end_of_a_resync_waits_for_the_peers_answer(order: Stop | Demote) -> None:
    node = _all_sent(_primary())
    assert "being brought up to date" in node.status().why, "the peer is there, and operations return"
    assert not {StopServing, RequestRefused} & set(_kinds(node.handle(0, Requested(order))))
    _assert_refused(node.handle(0, Requested(Demote())), WRONG_ROLE, role="resigning already")

    assert StopServing(when_idle=True) in node.handle(0, PeerSaid(1, Consistent(node.record.generation)))
    node.handle(0, ServingEnded())
    commands = node.handle(0, CheckpointEnded(1))
    assert SendToPeer(1, Resigned(node.record.generation, handover=False)) in commands
    assert RequestDone(order) in commands


def test_a_stop_waits_for_an_open_claim_or_the_peers_equal_replica_would_be_refused_as_stale() -> None:
    node = _synced()
    claim = _claim(node.handle(0, PeerLost(1)))
    node.handle(0, PeerSaid(2, Consistent(_all_sent(node, session=2).record.generation)))
    assert (node.status().peer_sync, node.record.claim) == (PeerSync.SYNCED, claim)

    assert StopServing not in _kinds(node.handle(0, Requested(Stop())))
    commands = node.handle(0, ClaimAnswered(claim, RegisterAnswer(True, Register(claim.new, ONE, 3))))
    assert (Done in _said(commands), StopServing in _kinds(commands)) == (True, False)
    assert StopServing(when_idle=True) in node.handle(0, PeerSaid(2, Consistent(claim.new)))


def test_a_stop_does_not_wait_for_ever_for_an_arbiter_that_is_gone() -> None:
    node = _synced()
    node.handle(0, PeerLost(1))
    node.handle(0, PeerSaid(2, Consistent(_all_sent(node, session=2).record.generation)))
    node.handle(0, Requested(Stop()))

    now_ns, commands = 0, list[MirrorCommand]()
    while StopServing(when_idle=True) not in commands:
        now_ns = node.next_wakeup_ns()
        assert now_ns <= 2 * SETTINGS.answer_ns
        commands = node.tick(now_ns)
    assert now_ns >= SETTINGS.answer_ns


# ---- resync ----


def test_the_switch_comes_before_done() -> None:
    node = _primary()
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, PEER))
    node.handle(0, PeerSaid(1, TargetReady()))
    commands = node.handle(0, ResyncSent(1))
    done = next(
        number
        for number, each in enumerate(commands)
        if isinstance(each, SendToPeer) and isinstance(each.message, Done)
    )

    assert commands.index(SetGate(AckGate.PEER)) < done


@pytest.mark.parametrize(
    ("theirs", "plan"),
    [
        (PEER, Plan.LOG),
        (replace(PEER, log_usable=False), Plan.COMPARE),
        (replace(PEER, generation=BLANK, history=(), consistent=False), Plan.COMPARE),
        (replace(PEER, generation=Generation(0, 3), history=(), consistent=False), Plan.COMPARE),
    ],
)
def test_the_journals_are_used_only_against_a_known_base(theirs: Hello, plan: Plan) -> None:
    node = _primary()
    node.handle(0, PeerConnected(1))
    commands = node.handle(0, PeerSaid(1, theirs))
    enter = next(
        each.message for each in commands if isinstance(each, SendToPeer) and isinstance(each.message, BecomeTarget)
    )

    assert enter.plan is plan
    assert enter.base in node.record.bases


def test_a_target_is_not_to_be_trusted_before_anything_changes_and_trusted_only_when_durable() -> None:
    node = _node()
    node.handle(0, PeerConnected(1))
    theirs = replace(PEER, generation=G2, history=(_era(G1), _era(G2, TWO)), primary=True)
    node.handle(0, PeerSaid(1, theirs))
    commands = node.handle(0, PeerSaid(1, BecomeTarget(G2, Plan.LOG, G1)))
    assert isinstance(commands[0], Persist)
    assert not commands[0].record.consistent

    commands = node.handle(0, PeerSaid(1, Done(G2, theirs.history)))
    assert [each for each in commands if isinstance(each, Flush | Persist)] == [Flush(1)]
    kinds = _kinds(node.handle(0, Flushed(1)))
    assert kinds.index(Persist) < kinds.index(ClearActivityLog) < kinds.index(SendToPeer)
    assert (node.phase, node.record.generation, node.record.consistent) == (MirrorPhase.SECONDARY, G2, True)


def test_a_flush_of_an_earlier_connection_proves_nothing() -> None:
    node = _node()
    theirs = replace(PEER, generation=G2, history=(_era(G1), _era(G2, TWO)), primary=True)
    for session in (1, 2):
        node.handle(0, PeerConnected(session))
        node.handle(0, PeerSaid(session, theirs))
        node.handle(0, PeerSaid(session, BecomeTarget(G2, Plan.LOG, G1)))
        node.handle(0, PeerSaid(session, Done(G2, theirs.history)))
    node.handle(0, Flushed(1))

    assert node.phase is MirrorPhase.TARGET


def test_a_peer_that_owes_an_answer_is_disconnected() -> None:
    node = _primary()
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, PEER))
    assert node.status().peer_sync is PeerSync.ASKED
    # One that has ignored ENTER, because it is being promoted itself, still owes READY.
    node.handle(0, PeerSaid(1, replace(PEER, claiming=True)))

    assert [type(each).__name__ for each in node.tick(SETTINGS.answer_ns)] == ["Disconnect"]


# ---- split brain ----


def test_a_split_brain_is_shown_with_both_histories_and_touches_nothing() -> None:
    node = _primary()
    node.handle(0, PeerConnected(1))
    commands = node.handle(0, PeerSaid(1, replace(PEER, generation=OTHER, history=(_era(G1), _era(OTHER, TWO)))))
    status = node.status()

    assert (status.split_brain, node.status().peer_sync) == (True, PeerSync.NONE)
    assert not any(isinstance(each, SendToPeer) and isinstance(each.message, BecomeTarget) for each in commands)
    assert (status.record.history[-1].generation, status.peer_history[-1].generation) == (node.record.generation, OTHER)
    _assert_refused(node.handle(0, Requested(ResyncRequest())), REPLICAS_DIVERGED)


def test_with_the_operators_arbiter_a_replica_that_heard_of_newer_writes_is_not_promoted_unasked() -> None:
    """Its disk was full, so the primary went on alone, and died later."""
    node = _node(settings=replace(SETTINGS, by_operator=True))
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(PEER, primary=True)))
    node.handle(0, PeerSaid(1, replace(PEER, primary=True, generation=G2, history=(_era(G1), _era(G2)))))
    assert "node 2 is primary and goes on without this replica" in node.status().why
    node.handle(0, PeerLost(1))

    _assert_refused(node.handle(0, Requested(Promote())), REPLICA_STALE)


def test_a_mirror_begins_anew_although_the_register_names_one_that_was_removed() -> None:
    node = _node(None)
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(PEER, generation=BLANK, history=(), consistent=False)))
    claim = _claim(node.handle(0, Requested(Promote(Accept.FIRST))))
    removed = RegisterAnswer(False, Register(Generation(5, 55), ONE, 9))
    _assert_refused(node.handle(0, ClaimAnswered(claim, removed)), ARBITER_REMEMBERS, accept="stale")

    claim = _claim(node.handle(0, Requested(Promote(Accept.STALE))))
    forced = _claim(node.handle(0, ClaimAnswered(claim, removed)))
    assert decide(removed.register, forced, ONE).granted
    node.handle(0, ClaimAnswered(forced, decide(removed.register, forced, ONE)))
    assert node.phase is MirrorPhase.PRIMARY
    assert node.record.history[-1].cause is Cause.FIRST


@pytest.mark.parametrize("is_whole", [True, False])
def test_a_new_disk_is_not_the_first_content_beside_a_peer_that_has_the_data(is_whole: bool) -> None:
    """Else the empty replica overwrites a peer that is half-synced, and makes a split brain with one that is whole."""
    node = _node(None)
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(PEER, consistent=is_whole)))
    for accept in Accept:
        commands = node.handle(0, Requested(Promote(accept)))
        _assert_refused(commands, PEER_HAS_DATA if is_whole else PEER_HALF_SYNCED, peer="node 2")
        assert "--give-up" in _refusal(commands)

    node.handle(0, PeerSaid(1, replace(PEER, generation=BLANK, history=(), consistent=False)))
    assert _claim(node.handle(0, Requested(Promote(Accept.FIRST)))).forced


def test_the_side_given_up_becomes_a_blank_target() -> None:
    node = _node()
    node.handle(0, Requested(GiveUp()))

    assert (node.record.generation, node.record.consistent, node.record.history) == (BLANK, False, ())
    assert "would discard the replica that serves" in _refusal(_primary().handle(0, Requested(GiveUp())))


def test_two_replicas_that_were_given_up_are_not_called_empty() -> None:
    node = _node()
    node.handle(0, Requested(GiveUp()))
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(PEER, generation=BLANK, history=(), consistent=False)))

    assert node.status().why == (
        "this replica is new or was given up, so its files do not count; nor do those of node 2: "
        "promote the node with the right files with --accept first"
    )


def test_a_replica_that_follows_the_primary_is_not_told_to_demote_before_it_is_given_up() -> None:
    node = _node()
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(PEER, primary=True)))
    node.handle(0, PeerSaid(1, BecomeTarget(G1, Plan.LOG, G1)))

    assert "follows the primary already" in _refusal(node.handle(0, Requested(GiveUp())))


def test_no_loss_is_offered_while_the_peer_that_takes_over_waits_for_the_arbiter() -> None:
    node = _synced()
    for event in (Requested(Demote(handover=True)), ServingEnded(), CheckpointEnded(1)):
        node.handle(0, event)
    node.handle(0, PeerSaid(1, replace(PEER, claiming=True)))

    commands = node.handle(0, Requested(Promote()))
    _assert_refused(commands, SUCCESSOR_AWAITS_ARBITER)
    assert not _error(commands).accept


def test_a_handover_that_lost_its_peer_says_so() -> None:
    node = _synced()
    node.handle(0, Requested(Demote(handover=True)))
    node.handle(0, PeerLost(1))

    _assert_refused(node.handle(0, Flushed(1)), SUCCESSOR_LOST)


# ---- pure decisions ----


def _handing_over() -> MirrorCore:
    node = _synced()
    node.handle(0, PeerSaid(1, Consistent(node.record.generation)))
    node.handle(0, Requested(Demote(handover=True)))
    node.handle(0, ServingEnded())
    assert SendToPeer(1, Resigned(node.record.generation, True)) in node.handle(0, CheckpointEnded(1))
    return node


def test_who_hands_over_is_not_promoted_before_the_peer_has_spoken() -> None:
    """The model's aim `second_thoughts`: with the operator's arbiter both would have served."""
    node = _handing_over()
    order = Promote()
    assert isinstance(node.handle(0, Requested(order))[0], RequestRefused)

    claiming = replace(PEER, generation=node.record.generation, history=node.record.history, claiming=True)
    node.handle(0, PeerSaid(1, claiming))
    assert isinstance(node.handle(0, Requested(order))[0], RequestRefused)
    node.handle(0, PeerSaid(1, replace(claiming, claiming=False)))
    assert ClaimRegister in _kinds(node.handle(0, Requested(order)))


def test_a_handover_that_nobody_answers_ends_the_connection_and_the_wait() -> None:
    node = _handing_over()
    due = node.next_wakeup_ns()
    assert Disconnect in _kinds(node.tick(due))
    node.handle(due, PeerLost(1))
    assert ClaimRegister in _kinds(node.handle(due, Requested(Promote())))


def test_a_comparison_of_an_earlier_connection_says_nothing() -> None:
    node = _synced()
    node.handle(0, PeerSaid(1, Consistent(node.record.generation)))
    assert Verify(1, True) in node.handle(0, Requested(VerifyRequest(repair=True)))
    assert PublishEvent not in _kinds(node.handle(0, VerifyEnded(0, 3)))
    assert PublishEvent in _kinds(node.handle(0, VerifyEnded(1, 3)))


def test_histories_tell_who_continues_whom() -> None:
    one, two, other = (_era(G1),), (_era(G1), _era(G2)), (_era(G1), _era(OTHER))

    assert relation(G2, two, G1, one) is Relation.AHEAD
    assert relation(G1, one, G2, two) is Relation.BEHIND
    assert relation(G1, one, G1, one) is Relation.EQUAL
    assert relation(G2, two, OTHER, other) is Relation.DIVERGED
    assert relation(G1, one, BLANK, ()) is Relation.AHEAD


def test_meeting_is_the_same_from_both_sides() -> None:
    ahead = replace(PEER, node=ONE, generation=G2, history=(_era(G1), _era(G2)), primary=True)

    assert (shake_hands(ahead, PEER, alone=True), shake_hands(PEER, ahead, alone=False)) == (
        HandshakeResult.SOURCE,
        HandshakeResult.TARGET,
    )
    assert (
        shake_hands(replace(PEER, primary=True), replace(ahead, primary=False), alone=False)
        is HandshakeResult.STEP_DOWN
    )
    assert (
        shake_hands(replace(PEER, primary=True), replace(ahead, primary=False), alone=True)
        is HandshakeResult.SPLIT_BRAIN
    )
    assert shake_hands(PEER, replace(ahead, mirror=bytes(16)), alone=False) is HandshakeResult.FOREIGN
    assert shake_hands(PEER, PEER, alone=False) is HandshakeResult.FOREIGN
    claiming = replace(PEER, claiming=True)
    assert shake_hands(replace(PEER, node=ONE, primary=True), claiming, alone=False) is HandshakeResult.WAIT


def test_of_two_claims_from_one_generation_one_is_granted_and_repeated_as_often_as_asked() -> None:
    mine, theirs = Claim(G1, G2, ClaimReason.START), Claim(G1, OTHER, ClaimReason.ALONE)
    answer = decide(Register(G1, ONE, 1), mine, ONE)

    assert answer == RegisterAnswer(True, Register(G2, ONE, 2))
    assert decide(answer.register, mine, ONE) == answer
    assert decide(answer.register, theirs, TWO) == RegisterAnswer(False, answer.register)
    assert decide(Register(Generation(9, 9), TWO, 1), replace(mine, forced=True), ONE).granted is False


def test_the_operators_register_moves_for_a_lost_peer_and_for_orders_only() -> None:
    register = Register(G1, ONE, 1)

    assert decide_by_operator(register, Claim(G1, G2, ClaimReason.ALONE), ONE, requested=False).granted
    assert not decide_by_operator(register, Claim(G1, G2, ClaimReason.START), ONE, requested=False).granted
    assert decide_by_operator(register, Claim(G1, G2, ClaimReason.START), ONE, requested=True).granted
    assert own_register_after(register, G2, TWO).generation == G2
    assert own_register_after(Register(G2, ONE, 2), G1, TWO).generation == G2


def test_the_operators_register_forgets_a_promotion_that_a_crash_cut_off() -> None:
    """Else the node is refused as stale at the next failover, although it was in sync."""
    never_begun = Generation(G2.epoch, G2.tag + 1)
    register = own_register_after(Register(never_begun, TWO, 2), G2, TWO)

    assert register == Register(G2, TWO, 3)
    assert own_register_after(register, G2, TWO) == register


def test_a_primary_tells_of_a_slow_peer_and_keeps_it() -> None:
    node = _synced()

    (told,) = node.handle(0, PeerSlow("the peer's disk is slow"))

    assert isinstance(told, PublishEvent)
    assert (str(told.kind), told.text) == ("mirror.peer-slow", "the peer's disk is slow")
    assert node.status().peer_sync is PeerSync.SYNCED


def test_the_newer_replica_is_the_one_that_is_up_to_date_in_the_later_generation() -> None:
    assert [newer(G2, G1), newer(G1, G2), newer(G1, G1)] == ["this", "peer", "neither"]
    assert [newer(G1, None), newer(None, G1), newer(None, None)] == ["this", "peer", "neither"]


def test_the_log_forgets_when_both_records_have_a_tally_that_is_two_higher() -> None:
    node = _all_sent(_primary())
    node.handle(0, PeerSaid(1, replace(PEER, tally=0)))

    for event, tally in ((DisksSynced(1, 7), 1), (PeerSaid(1, replace(PEER, tally=1)), 2)):
        assert node.handle(0, event) == [Persist(node.record), SendToPeer(1, ANY)]
        assert node.record.tally == tally
    assert node.handle(0, PeerSaid(1, replace(PEER, tally=2))) == [MayForget(1, 7)]


# ---- a restored node ----

AHEAD = replace(PEER, tally=2)
GIVEN_UP = replace(AHEAD, generation=BLANK, history=(), consistent=False)


@pytest.mark.parametrize("consistent", [True, False])
def test_a_restored_node_is_refused_until_the_newer_replica_is_given_up(consistent: bool) -> None:
    node = _node()
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(AHEAD, consistent=consistent)))

    for text in (_refusal(node.handle(0, Requested(Promote()))), node.status().why):
        assert text.index("restored") < text.index("--give-up") < text.index("--accept stale")
        assert ("Promote node 2 instead" in text, "half-synced" in text) == (consistent, not consistent)

    node.handle(0, PeerSaid(1, GIVEN_UP))
    assert node.status().why == "nobody is primary; promote this node"
    claim = _claim(node.handle(0, Requested(Promote(Accept.STALE))))
    assert BecomeTarget in _said(
        node.handle(0, ClaimAnswered(claim, RegisterAnswer(True, Register(claim.new, ONE, 2))))
    )


@pytest.mark.parametrize("accept", [Accept.NOTHING, Accept.STALE])
def test_a_promotion_is_checked_again_when_the_peer_shows_the_restore(accept: Accept) -> None:
    node = _node()
    claim = _claim(node.handle(0, Requested(Promote(accept))))
    node.handle(0, PeerConnected(1))
    commands = node.handle(0, PeerSaid(1, AHEAD))
    commands += node.handle(0, ClaimAnswered(claim, RegisterAnswer(True, Register(claim.new, ONE, 2))))

    assert (StartServing in _kinds(commands)) == node.status().split_brain == (accept is Accept.STALE)
    if accept is Accept.NOTHING:
        _assert_refused(commands, REPLICA_RESTORED)
        promoted = Generation(3, 33)
        node.handle(
            0, PeerSaid(1, replace(AHEAD, generation=promoted, history=(_era(G1), _era(promoted)), primary=True))
        )
        assert TargetReady in _said(node.handle(0, PeerSaid(1, BecomeTarget(promoted, Plan.COMPARE, Generation(0, 5)))))


def test_a_new_data_path_may_not_forget_by_the_number_of_the_old_one() -> None:
    node = _synced()
    node.handle(0, PeerSaid(1, replace(PEER, tally=0)))
    node.handle(0, DisksSynced(1, 7))
    for event in (Requested(Demote()), ServingEnded(), CheckpointEnded(1)):
        node.handle(0, event)
    claim = _claim(node.handle(0, Requested(Promote())))
    commands = node.handle(0, ClaimAnswered(claim, RegisterAnswer(True, Register(claim.new, ONE, 3))))
    for tally in (1, 2):
        commands += node.handle(0, PeerSaid(1, replace(PEER, tally=tally)))

    assert StartServing in _kinds(commands)
    assert MayForget not in _kinds(commands)


def test_a_target_that_is_unguarded_during_its_last_flush_stays_half_synced() -> None:
    node = _node()
    node.handle(0, PeerConnected(1))
    for message in (replace(PEER, primary=True), BecomeTarget(G1, Plan.LOG, G1), Done(G1, PEER.history)):
        node.handle(0, PeerSaid(1, message))
    node.handle(0, ReplicaTouched("/srv/db"))

    assert ClearActivityLog not in _kinds(node.handle(0, Flushed(1)))
    assert not node.record.consistent


def test_an_unguarded_replica_is_not_just_blamed_on_a_resync() -> None:
    node = _node()
    node.handle(0, PeerConnected(1))
    for message in (replace(PEER, primary=True), BecomeTarget(G1, Plan.LOG, G1), Done(G1, PEER.history)):
        node.handle(0, PeerSaid(1, message))
    node.handle(0, Flushed(1))  # This clears the activity log, maybe after the agent has marked everything there.
    assert MarkEverything() in node.handle(0, ReplicaTouched("/srv/db"))
    node.handle(0, PeerLost(1))

    for each in (node, _node(node.record)):  # the second: after a restart
        assert "unguarded" in each.status().why
        assert "unguarded" in _refusal(each.handle(0, Requested(Promote())))


@pytest.mark.parametrize("newer", [AHEAD, replace(PEER, generation=G2, history=(_era(G1), _era(G2)))])
def test_a_node_that_has_seen_a_newer_replica_still_refuses_when_that_has_gone(newer: Hello) -> None:
    node = _node(settings=replace(SETTINGS, by_operator=True))
    for event in (PeerConnected(1), PeerSaid(1, PEER), PeerSaid(1, newer)):
        node.handle(0, event)
    assert "promote node 2" in node.status().why.lower()

    node.handle(0, PeerLost(1))
    assert "this replica is stale" in node.status().why
    assert "Start node 2" in _refusal(node.handle(0, Requested(Promote())))
    assert _claim(node.handle(0, Requested(Promote(Accept.STALE, is_peer_off=True))))


@pytest.mark.parametrize(("generations", "newer"), [((G1, G2), None), ((G1,), "this")])
def test_a_stale_replica_is_not_said_to_have_all_data_beside_a_newer_half_synced_one(
    generations: tuple[Generation, ...], newer: str | None
) -> None:
    node, history = _node(), tuple(map(_era, generations))
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(PEER, consistent=False, generation=generations[-1], history=history)))

    assert node.status().newer == newer


def test_a_denied_blank_node_says_to_connect_its_peer() -> None:
    blank = _node(MirrorRecord(RECORD.mirror, RECORD.node))

    assert "its port must be open" in refusals.denied(blank._state, Register(G2, TWO)).next_step


def test_a_denied_node_says_to_look_at_the_files_of_its_blank_peer() -> None:
    step = refusals.denied(_beside(GIVEN_UP, RECORD)._state, Register(G2, TWO)).next_step

    assert step.index("First look at the files") < step.index("--accept stale") < step.index("--give-up")


def test_status_says_to_look_at_the_files_of_a_blank_peer_that_was_primary_last() -> None:
    why = _beside(GIVEN_UP, replace(RECORD, history=(_era(G1, TWO),))).status().why

    assert why.index("First look at its files") < why.index("this node with --accept stale") < why.index("--give-up")


@pytest.mark.parametrize(
    ("last", "tally", "order", "is_granted"),
    [
        (TWO, 0, Promote(), False),
        (TWO, 0, Promote(Accept.STALE), True),
        (TWO, 0, Promote(by_person=False), True),
        (TWO, 1, Promote(), False),  # A person has given that replica up, perhaps by mistake.
        (ONE, 0, Promote(), True),
    ],
)
def test_a_person_must_accept_the_loss_of_the_files_of_a_last_primary_that_was_set_up_anew(
    last: NodeId, tally: int, order: Promote, is_granted: bool
) -> None:
    node = _beside(replace(GIVEN_UP, tally=tally), replace(RECORD, history=(_era(G1, last),)))
    assert (ClaimRegister in _kinds(node.handle(0, Requested(order)))) == is_granted


@pytest.mark.parametrize("is_lost", [False, True])
def test_under_an_operator_a_blank_peer_may_have_served_after_this_node(is_lost: bool) -> None:
    record = replace(RECORD, history=(_era(G1, ONE),), peer_stale=True)
    node = _node(record, settings=replace(SETTINGS, by_operator=True))
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, GIVEN_UP))
    assert "First look at its files" in node.status().why
    if is_lost:
        node.handle(0, PeerLost(1))
    assert_kind(_error(node.handle(0, Requested(Promote()))), PEER_MAY_HAVE_SERVED)


def test_a_node_does_not_call_a_connected_peer_unheard_that_was_set_up_anew() -> None:
    node = _node(settings=replace(SETTINGS, by_operator=True))
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, GIVEN_UP))
    text = _refusal(node.handle(0, Requested(Promote())))
    # Its disk may be empty. Whoever gives this replica up then has no data left.
    steps = (
        "set up from scratch",
        "First look at the files of node 2",
        "lack your latest data",
        "--accept stale",
        "newly installed database",
        "--give-up",
        "deletes",
    )
    assert "To keep this node's files and overwrite those of node 2, promote this node: --accept stale" in text
    assert sorted(steps, key=text.index) == list(steps)


@pytest.mark.parametrize("is_consistent", [True, False])
def test_a_primary_with_a_failed_disk_names_the_way_without_loss_first(is_consistent: bool) -> None:
    node = _primary()
    node.handle(0, DiskFailed("Input/output error"))
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(PEER, consistent=is_consistent)))

    why, steps = node.status().why, ("the same file from node 2", "mirror resync", "`switchover`", "--accept stale")
    assert sorted(steps, key=why.index) == list(steps)
    assert ("half-synced" in why, "left as it is" in why) == (not is_consistent, False)


def test_a_node_does_not_say_who_is_primary_before_its_peers_hello() -> None:
    node = _node()
    node.handle(0, PeerConnected(1))
    assert node.status().why == "node 2 is connected, but has not said yet whether it is primary"


def test_a_half_synced_replica_says_that_a_peer_that_gave_up_may_have_whole_files() -> None:
    node = _beside(replace(PEER, generation=BLANK, consistent=False, history=()), replace(RECORD, consistent=False))
    assert "may still have whole files" in node.status().why
    assert "may still have whole files" in _refusal(node.handle(0, Requested(Promote())))


@pytest.mark.parametrize("accept", [Accept.NOTHING, Accept.FIRST, Accept.STALE])
def test_a_replica_that_was_given_up_half_synced_is_promoted_only_as_inconsistent(accept: Accept) -> None:
    node = _node(replace(RECORD, consistent=False))
    for _ in range(2):
        node.handle(0, Requested(GiveUp()))
    read = decode_slots(encode_slot(node.record, 0))
    assert read is not None
    node = _node(read[0])
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(PEER, generation=BLANK, history=(), consistent=False)))

    assert node.status().why.endswith("--accept inconsistent")
    assert _error(node.handle(0, Requested(Promote(accept)))).accept == "inconsistent"
    assert _claim(node.handle(0, Requested(Promote(Accept.INCONSISTENT)))).forced


def test_a_replica_that_has_become_whole_again_is_not_mixed_when_it_is_given_up() -> None:
    node = _node(replace(RECORD, gave_up_mixed=True))
    node.handle(0, Requested(GiveUp()))

    assert not node.record.is_mixed


def test_a_blank_replica_whose_peer_is_lost_for_good_is_promoted_by_what_the_refusals_say() -> None:
    node = _node(None)
    assert _error(node.handle(0, Requested(Promote(Accept.STALE)))).accept == "first"
    claim = _claim(node.handle(0, Requested(Promote(Accept.FIRST))))
    denial = RegisterAnswer(False, Register(G2, TWO))
    assert _error(node.handle(0, ClaimAnswered(claim, denial))).accept == "stale"

    assert _claim(node.handle(0, Requested(Promote(Accept.STALE)))).forced


def test_a_hello_of_the_newer_peer_does_not_end_a_promotion_that_accepts_the_loss() -> None:
    node = _node()
    claim = _claim(node.handle(0, Requested(Promote(Accept.STALE))))
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(PEER, generation=G2, history=(_era(G1), _era(G2, TWO)))))

    assert _claim(node.handle(0, ClaimAnswered(claim, RegisterAnswer(False, Register(G2, TWO))))).forced


def test_a_new_arbiter_does_not_hide_that_the_peer_has_the_newer_replica() -> None:
    node = _node()
    node.handle(0, PeerConnected(1))
    node.handle(0, PeerSaid(1, replace(PEER, generation=G2, history=(_era(G1), _era(G2, TWO)))))
    claim = _claim(node.handle(0, Requested(Promote())))

    _assert_refused(node.handle(0, ClaimAnswered(claim, RegisterAnswer(False, Register()))), REPLICA_STALE)


def test_a_blank_and_a_half_synced_replica_both_say_first_how_to_keep_the_whole_files() -> None:
    mixed = _beside(GIVEN_UP, replace(RECORD, consistent=False))
    blank = _beside(replace(GIVEN_UP, generation=G1), MirrorRecord(RECORD.mirror, RECORD.node))
    for node, step in ((mixed, "on this node, and promote node 2"), (blank, "on node 2, and promote this node")):
        for text in (node.status().why, _refusal(node.handle(0, Requested(Promote())))):
            assert text.index(f"--give-up` {step}") < text.index("If they are missing or damaged")


@pytest.mark.parametrize("peer", [GIVEN_UP, replace(PEER, consistent=False)])
def test_status_never_advises_the_mixture_if_there_is_a_snapshot(peer: Hello) -> None:
    node = _beside(peer, replace(RECORD, consistent=False))
    assert node.status().why.endswith("--accept inconsistent")
    assert node.status(has_snapshot=True).why.endswith("--accept stale")
    node.handle(0, Requested(GiveUp()))
    assert "--accept inconsistent" not in node.status(has_snapshot=True).why


@pytest.mark.parametrize(("first", "is_split"), [(G1, False), (G2, True)])
def test_a_first_content_does_not_overwrite_a_half_synced_replica_of_another(first: Generation, is_split: bool) -> None:
    begun = replace(PEER, primary=True, generation=first, history=(replace(_era(first, TWO), cause=Cause.FIRST),))
    assert _beside(begun, replace(RECORD, consistent=False, history=(_era(G1, ONE),))).status().split_brain == is_split


@pytest.mark.parametrize(
    ("mine", "tally", "is_split"), [(Generation(0, 7), 0, True), (Generation(0, 7), 4, False), (BLANK, 0, False)]
)
def test_a_new_disk_does_not_finish_the_comparison_of_the_lost_one(
    mine: Generation, tally: int, is_split: bool
) -> None:
    first = replace(_era(G1, TWO), cause=Cause.FIRST)
    begun = replace(PEER, primary=True, generation=G1, history=(first,), tally=tally)
    compared = replace(RECORD, consistent=False, generation=mine, history=(), tally=4)
    assert _beside(begun, compared).status().split_brain == is_split
