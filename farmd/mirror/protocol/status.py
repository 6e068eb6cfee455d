# SPDX-License-Identifier: Apache-2.0
"""The status of a node's core. `farmd.mirror.node.status` adds counters, such as lag and progress."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from farmd.mirror.protocol.acks import AckGate
from farmd.mirror.protocol.handshake import compare
from farmd.mirror.protocol.messages import Hello
from farmd.mirror.protocol.record import MirrorRecord
from farmd.mirror.protocol.refusals import (
    ONLY_IF_LATEST,
    accept_for_blank_replicas,
    beside_half_synced,
    denied,
    disk_remedy,
    give_up_command,
    given_up_mixed,
    half_synced,
    promote_peer,
    restored,
    touched_advice,
)
from farmd.mirror.protocol.requests import Promote
from farmd.mirror.protocol.source import is_resync_halted, why_no_resync
from farmd.mirror.protocol.state import MirrorPhase, MirrorState, PeerSync
from farmd.model.mirror.agent_status import PromotionAdvice
from farmd.model.mirror.arbiter import Register
from farmd.model.mirror.generation import BLANK, History, Relation, newer


@dataclass(frozen=True, slots=True)
class MirrorStatus:
    """The state of one node at one moment."""

    phase: MirrorPhase
    gate: AckGate
    peer_sync: PeerSync
    record: MirrorRecord
    split_brain: bool
    connected: bool
    full: bool
    """The replica's disk has no room left."""
    resync_halted: bool
    """See `source.is_resync_halted`."""
    peer_history: History
    newer: str | None
    """Which replica has data that the other lacks: `this`, `peer` or `neither`.

    None: not known, or each replica may have writes that the other lacks.
    """
    may_promote_either: bool
    """Nobody is primary, both replicas are equal, and the core knows no reason to prefer one of the nodes."""
    is_touched: bool
    """See `MirrorState.is_touched`."""
    why: str
    """For people: the replicas are in sync, or why they are not and what to do."""
    promotion_advice: PromotionAdvice


class Why(NamedTuple):
    """A sentence that explains a node's state, and whether it advises a promotion."""

    text: str
    advice: PromotionAdvice = PromotionAdvice.NONE

    def after(self, words: str) -> Why:
        """Return a copy of this explanation with `words` put in front of its text."""
        return Why(words + self.text, self.advice)


def _conditional(text: str) -> Why:
    """Return an explanation with `text` that advises a promotion only after a further step."""
    return Why(text, PromotionAdvice.CONDITIONAL)


def _plain(text: str) -> Why:
    """Return an explanation with `text` that says that only a promotion is missing."""
    return Why(text, PromotionAdvice.PLAIN)


def status_of(state: MirrorState, *, has_snapshot: bool = False) -> MirrorStatus:
    """Return the node's status, derived from `state`. `has_snapshot`: a half-synced replica could be restored."""
    why = _explain_state(state, Promote(has_snapshot=has_snapshot))
    return MirrorStatus(
        phase=state.phase,
        gate=state.gate,
        peer_sync=state.peer_sync,
        record=state.record,
        split_brain=state.split_brain,
        connected=state.session is not None,
        full=state.is_full,
        resync_halted=is_resync_halted(state),
        peer_history=state.peer_hello.history if state.peer_hello else (),
        newer=_newer(state),
        may_promote_either=_may_promote_either(state),
        is_touched=state.is_touched,
        why=why.text,
        promotion_advice=why.advice,
    )


def _newer(state: MirrorState) -> str | None:
    """Return which replica has data that the other lacks: "this", "peer" or "neither"; None if that is unknown."""
    own_hello, peer_hello = state.hello(), state.peer_hello
    if peer_hello is None or state.split_brain or not (own_hello.consistent or peer_hello.consistent):
        return None
    # A half-synced replica may have writes that the other lacks: its disk may have failed while it was primary alone.
    if (state.has_stale_peer and not own_hello.consistent) or (state.newer_peer and not peer_hello.consistent):
        return None
    # A node that was restored to an earlier moment may have the peer's generation. Only the tallies show the restore.
    if (
        own_hello.consistent
        and peer_hello.consistent
        and (own_hello.is_restored(peer_hello) or peer_hello.is_restored(own_hello))
    ):
        return "peer" if own_hello.is_restored(peer_hello) else "this"
    return newer(
        own_hello.generation if own_hello.consistent else None, peer_hello.generation if peer_hello.consistent else None
    )


