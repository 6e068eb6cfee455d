# SPDX-License-Identifier: Apache-2.0
"""Builds the refusal that fits a mirror's state, with its next step. `catalogue.roles` has the kinds.

The value `accept` appends `: --accept WORD` to the next step. The administrator must use that option on the node
that refuses. So such a step must end with a command for this node, not for the peer.
"""

from __future__ import annotations

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.roles import (
    ARBITER_IS_BEHIND,
    ARBITER_IS_NEW,
    ARBITER_REMEMBERS,
    BLANK_PEER_MAY_HAVE_SERVED,
    BOTH_REPLICAS_NEW,
    GIVEN_UP_HALF_SYNCED,
    MIRROR_HAS_CONTENT,
    MODULE_REPLICAS_DIVERGED,
    PEER_HALF_SYNCED,
    PEER_HAS_DATA,
    PEER_HAS_UNMIRRORED_WRITES,
    PEER_IS_PRIMARY,
    PEER_MAY_BE_PRIMARY,
    PEER_MAY_HAVE_SERVED,
    PEER_STAYS_PRIMARY,
    PROMOTION_DISK_HANGS,
    REPLICA_DIFFERS,
    REPLICA_HALF_SYNCED,
    REPLICA_IS_NEW,
    REPLICA_OLDER_THAN_REGISTER,
    REPLICA_RESTORED,
    REPLICA_STALE,
    REPLICA_UNCONFIRMED,
    REPLICAS_DIVERGED,
    SUCCESSOR_AWAITS_ARBITER,
    SUCCESSOR_LOST,
    SUCCESSOR_SILENT,
    WRONG_ROLE,
)
from farmd.mirror.protocol.requests import Accept, Promote
from farmd.mirror.protocol.state import MirrorPhase, MirrorState, PeerSync
from farmd.model.mirror.arbiter import SECOND_PRIMARY, Register
from farmd.model.mirror.generation import BLANK, History

ONLY_IF_LATEST = "Only if they hold your latest data (a newly installed database has new dates, but no data)"


def give_up_command(state: MirrorState) -> str:
    """Return the quoted `farmctl` command that gives this mirror's replica up, for use in advice."""
    return f"`farmctl mirror resync {state.settings.name} --give-up`"


def promote_peer(state: MirrorState) -> str:
    """Return the phrase that advises promoting the other node; for a module it points to `farmctl status` there."""
    peer = state.peer_name
    return f"do what `farmctl status` says on {peer}" if state.settings.has_module else f"promote {peer}"


def _promote_peer(state: MirrorState) -> str:
    return promote_peer(state).capitalize()


def _and_promote_it(state: MirrorState) -> str:
    """Return the phrase that follows "Start node N": to promote it, or for a module, that it takes over."""
    return (
        ": it takes over, or `farmctl status` there says why not" if state.settings.has_module else ", and promote it"
    )


def denied(state: MirrorState, register: Register) -> FarmError:
    """Return the refusal of a promotion because `register` names another generation, or a higher mark."""
    if state.is_behind(register):
        step = f"Start {state.peer_name} unless it runs{_and_promote_it(state)}"
        return REPLICA_OLDER_THAN_REGISTER.error(
            peer=state.peer_name, remedy=step, has_module=state.settings.has_module, accept=Accept.STALE.word
        )
    if register.generation == BLANK and (newer_hello := state.newer_peer) is not None:  # A new arbiter knows less.
        register = Register(newer_hello.generation, newer_hello.node)
    own, registered = state.record.generation, register.generation
    if registered == BLANK:
        return ARBITER_IS_NEW.error(peer=state.peer_name, accept=Accept.STALE.word)
    if own.epoch > registered.epoch:
        return ARBITER_IS_BEHIND.error(generation=str(own), registered=str(registered), accept=Accept.STALE.word)
    peer, theirs = state.peer_name, state.peer_hello
    if theirs is not None and theirs.generation == own == BLANK:
        return ARBITER_REMEMBERS.error(registered=str(registered), peer=peer, accept=Accept.STALE.word)
    if (newer := state.newer_peer) is not None and not newer.consistent:
        step = (
            f"The replica of {peer} is newer, but half-synced. To keep it, promote {peer} with --accept inconsistent; "
            "to overwrite it, promote this node"
        )
    elif theirs is not None and theirs.generation == BLANK:
        step = (
            f"{peer} was set up from scratch or gave up its replica, but may still have the files. {_look_first(state)}"
        )
    elif theirs is not None:
        step = f"{_promote_peer(state)} instead. Only if you give its replica up, promote this node"
    elif own == BLANK:
        step = (
            f"Let {peer} connect, and try again: it must run, and its port must be open. "
            "If neither replica counts then, "
            "the tiebreaker only remembers a removed mirror. "
            f"To overwrite the files of {peer} unseen, promote this node"
        )
    else:
        step = f"Start {peer} instead{_and_promote_it(state)}. Only if it is lost for good, promote this node"
    return REPLICA_STALE.error(
        generation=str(own), registered=str(registered), holder=register.holder, remedy=step, accept=Accept.STALE.word
    )


