# SPDX-License-Identifier: Apache-2.0
"""Changes a node's bitmaps and lease: release, promise, start, open, renew, close.

Every function takes the node's state and the time, and appends commands. Rules by number are those of `core`.
"""

from __future__ import annotations

from collections.abc import Mapping

from farmd.cluster.protocol.beating import send_now, send_regular
from farmd.cluster.protocol.hurrying import plan_extra_beat
from farmd.cluster.protocol.memory.peers import Peer
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.news import emit_failover, emit_view, is_dismissed
from farmd.cluster.protocol.penalty import update_guard
from farmd.cluster.protocol.replaying import replay, replay_elsewhere, tell_half_open
from farmd.cluster.protocol.values.commands import Announce, Send, WriteBitmaps, WriteLease, WriteRoutes, WriteTables
from farmd.cluster.protocol.values.messages import Promise, Propose, Start
from farmd.cluster.protocol.values.requests import Request
from farmd.cluster.protocol.values.settings import Settings
from farmd.cluster.protocol.vouching import record_lease_renewal, record_vouching, shares_to_open
from farmd.model.cluster.bitmaps import CLOSED, Bitmaps, acquire, closed_anew, forget_held, release
from farmd.model.cluster.buckets import ALL_BUCKETS
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.placement import added, displaced
from farmd.model.cluster.routes import announcer, following, holders, spokesman
from farmd.model.cluster.view import NO_BALLOT, View
from farmd.model.runtime.events import EventType


def beat(state: State, now_ns: int, to: NodeId | None = None, *, is_for_voters: bool = False) -> None:
    """Send a heartbeat at once, to the node `to` or to all, and count this voter's own echo of it (rule 1).

    With `is_for_voters`, a node that does not vote sends it only to voters. `now_ns` must have been read before this
    call, because a lease may be counted from it.
    """
    send_now(state, now_ns, to, is_for_voters=is_for_voters)
    _echo_own(state, now_ns)


def beat_regularly(state: State, now_ns: int, *, is_extra: bool = False) -> None:
    """Send the regular heartbeat, or with `is_extra` one that makes up for losses, and count this voter's own echo.

    Also schedules the next extra heartbeat, if one is needed.
    """
    plan_extra_beat(state, now_ns)
    send_regular(state, now_ns, is_extra=is_extra)
    _echo_own(state, now_ns)


def _echo_own(state: State, now_ns: int) -> None:
    """Count this node's echo of its own latest heartbeat towards its lease, if it votes."""
    if state.voting:
        echo(state, now_ns, state.me, state.seq, state.clear)


def echo(state: State, now_ns: int, voter: NodeId, seq: int, clear: bool) -> None:
    """Count the echo of this node's heartbeat `seq` by `voter`, and renew the lease if a quorum has echoed (rule 3).

    The echo counts only if the voter is `clear` of its promises under older views, and this node is a member that is
    not leaving.
    """
    if state.serves and not state.leaving and state.lease.echoed(now_ns, voter, seq, clear):
        renew(state, now_ns)


def renew(state: State, now_ns: int) -> None:
    """Write a later lease deadline to the kernel, and open this node's share of the view if it is still closed."""
    if state.lease.deadline_ns > state.written_deadline_ns:
        record_lease_renewal(state)
        state.written_deadline_ns = state.lease.deadline_ns
        state.out.append(WriteLease(state.written_deadline_ns))
    open_share(state, now_ns)


def adopt(state: State, now_ns: int, proposal: Propose) -> None:
    """Adopt the proposed view: release the buckets that it takes away, switch to it, then promise (rule 5).

    The lease is not extended by this.
    """
    expire(state, now_ns)
    if not state.is_draining:
        state.draining_since_ns = now_ns
    view = proposal.view
    config = state.configs.get(view.config_id)
    bitmaps = bitmaps_under(state, config)
    shares = view.shares(state.me, state.bitmap_of) if config else (0,) * len(bitmaps)
    # An unfit node that is left out gets no lease. If it kept its connections, the new owners would not reset them.
    keep_nothing = state.leaving or ((state.alone or state.unfit) and state.me not in view.members)
    kept = tuple(
        CLOSED if keep_nothing else release(group, share) for group, share in zip(bitmaps, shares, strict=True)
    )  # fmt: skip
    before = state.bitmaps
    write_bitmaps(state, without_taken(state, view, config, kept))
    tell_half_open(state, before)
    use_config(state, now_ns, config)
    if state.alone:
        end_alone(state)
    state.view, state.answered, state.shares = view, proposal.answered, shares
    state.adopted_ns = now_ns
    state.started = state.opened = state.clear = state.counted = False
    state.start = None
    state.claims = {}
    state.contested = (0,) * len(shares)
    state.reserved = max(state.reserved, view.ballot)
    state.record_ballot(view.ballot)
    state.update_timing()
    if state.leaving and not state.serves:
        close_lease(state)
    promise(state, view.ballot.proposer)
    check_clear(state, now_ns, beats=False)
    beat(state, now_ns, is_for_voters=True)