def _may_promote_either(state: MirrorState) -> bool:
    """Return whether nobody is primary, and both replicas are equal and fit, so that either node may be promoted."""
    mine, theirs = state.hello(), state.peer_hello
    if state.phase is not MirrorPhase.WAITING or theirs is None or state.split_brain or state.is_restored:
        return False
    return compare(mine, theirs) is Relation.EQUAL and all(
        node.consistent and not (node.primary or node.claiming or node.hangs or node.touched) for node in (mine, theirs)
    )


def _explain_state(state: MirrorState, promotion: Promote) -> Why:
    """Return a sentence that explains the node's state, with advice on whether to promote the node.

    `promotion` is a hypothetical request: the advice matches what its refusal would say.
    """
    peer, has_module = state.peer_name, state.settings.has_module
    if state.split_brain:
        step = f"choose which to give up, demote it if it is primary, and run {give_up_command(state)} there"
        step = "`farmctl status` names the steps for its module" if has_module else step
        return Why(f"split brain: each replica may have writes that the other lacks; {step}")
    if state.phase is MirrorPhase.PRIMARY:
        return Why(_why_primary(state))
    if state.phase is MirrorPhase.RESIGNING:
        return Why("this node is about to stop being primary: it waits for programs to leave, and syncs the disks")
    if state.phase is MirrorPhase.CLAIMING:
        return Why("this node waits for the tiebreaker, and becomes primary as soon as the tiebreaker agrees")
    if state.phase is MirrorPhase.SECONDARY:
        return Why("in sync: this replica may be promoted")
    if state.phase is MirrorPhase.TARGET:
        remedy = "; this disk is full: make room here" if state.is_full else ""
        return Why(f"{peer} is bringing this replica up to date{remedy}")
    if state.record.half_synced:
        return _why_half_synced(state, promotion)
    if not state.record.consistent:
        advice = _advice_for_blank_replica(state, promotion)
        return advice.after("this replica is new or was given up, so its files do not count; ")
    also = f". Also, {touched_advice(state)[0]}" if state.is_touched or state.touched_peer else ""
    if state.session is None and (state.newer_peer or state.is_restored):
        return Why(
            f"this replica is stale; {peer} has a newer one, and is not connected: start it, unless it runs{also}"
        )
    if state.session is None:
        alone = f"{peer} is not connected; this replica is consistent, but may be old"
        step = f"Start {peer}, unless it runs. Only if it is down and stays down, promote this node"
        # A module's own problem has the next step, because only the module knows whether the peer serves.
        return Why(alone + also) if has_module else _conditional(f"{alone}. {step}{also}")
    if state.peer_hello is not None and state.peer_hello.primary:
        return Why(f"{peer} is primary and goes on without this replica; its status says why")
    if state.is_restored:
        refusal = restored(state)
        return _conditional(f"{refusal.cause}. {refusal.next_step}")
    if state.peer_hello is None:
        return Why(f"{peer} is connected, but has not said yet whether it is primary")
    if state.successor_awaits_arbiter:
        return Why(
            f"nobody is primary; {peer} was told to take over, and becomes primary as soon as the tiebreaker agrees. "
            f"If that takes long, see the status of {peer}"
        )
    return _whom_to_promote(state, state.peer_hello).after("nobody is primary; ")


def _why_half_synced(state: MirrorState, promotion: Promote) -> Why:
    """Return why this replica is half-synced, and what to do given the peer's state.

    `promotion` is a hypothetical request, which says whether the replica has a snapshot.
    """
    why, peer, theirs = state.why_half_synced, state.peer_name, state.peer_hello
    if theirs is None and state.is_full:  # Each resync that finds no room ends the connection for a moment.
        return Why(f"{why}; this disk is full: make room here. If {peer} does not connect again by itself, start it")
    if theirs is None:
        return Why(f"{why}; {peer} is not connected: start it, unless it runs")
    if theirs.primary:
        return Why(f"{why}; see the status of {peer}, which is primary")
    if theirs.generation == BLANK:
        return _conditional(f"{why}. {half_synced(state, promotion).next_step}")
    if not theirs.consistent and state.newer_peer:
        return Why(f"{why}; see the status of {peer}, whose replica is newer, but half-synced, too")
    if not (theirs.consistent or promotion.has_snapshot):
        has = "has no consistent replica either (its status says whether it has a consistent snapshot)"
        return _conditional(
            f"{why}; {peer} {has}. To go on with the files here, which may be a mixture "
            "of old and new, promote this node with --accept inconsistent"
        )
    if state.has_stale_peer or not theirs.consistent:
        return _conditional(f"{why}. {half_synced(state, promotion).next_step}")
    return _conditional(f"{why}; {promote_peer(state)}")