def restored(state: MirrorState) -> FarmError:
    """Return the refusal of a promotion because this node was restored to an earlier moment, as from a VM snapshot."""
    peer, peer_hello = state.peer_name, state.peer_hello
    step = f"{_promote_peer(state)} instead"
    give_up = give_up_command(state)
    back = f"Only if you want to go back to that moment, first run {give_up} on {peer}, then promote this node"
    if peer_hello is None:
        step, back = f"Start {peer}{_and_promote_it(state)}", "Only if it is lost for good, promote this node"
    if peer_hello is not None and not peer_hello.consistent:
        step = (
            f"The replica of {peer} is newer, but half-synced. To keep it, stop this node, "
            "so that no resync overwrites "
            f"that replica; then run `node promote` on {peer}, and repeat it with the --accept that its refusal names"
        )
    return REPLICA_RESTORED.error(peer=peer, remedy=step, back=back, accept=Accept.STALE.word)


def unconfirmed(state: MirrorState) -> FarmError:
    """Return the refusal of farmd's own promotion because only the absent peer could rule out a restore."""
    return REPLICA_UNCONFIRMED.error(peer=state.peer_name, accept=Accept.STALE.word)


def _look_first(state: MirrorState) -> str:
    """Return the advice to look at a blank peer's files before promoting, since they may still be the newest."""
    peer, word = state.peer_name, accept_for_blank_replicas(state)
    return (
        f"First look at the files of {peer}: `status` there names their path. If they lack your latest data, "
        f"promote this node with `--accept stale`. {ONLY_IF_LATEST}, run {give_up_command(state)} here, and "
        f"promote {peer} with `--accept {word}`: that deletes this node's files. To keep this node's files "
        f"and overwrite those of {peer}, promote this node"
    )


def peer_may_have_served(state: MirrorState) -> FarmError:
    """Return the refusal of a promotion because the peer may have been primary while this node was down."""
    peer = state.peer_name
    if state.peer_hello is not None:
        return BLANK_PEER_MAY_HAVE_SERVED.error(peer=peer, remedy=_look_first(state), accept=Accept.STALE.word)
    return PEER_MAY_HAVE_SERVED.error(peer=peer, accept=Accept.STALE.word)


def half_synced(state: MirrorState, request: Promote) -> FarmError:
    """Return the refusal of the promotion `request` because this replica is a mixture of old and new files."""
    kept = "; its last consistent state is kept" if request.has_snapshot else ""
    peer = state.peer_name
    step = f"Start {peer} and let the resync end. Only if {peer} is lost for good, promote this node"
    if state.peer_hello is not None and state.peer_hello.generation == BLANK:
        step = f"{keep_whole_files(state, peer, 'this node')}. If they are missing or damaged, promote this node"
    elif state.peer_hello is not None and not state.peer_hello.consistent:
        theirs = (
            "has a newer replica, which is half-synced, too" if state.newer_peer else "has no consistent replica either"
        )
        step = f"First see the status of {peer}: it {theirs}. To go on with the replica here, promote this node"
    elif state.has_stale_peer:
        step = (
            f"This replica has writes that {peer} lacks. To lose them, promote {peer} with --accept stale; "
            "to keep them, promote this node"
        )
    elif state.peer_hello is not None:
        step = f"{_promote_peer(state)}: it then brings this replica up to date. "
        step += "Only if you give its replica up, promote this node"
    return REPLICA_HALF_SYNCED.error(
        why=state.why_half_synced,
        kept=kept,
        remedy=step,
        accept=(Accept.STALE if request.has_snapshot else Accept.INCONSISTENT).word,
    )


