# SPDX-License-Identifier: Apache-2.0
"""Which members the next view should have (rule 4). Pure questions about a node's memory; nothing is changed here.

A member is *quiet* when some heartbeats are missing, a *suspect* when our promise to it is nearly over, and *gone* when
so few voters may still stand by it that it cannot renew its lease. Only members that are gone are left out. So a node
stays in if a majority hears it, even if one voter does not.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from farmd.cluster.protocol.asking import as_it_is
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.penalty import told, unavailable
from farmd.cluster.protocol.values.intent import UnavailableNodes, ViewIntent
from farmd.cluster.protocol.values.messages import PreVoteReply
from farmd.cluster.protocol.values.settings import FAR_NS, NEVER_NS
from farmd.model.buckets import NO_OWNERS
from farmd.model.nodes import NodeId
from farmd.model.unavailability import Unavailability
from farmd.model.view import NO_BALLOT, ConfigId, View


@dataclass(slots=True)
class Poll:
    """The voters' answers to one question: their views, and until when each stands by each node (on our clock)."""

    replies: dict[NodeId, PreVoteReply] = field(default_factory=dict)
    until_ns: dict[NodeId, dict[NodeId, int]] = field(default_factory=dict)

    def add(self, now_ns: int, voter: NodeId, reply: PreVoteReply) -> None:
        """Take in an answer; its remaining times run from now, which is late and therefore safe."""
        self.replies[voter] = reply
        self.until_ns[voter] = {node: now_ns + microseconds * 1000 for node, microseconds in reply.remaining}


@dataclass(frozen=True, slots=True)
class NextView:
    """The members to propose, not before the given time."""

    members: frozenset[NodeId]
    view_intent: ViewIntent
    not_before_ns: int
    config_id: ConfigId
    lacking: frozenset[NodeId]

    def changes(self, state: State) -> bool:
        """The adopted view is not like this yet."""
        view = state.view
        if (self.config_id, self.lacking) != (view.config_id, view.lacking):
            return True
        return self.members != view.members or self.view_intent.differ(view)


def next_view(state: State, now_ns: int, view_intent: ViewIntent, poll: Poll | None) -> NextView:
    """What the next view should be. Without a `poll` only nodes that said goodbye are gone: use that before asking."""
    members = state.view.members
    left = frozenset(node for node in members if node != state.me and state.peers[node].left)
    gone, not_before_ns = left, NEVER_NS
    if poll is not None:
        voted, not_before_ns = _gone(state, now_ns, members - left, poll)
        gone |= voted
    stay = _fit(state, now_ns, members - gone - view_intent.leaving)
    calm = not any(_unsettled(state, now_ns, node) for node in stay)
    forced = bool(gone) or not state.started
    if not calm and not forced:
        return replace(unchanged(state), not_before_ns=not_before_ns)
    config_id = _config_id(state, now_ns, stay)
    stay &= state.configs[config_id].nodes
    # Forget the drain of a server that was removed, so that it is not drained when it is added again.
    if view_intent.drained or view_intent.departures.waiting:
        view_intent = view_intent.among(state.configs[config_id].nodes)
    joiners = _joiners(state, now_ns, stay, config_id, poll) - view_intent.leaving
    lacking = frozenset(node for node in stay if _lacks(state, node, config_id))
    members = stay | joiners
    idle = _by_name(state, config_id, unavailable(state, now_ns, members - lacking, view_intent))
    view_intent = view_intent if view_intent.unavailable == idle else replace(view_intent, unavailable=idle)
    return NextView(members, view_intent, not_before_ns, config_id, lacking)


def is_calm(state: State, now_ns: int) -> bool:
    """Every member was heard just now, none waits for its lease after an outage, and none is about to be given up."""
    return next_suspicion_ns(state) > now_ns and not any(_unsettled(state, now_ns, node) for node in state.view.members)


def recast(state: State, config_id: ConfigId, weights: tuple[bytes, ...]) -> View:
    """The adopted view with these weights, under the configuration `config_id`. Groups keep their weights by name."""
    view, old, new = state.view, state.configs.get(state.view.config_id), state.configs[config_id]
    if old is new:
        return replace(view, weights=weights)
    tables, owners = [], []
    for name, table in zip(new.groups, new.weights, strict=True):
        if old is None or name not in old.groups:
            tables.append(table)
            owners.append(NO_OWNERS)
            continue
        place = old.groups.index(name)
        tables.append(recast_weights(weights[place], old.weights[place], table))
        owners.append(view.owners[place])
    lease_ns = new.timing.lease_ns
    return replace(view, config_id=config_id, weights=tuple(tables), owners=tuple(owners), lease_ns=lease_ns)


def recast_weights(in_view: bytes, old_file: bytes, new_file: bytes) -> bytes:
    """A group's weights under a new farm.toml. A weight that people have set stands until the file changes it."""
    return bytes(new if new != old else now for now, old, new in zip(in_view, old_file, new_file, strict=True))