def without_taken(
    state: State, view: View, config: Settings | None, bitmaps: tuple[Bitmaps, ...]
) -> tuple[Bitmaps, ...]:
    """Return `bitmaps` without the held buckets of databases that another node takes in `view`.

    The daemons here may hang while the old database runs on, and its clients would then read stale data. `config` is
    the view's configuration; if it is None because this node lacks it, all held buckets of databases are dropped.
    """
    remaining, tables = list(bitmaps), config or state.tables
    # A node without tables holds nothing. Its files may have more groups than the bitmaps that it has inherited.
    for group in tables.fenced if tables else ():
        others = view.members - {state.me}
        shares = (view.share(group, node, state.bitmap_of) for node in others) if config else (ALL_BUCKETS,)
        for taken in shares:
            remaining[group] = forget_held(remaining[group], taken)
    return tuple(remaining)


def bitmaps_under(state: State, config: Settings | None) -> tuple[Bitmaps, ...]:
    """Return this node's bitmaps for the groups of `config`, closed to new clients where buckets change their meaning.

    If `config` is None or already in use, the groups stay as they are.

    Until this node has opened its share of the present view, another node may still serve by an older configuration.
    That configuration may have a rule that the present one lacks. So groups with a new rule are closed too, or both
    nodes would answer. After a lost lease all bitmaps are closed: other nodes may have reset this node's connections.
    """
    current = (CLOSED,) * len(state.bitmaps) if state.lost else state.bitmaps
    if config is None or _is_used(state, config):
        return current
    before = state.tables.placement if state.tables is not None else ()
    moved = (displaced if state.opened else added)(before, config.placement)
    used = any(bitmaps.claims for bitmaps in current)
    groups = len(config.groups)
    bitmaps = (current + (CLOSED,) * groups)[:groups]
    kept = [closed_anew(used) if group in moved else group_bitmaps for group, group_bitmaps in enumerate(bitmaps)]
    had = dict(zip(state.tables.groups, current, strict=False)) if state.tables is not None else {}
    for group in config.fenced.intersection(moved):  # Another node may still serve a database that this one never had.
        kept[group] = Bitmaps(held=had.get(config.groups[group], CLOSED).claims)
    return tuple(kept)


def _is_used(state: State, config: Settings) -> bool:
    """Return whether the filter already uses the tables of `config`."""
    return state.tables is not None and state.tables.config_id == config.config_id


def use_config(state: State, now_ns: int, config: Settings | None) -> None:
    """Switch the filter and this node's settings to `config`; does nothing for None.

    The caller has closed every group whose buckets change their meaning.
    """
    if config is not None and _is_used(state, config):
        state.tables = state.settings = config  # The daemon has read the same again.
    elif config is not None:
        if state.tables is not None or len(state.configs) > 1:  # else the filter has had these tables all along
            state.tables_ns = now_ns
        if state.tables is not None:
            state.fitness.renumber(now_ns, state.tables, config)
        if config.store != state.settings.store:
            state.vote_until_ns = 0
        state.tables = state.settings = config
        state.unanswered = (0,) * len(config.weights)
        state.out.append(WriteTables(config.config_id))
        text = f"this node uses configuration {config.config_id:016x}"
        state.emit(EventType.CONFIG_IN_FORCE, text, file=f"{config.config_id:016x}")


def start_view(state: State, now_ns: int, start: Start) -> None:
    """Handle START for the adopted view: write the routes, emit its events, and open this node's share (rule 6).

    Ignores `start` if it is for another view, or if the view has started already. May also announce the VIPs.
    """
    if start.ballot != state.view.ballot or state.started or len(start.contested) != len(state.view.owners):
        return
    state.started, state.started_ns = True, now_ns
    state.start = start
    if state.has_config:
        state.contested = start.contested
    write_routes(state, start.holders)
    announce_vips(state)
    emit_view(state, now_ns)
    update_guard(state)
    open_share(state, now_ns)
    replay_elsewhere(state, now_ns)
    if state.serves and not state.lease.proven and state.me not in state.voters:
        # Our first heartbeat under this view may have reached a voter before the view did.
        beat(state, now_ns, is_for_voters=True)