def keep_whole_files(state: MirrorState, blank_node: str, mixed_node: str) -> str:
    """Return the advice for when one replica is blank and the other half-synced: the blank one may have whole files.

    `blank_node` and `mixed_node` are the words for the two nodes, such as "this node".
    """
    return (
        f"The replica of {blank_node} is new or was given up, but may still have whole files: look at those first. "
        f"If they are all there, run {give_up_command(state)} on {mixed_node}, and promote {blank_node} with "
        f"--accept {accept_for_blank_replicas(state)}"
    )


def beside_half_synced(state: MirrorState) -> FarmError:
    """Return the refusal of a promotion because this replica is blank, and the peer's is half-synced."""
    peer = state.peer_name
    return PEER_HALF_SYNCED.error(peer=peer, remedy=keep_whole_files(state, "this node", peer))


def differs(state: MirrorState) -> FarmError:
    """Return the refusal of a promotion because a verify has found differences that nobody has repaired."""
    peer = state.peer_name
    return REPLICA_DIFFERS.error(mirror=state.settings.name, peer=peer, accept=Accept.STALE.word)


def peer_touched(state: MirrorState) -> FarmError:
    """Return the refusal of a promotion because programs may have written to the peer's replica without the mirror."""
    cause, step = touched_advice(state)
    return PEER_HAS_UNMIRRORED_WRITES.error(cause=cause, peer=state.peer_name, remedy=step, accept=Accept.STALE.word)


def touched_advice(state: MirrorState) -> tuple[str, str]:
    """Return two texts: which replica programs may have changed without the mirror, and how to keep their writes."""
    peer, is_both = state.peer_name, state.is_touched and state.touched_peer is not None
    touched, other = (peer, "this node") if state.touched_peer else ("this node", peer)
    cause = (
        f"programs may have worked in {'both replicas' if is_both else f'the replica of {touched}'} without the mirror"
    )
    if state.peer_hello is None:
        return cause, f"Start {peer}, which may also have newer data. `status` then says how to keep what they wrote"
    if state.newer_peer or state.has_stale_peer:
        stale, newer = ("this node", peer) if state.newer_peer else (peer, "this node")
        if not is_both and touched == newer:
            return (
                cause,
                f"{_promote_peer(state) if state.newer_peer else 'Promote this node'}: its replica is the newer one",
            )
        return cause, (
            f"Promoting {newer} discards what programs wrote on {stale}, whose replica is stale. "
            "If the application has run there, first save that replica; `farmctl status --verbose` there names its path"
        )
    if is_both:
        step = "Find out where the application has run, and promote that node with --accept stale"
        return cause, f"{step}: that discards the other replica's changes"
    return cause, f"Promote {touched} to keep what they wrote, or {other} to discard it"


def blank(state: MirrorState) -> FarmError:
    """Return the refusal of a promotion because this replica is new, or was given up."""
    if state.peer_hello is not None and state.peer_hello.generation == BLANK:
        return BOTH_REPLICAS_NEW.error(accept=accept_for_blank_replicas(state))
    return REPLICA_IS_NEW.error(peer=state.peer_name, accept=Accept.FIRST.word)


def given_up_mixed(state: MirrorState, request: Promote) -> FarmError:
    """Return the refusal of the promotion `request` because this replica was given up while it was half-synced."""
    kept = "; its last consistent state is kept" if request.has_snapshot else ""
    return GIVEN_UP_HALF_SYNCED.error(
        kept=kept, peer=state.peer_name, accept=(Accept.STALE if request.has_snapshot else Accept.INCONSISTENT).word
    )


def accept_for_blank_replicas(state: MirrorState) -> str:
    """Return the value of `--accept` that promotes a node while both replicas are blank: "first" or "stale".

    It is "stale" if the mirror has had data, which a shared arbiter still remembers.
    """
    had_data = state.record.tally or (state.peer_hello is not None and state.peer_hello.tally)
    return (Accept.STALE if had_data and not state.settings.by_operator else Accept.FIRST).word