def _by_name(state: State, config_id: ConfigId, idle: UnavailableNodes) -> UnavailableNodes:
    """Reorder `idle` from the groups of the adopted view to the groups of `config_id`, matched by name."""
    old, new = state.configs.get(state.view.config_id), state.configs[config_id]
    if old is new or not idle:
        return idle
    known = {} if old is None else dict(zip(old.groups, idle, strict=True))
    found = tuple(known.get(name, frozenset()) for name in new.groups)
    return found if any(found) else ()


def _config_id(state: State, now_ns: int, members: frozenset[NodeId]) -> ConfigId:
    """The next configuration: the newest if all members want it; else the one in force; else what most nodes have."""
    now, newest = state.view.config_id, state.newest
    if (members and newest != now and state.ready(newest)) or state.outvotes(now_ns):
        return newest
    if members and now in state.configs:
        return now
    alive = frozenset(node for node in (state.me, *state.peers) if state.alive(now_ns, node))
    return max(state.configs, key=lambda config_id: (_havers(state, config_id, alive), config_id))


def _havers(state: State, config_id: ConfigId, alive: frozenset[NodeId]) -> int:
    return sum(state.has(node, config_id) for node in alive & state.configs[config_id].nodes)


def _lacks(state: State, node: NodeId, config_id: ConfigId) -> bool:
    if node != state.me and state.peers[node].last is None:
        return config_id == state.view.config_id and node in state.view.lacking
    return not state.has(node, config_id)


def _fit(state: State, now_ns: int, members: frozenset[NodeId]) -> frozenset[NodeId]:
    """`members` without the nodes that clients cannot reach. If clients can reach no member, all members stay."""
    unfit = state.unfit_nodes() if state.patience.believes_unfit(now_ns) else frozenset()
    return members - unfit or members if unfit else members


def unchanged(state: State) -> NextView:
    """The adopted view as it is."""
    view = state.view
    return NextView(view.members, as_it_is(state), NEVER_NS, view.config_id, view.lacking)


def ahead(state: State, now_ns: int) -> bool:
    """A voter that we hear has adopted a newer view than we have, and nobody brought it to us.

    The view of a peer that serves alone does not count: that peer rejoins after its hold-down.
    """
    if state.is_invited(now_ns):
        return False
    settle_ns = state.heartbeat_ns
    return any(
        peer.ballot > state.view.ballot
        and not (peer.last is not None and peer.last.alone)
        and not peer.left
        and state.alive(now_ns, node)
        and node in state.voter_set.voters
        for node, peer in state.peers.items()
    ) and (now_ns - state.adopted_ns >= settle_ns)


def next_suspicion_ns(state: State) -> int:
    """When the first member becomes a suspect if it stays silent."""
    return min((_suspect_ns(state, node) for node in state.view.members if node != state.me), default=FAR_NS)


def _suspect_ns(state: State, node: NodeId) -> int:
    """From when on this voter would give `node` up."""
    return NEVER_NS if state.peers[node].left else max(_silent_ns(state, node), state.patience.silent_ns)


def _silent_ns(state: State, node: NodeId) -> int:
    """Half a heartbeat before our promise to `node` ends; sooner if we support it and it has long had no lease."""
    peer = state.peers[node]
    until_ns = max(state.promises.until(node), state.adopted_ns + state.promise_ns)
    if peer.supported_ballot == NO_BALLOT and peer.mutual_ns != NEVER_NS:
        # It restarted, and gets no new promise until the old one ends (`voting.support`).
        return until_ns + 2 * state.heartbeat_ns
    silent_ns = until_ns - state.heartbeat_ns // 2
    if peer.idle_ns == NEVER_NS:
        return silent_ns
    return min(silent_ns, max(peer.idle_ns, state.adopted_ns) + state.promise_ns)


def _quiet(state: State, now_ns: int, node: NodeId) -> bool:
    """A heartbeat or two are missing."""
    if node == state.me:
        return False
    heartbeat_ns = state.heartbeat_ns
    return now_ns - max(state.peers[node].mutual_ns, state.adopted_ns) > 2 * heartbeat_ns + heartbeat_ns // 2


def _unsettled(state: State, now_ns: int, node: NodeId) -> bool:
    """Whether a view that can wait should wait for `node`.

    The promise to a quiet member would delay every lease. After an outage the leases must come back first, because a
    node that adopts a view without its lease gives up the connections of all buckets that move (`bitmaps_under`).
    Renewing takes two heartbeats. A lease that has not come back after two promises holds nothing up any more.
    """
    if node == state.me:
        return False
    peer = state.peers[node]
    is_missing = state.lost or peer.idle_ns != NEVER_NS
    waits_ns = 2 * state.promise_ns if is_missing else 3 * state.heartbeat_ns
    return now_ns - peer.back_ns < waits_ns or _quiet(state, now_ns, node)