def write_routes(state: State, holders: tuple[tuple[bytes, ...], ...]) -> None:
    """Queue the command that tells the filter each bucket's owner and next holder in the started view.

    `holders` has, by group, the nodes that may still have connections in each bucket (`Start.holders`). The filter
    needs the routes with delivery `directed`, which may also come into force later. Does nothing on a witness.
    """
    if not state.is_node:
        return
    owners = state.view.owners
    layers = holders or ((),) * len(owners)
    next_holders = tuple(
        following(state.me, group, group_layers) for group, group_layers in zip(owners, layers, strict=False)
    )
    state.out.append(WriteRoutes(owners, next_holders))


def announce_vips(state: State) -> None:
    """Queue an announcement of the VIPs, if this is the node that should make it for the new view.

    With delivery `directed` an announcement draws the neighbours to this node. So it is made only if they may be wrong:
    in the first view, in the first directed view, and when a member is lost.
    """
    before = state.last_started
    former_config = None if before is None else state.configs.get(before.config_id)
    stays = former_config is not None and former_config.directed and state.settings.directed
    speaker = announcer(before, state.view) if before is not None and stays else spokesman(state.view)
    if speaker == state.me:
        state.out.append(Announce())


def promise(state: State, to: NodeId) -> None:
    """Send PROMISE for the adopted view to its proposer `to`, unless that is this node.

    The caller must have released all buckets that the view gives to other nodes.
    """
    if to != state.me:
        state.out.append(Send(to, Promise(state.view.ballot, state.voting, claims_of(state))))


def bring_up(state: State, now_ns: int, peer: Peer) -> None:
    """Send `peer` the view or the START that it missed, if this node knows that its view is the current one.

    A node that serves alone sends its view only to a peer without a view: with an empty disk that peer could not vote
    otherwise. A peer in `peers_serving_outside` is invited into the next view instead, because the present view would
    take all its clients. A node that does not vote leaves other such nodes to the voters.
    """
    if peer.id in state.peers_serving_outside(now_ns) or state.voters.isdisjoint((state.me, peer.id)):
        return
    living = state.opened or state.hears_majority(now_ns)
    if living and (not state.alone or peer.ballot == NO_BALLOT) and now_ns - peer.resent_ns >= state.heartbeat_ns // 2:
        send_view(state, now_ns, peer, started=True)


def send_view(state: State, now_ns: int, peer: Peer, *, started: bool) -> None:
    """Send `peer` this node's view if it has another, and the view's START if this node has that.

    `started` tells the peer that the view is in force already, and is not just proposed.
    """
    peer.resent_ns = now_ns
    if peer.ballot != state.view.ballot:
        state.out.append(Send(peer.id, Propose(state.view, started, state.answered)))
    if state.start is not None:
        state.out.append(Send(peer.id, state.start))


def claims_of(state: State) -> tuple[int, ...]:
    """Return, by group, the bitmap of the buckets in which this node may have connections.

    If the filter uses other tables than the view's, that is all buckets or none.
    """
    if state.tables is not None and state.tables.config_id == state.view.config_id:
        return tuple(bitmaps.claims for bitmaps in state.bitmaps)
    used = any(bitmaps.claims for bitmaps in state.bitmaps)
    return (ALL_BUCKETS if used else 0,) * len(state.view.owners)


def start_of(state: State, promises: Mapping[NodeId, Promise]) -> Start:
    """Build START for the adopted view, with the buckets in which a node other than the owner has connections.

    `promises` has each node's claims to such buckets. A member whose promise is still on its way may have connections
    in any bucket.
    """
    owners = state.view.owners
    everything = (ALL_BUCKETS,) * len(owners)
    claims = dict.fromkeys(state.view.members, everything) | {
        node: node_promise.claims for node, node_promise in promises.items()
    }
    claims[state.me] = claims_of(state)
    contested = [0] * len(owners)
    for node, claimed in claims.items():
        if len(claimed) == len(owners):
            for group, bitmap in enumerate(claimed):
                contested[group] |= bitmap & ~state.view.share(group, node, state.bitmap_of)
    if not state.settings.directed:
        return Start(state.view.ballot, tuple(contested))
    # Only members are holders. Frames may not reach an unfit node, so the holders behind it would get nothing.
    # Those that have not promised come last, so that they crowd out no node that is known to hold a bucket.
    order = sorted(state.view.members, key=lambda node: (node != state.me and node not in promises, node))
    held = {node: claims[node] for node in order}
    layers = tuple(
        holders(group_owners, {node: bitmaps[group] for node, bitmaps in held.items() if len(bitmaps) > group})
        for group, group_owners in enumerate(owners)
    )
    return Start(state.view.ballot, tuple(contested), layers)