def peer_has_data(state: MirrorState) -> FarmError:
    """Return the refusal of a promotion because this replica is blank, as on a new disk, and the peer's is not."""
    return PEER_HAS_DATA.error(mirror=state.settings.name, peer=state.peer_name, first_step=_promote_peer(state))


def not_first(state: MirrorState) -> FarmError:
    """Return the refusal of `--accept first` because the mirror already has content."""
    return MIRROR_HAS_CONTENT.error(generation=str(state.record.generation))


def peer_serves(state: MirrorState) -> FarmError:
    """Return the refusal of a promotion because the peer is primary and connected."""
    peer = state.peer_name
    step = f"Run `switchover` on {peer}: it hands over without losing anything."
    if state.phase is not MirrorPhase.SECONDARY:
        step = (
            f"Wait until both are in sync, then run `switchover` on {peer}. Or demote {peer}, "
            "and lose what this replica "
            "lacks."
        )
    return PEER_IS_PRIMARY.error(peer=peer, remedy=step)


def second_primary(state: MirrorState) -> FarmError:
    """Return the refusal of a promotion because the peer may be primary, and no shared register would end that."""
    kind = PEER_MAY_BE_PRIMARY if state.peer_hello is None else PEER_STAYS_PRIMARY
    return kind.error(peer=state.peer_name, accept=SECOND_PRIMARY)


def disk_hangs(state: MirrorState) -> FarmError:
    """Return the refusal of a promotion because a data path still waits for this disk, and may yet write to it."""
    return PROMOTION_DISK_HANGS.error(repair=disk_remedy(state))


def disk_remedy(state: MirrorState) -> str:
    """Return the advice for a node that is not primary, and whose disk hangs."""
    if state.record.peer_stale and state.newer_peer is None:
        return f"repair that disk: {state.peer_name} may lack what was written here"
    return f"repair that disk, or {promote_peer(state)}"


def handed_over(state: MirrorState) -> FarmError:
    """Return the refusal of a promotion because the peer was asked to take over and has not answered yet."""
    if state.successor_awaits_arbiter:
        return SUCCESSOR_AWAITS_ARBITER.error(peer=state.peer_name)
    return SUCCESSOR_SILENT.error(peer=state.peer_name, accept=Accept.STALE.word)


def not_handed_over(state: MirrorState) -> FarmError:
    """Return the error for a switchover whose peer was lost while this node resigned."""
    return SUCCESSOR_LOST.error(peer=state.peer_name)


def split(state: MirrorState, verb: str) -> FarmError:
    """Return the refusal of the command `verb` because of a split brain, with the histories of both replicas."""
    hello = state.peer_hello or state.earlier_hello
    peer_history = hello.history if hello else ()
    return (MODULE_REPLICAS_DIVERGED if state.settings.has_module else REPLICAS_DIVERGED).error(
        mirror=state.settings.name,
        command=verb,
        history=listed(state.record.history),
        peer=state.peer_name,
        peer_history=listed(peer_history),
    )


def not_in_sync(state: MirrorState, verb: str) -> FarmError:
    """Return the refusal of the command `verb` because it needs a peer in sync, and this primary has none."""
    step = "Wait for the end of the resync. `farmctl status --verbose` shows its progress, or what holds it up."
    if state.peer_sync is PeerSync.NONE:
        step = "No resync runs: `farmctl status --verbose` says why."
    return wrong_role(verb, f"primary, and {state.peer_name} is not up to date", step)


def wrong_role(verb: str, role: str, next_step: str) -> FarmError:
    """Return the refusal of the command `verb` because the node is in `role`, with the advice `next_step`."""
    return WRONG_ROLE.error(
        command=verb, role="the standby" if role == MirrorPhase.SECONDARY else role, remedy=next_step
    )


def listed(history: History) -> str:
    """Return the last four generations of `history` as text, newest last; the blank generation if there is none."""
    return ", ".join(str(entry.generation) for entry in history[-4:]) or str(BLANK)