def _gone(state: State, now_ns: int, members: frozenset[NodeId], poll: Poll) -> tuple[frozenset[NodeId], int]:
    """The suspects that cannot renew, and when to propose without them.

    If another member is silent too, wait for it up to a heartbeat: causes are often common, and its promise would hold
    up the new view anyway (rule 6).
    """
    suspects = [node for node in members if node != state.me and _suspect_ns(state, node) <= now_ns]
    free_ns = {node: _free_ns(state, node, poll) for node in suspects}
    heartbeat_ns = state.heartbeat_ns
    soon = [at for at in free_ns.values() if at <= now_ns + heartbeat_ns]
    if not soon:
        return frozenset(), NEVER_NS
    others = members - set(suspects) - {state.me}
    if any(_quiet(state, now_ns, node) for node in others):
        batch_ns = min(soon) + heartbeat_ns
        return frozenset(), max(max(soon), min(batch_ns, now_ns + state.settings.retry_ns))
    return frozenset(node for node, at in free_ns.items() if at <= now_ns + heartbeat_ns), max(soon)


def _free_ns(state: State, node: NodeId, poll: Poll) -> int:
    """When fewer than a majority can still stand by `node`, minus `lead_ns`; FAR_NS if that time is not known."""
    voter_set = state.view.voter_set
    ends: dict[NodeId, int] = {}
    for voter in voter_set.voters:
        if voter == state.me:
            ends[voter] = state.promises.until(node)
        elif state.peers[voter].left:
            ends[voter] = NEVER_NS
        elif voter == node or voter not in poll.replies:
            ends[voter] = FAR_NS
        else:
            ends[voter] = poll.until_ns[voter].get(node, NEVER_NS)
    # The majority-th longest promise is the one that decides.
    deciding_ns = voter_set.reached(ends)
    return deciding_ns if deciding_ns == FAR_NS else deciding_ns - state.settings.lead_ns


def _joiners(
    state: State, now_ns: int, stay: frozenset[NodeId], config_id: ConfigId, poll: Poll | None
) -> frozenset[NodeId]:
    """Nodes to let in: steadily heard for their hold-down, or at once if nobody serves.

    A node that serves `beside` us is let in at once, too, when its disk has our set. Before that it could not adopt
    the view.
    """
    settings = state.configs[config_id]
    serving = bool(stay)
    outside = settings.nodes - stay - state.view.members if serving else settings.nodes - stay
    ripe, beside = set(), state.beside(now_ns)
    if poll is not None:
        beside &= poll.replies.keys()
    for node in outside:
        if node == state.me:
            if not state.leaving and not (serving and state.unfit):
                ripe.add(node)
            continue
        peer = state.peers[node]
        if peer.last is None or peer.left or peer.last.leaving or not state.alive(now_ns, node):
            continue
        # A node that refuses the voter set would get buckets and never open them. It comes in after the next voter set.
        if (serving and (peer.last.unfit or peer.refuses(state.view.voter_set))) or not state.has(node, config_id):
            continue
        # Two nodes that each serve alone answer every client twice: the sooner they share a view, the better.
        both_alone = (state.alone and peer.last.alone) or node in beside
        if not serving or both_alone or now_ns - peer.steady_ns >= _hold_down_ns(state, now_ns, node, stay):
            ripe.add(node)
    if not serving and not _all_there(state, now_ns, ripe):
        return frozenset()
    return frozenset(ripe)


def _hold_down_ns(state: State, now_ns: int, node: NodeId, stay: frozenset[NodeId]) -> int:
    """The hold-down of `node`. It is short if `node` would run a database that no node of `stay` serves.

    The database would otherwise be down for up to a minute. The node that served it last still waits the shortest
    hold-down, because the other node may be taking over.
    """
    view, in_force = state.view, state.configs.get(state.view.config_id)
    said, waits_ns = told(state.peers[node].last)[0], [state.hold_down.needed_ns(now_ns, node)]
    for group, nodes in in_force.replicas.items() if in_force is not None else ():
        is_willing = node in nodes and (group >= len(said) or said[group] <= Unavailability.RECOVERING)
        if is_willing and not any(view.weights[group][member] for member in stay):
            waits_ns.append(state.settings.timing.hold_down_ns if view.weights[group][node] and nodes & stay else 0)
    return min(waits_ns)


def _all_there(state: State, now_ns: int, ripe: set[NodeId]) -> bool:
    """The first view waits a little for every configured node, so that a farm that boots together starts together."""
    since_ns = state.born_ns + state.settings.restart_ns + 2 * state.settings.timing.lease_ns
    return ripe >= state.settings.nodes or now_ns >= since_ns