def check_clear(state: State, now_ns: int, *, beats: bool = True) -> None:
    """Mark this voter as clear once its promises under older views are over, so that its echoes count (rule 6).

    With `beats`, it then sends a heartbeat at once.
    """
    if state.clear or not state.voting:
        return
    ballot = state.view.ballot

    def moved(node: NodeId, line: BootId) -> bool:
        """Return whether `node` has adopted this node's ballot, with the engine `line` or a
        successor of that engine.
        """
        peer = state.peers[node]
        return peer.line == line and peer.ballot == ballot

    state.clear_at_ns = state.promises.blocking(now_ns, ballot, moved)
    if state.clear_at_ns <= now_ns:
        state.clear = True
        if beats and state.me in state.voters:
            beat(state, now_ns)


def open_share(state: State, now_ns: int) -> None:
    """Open this node's buckets once the view has started, and a lease under it proves that nobody else serves them."""
    if state.opened or not state.started or not state.serves or not state.is_node:
        return
    if not state.lease.proven or state.lease.deadline_ns <= now_ns:
        return
    state.opened = True
    if not state.alone:
        state.mark_voter_set_proven()
    shares = zip(state.bitmaps, shares_to_open(state), state.contested, strict=True)
    opened = tuple(acquire(*group_state, bereft=state.misses_somebody) for group_state in shares)
    before = tuple(bitmaps.own for bitmaps in state.bitmaps)
    write_bitmaps(state, opened)
    replay(state, now_ns, before)
    emit_failover(state, now_ns)
    if state.lost:
        state.lost = False
        state.emit(EventType.LEASE_REGAINED, "lease regained: this node serves its share again", epoch=state.view.epoch)


def vouch(state: State, now_ns: int, request: Request) -> None:
    """Open a database's group in the filter if `request` is farmd's confirmation that this node still runs it.

    That confirmation is a `SetWeight` above 0 for this node; see `record_vouching`. Other requests do nothing.
    """
    if record_vouching(state, now_ns, request) and state.opened:
        state.opened = False
        open_share(state, now_ns)


def expire(state: State, now_ns: int) -> None:
    """Close this node's own buckets and log the loss if its lease has expired; otherwise do nothing.

    Buckets that are held for old connections are kept, except a database's, in case the lease comes back in this view.
    Until then the new owners leave those connections alone; in another view they may have reset them.
    """
    if state.lease.deadline_ns and state.lease.deadline_ns <= now_ns:
        served = any(bitmaps.claims for bitmaps in state.bitmaps)
        fenced, by_group = state.settings.fenced, enumerate(state.bitmaps)
        write_bitmaps(
            state, tuple(CLOSED if group in fenced else Bitmaps(held=bitmaps.held) for group, bitmaps in by_group)
        )
        is_planned = is_dismissed(state, state.me)
        close_lease(state)
        state.lost |= served
        if served and not is_planned:
            text = "lease lost: this node serves nothing; if the view changes meanwhile, it loses its held connections"
            state.emit(EventType.LEASE_LOST, text, epoch=state.view.epoch)


def close(state: State) -> None:
    """Close all buckets, including held ones, and end the lease."""
    write_bitmaps(state, (CLOSED,) * len(state.bitmaps))
    close_lease(state)


def close_lease(state: State) -> None:
    """End the lease in the filter at once, and forget every echo."""
    state.lease.close()
    state.pace.rest = None
    state.opened = False
    if state.written_deadline_ns:
        state.written_deadline_ns = 0
        state.out.append(WriteLease(0))


def end_alone(state: State) -> None:
    """Stop serving alone, so that this node needs a majority again, and emit the event."""
    state.alone = False
    state.emit(EventType.ALONE_ENDED, "this node no longer serves alone: it needs a majority again", exclusive=True)


def write_bitmaps(state: State, bitmaps: tuple[Bitmaps, ...]) -> None:
    """Store `bitmaps` and queue the command to write them to the kernel, unless they are unchanged."""
    if bitmaps == state.bitmaps:
        return
    state.bitmaps = bitmaps
    state.holding = any(group.held for group in bitmaps)
    state.fresh = any(group.fresh for group in bitmaps)
    state.out.append(WriteBitmaps(bitmaps))