def _advice_for_blank_replica(state: MirrorState, promotion: Promote) -> Why:
    """Return the advice for a node whose replica is new or was given up, given the peer's state.

    `promotion` is a hypothetical request, which says whether the replica has a snapshot.
    """
    peer, theirs = state.peer_name, state.peer_hello
    promote = "promote the node with the right files with --accept"
    if theirs is None:
        return _conditional(
            f"{peer} is not connected: start it, unless it runs. If its files do not count either, {promote} first"
        )
    if theirs.generation == BLANK and state.record.is_mixed:
        mixed = given_up_mixed(state, promotion)
        return _conditional(f"nor do those of {peer}. Also, {mixed.cause}. {mixed.next_step}")
    if theirs.generation == BLANK:
        return _conditional(f"nor do those of {peer}: {promote} {accept_for_blank_replicas(state)}")
    if not (theirs.consistent or theirs.primary):
        mixed = beside_half_synced(state)
        return _conditional(f"{mixed.cause}. {mixed.next_step}")
    return Why(f"see the status of {peer}, which {'is primary' if theirs.primary else 'has a replica'}")


def _whom_to_promote(state: MirrorState, theirs: Hello) -> Why:
    """Advise which node to promote while both are connected and neither is primary. `theirs` is the peer's `Hello`."""
    peer = state.peer_name
    if _may_promote_either(state):
        return _plain("promote either node")
    if (later := state.newer_peer) is not None and not later.consistent:
        return _conditional(f"this replica is stale. {denied(state, Register(later.generation, later.node)).next_step}")
    is_usable = theirs.consistent and not (theirs.hangs or state.disk_hangs)
    if is_usable and (state.is_touched or state.touched_peer):
        return _conditional(". ".join(touched_advice(state)))
    if later is not None:
        return _conditional(f"this replica is stale: {promote_peer(state)}")
    if state.disk_hangs:
        text = f"this node's disk hangs; {disk_remedy(state)}"
        return Why(text) if state.record.peer_stale else _conditional(text)
    if theirs.hangs:
        return _conditional(f"the disk of {peer} hangs: repair it, or promote this node")
    if state.blank_peer_may_be_newer:
        return _conditional(
            f"{peer} {'may have been' if state.served_last else 'was'} primary last, "
            "and its replica is new or was given up. First look at its files: `status` there "
            "names their path. To overwrite them, promote this node with --accept stale. "
            f"{ONLY_IF_LATEST}, run {give_up_command(state)} here, and promote {peer} with --accept "
            f"{accept_for_blank_replicas(state)}: that deletes this node's files"
        )
    is_equal = theirs.consistent and compare(state.hello(), theirs) is Relation.EQUAL
    # An open claim may have been granted. Then the arbiter denies the claim of the other node.
    if is_equal and theirs.claiming and state.record.claim is None:
        return _plain(promote_peer(state))
    return _plain("promote this node")


def _why_primary(state: MirrorState) -> str:
    peer = state.peer_name
    if state.peer_sync is PeerSync.SYNCED:
        return f"in sync with {peer}"
    if state.io_suspended:
        lost = "is lost" if state.session is None else "is not in sync"
        return f"{peer} {lost} and the tiebreaker has not answered; operations wait"
    if state.peer_sync is PeerSync.NONE and (cause := why_no_resync(state)):
        return cause
    if state.peer_sync is PeerSync.NONE:
        return f"serving alone; {peer} is not connected, or its resync has not begun"
    if state.peer_sync is PeerSync.SENT:
        return f"{peer} has everything, and the tiebreaker has not answered"
    return f"{peer} is being brought up to date"
