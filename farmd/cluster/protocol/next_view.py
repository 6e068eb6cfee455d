# SPDX-License-Identifier: Apache-2.0
"""Which members the next view should have (rule 4). Pure questions about a node's memory; nothing is changed here.

A member is *quiet* when some heartbeats are missing, a *suspect* when our promise to it is nearly over, and *gone* when
so few voters may still stand by it that it cannot renew its lease. Only members that are gone are left out. So a node
stays in if a majority hears it, even if one voter does not.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from farmd.cluster.protocol.asking import current_intent
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.penalty import reported_fitness, unavailable
from farmd.cluster.protocol.values.intent import UnavailableNodes, ViewIntent
from farmd.cluster.protocol.values.messages import PreVoteReply
from farmd.cluster.protocol.values.settings import FAR_NS, NEVER_NS
from farmd.model.cluster.buckets import NO_OWNERS
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import NO_BALLOT, ConfigId, View


@dataclass(slots=True)
class Poll:
    """The voters' answers to one question: their views, and until when each stands by each node (on our clock)."""

    replies: dict[NodeId, PreVoteReply] = field(default_factory=dict)
    until_ns: dict[NodeId, dict[NodeId, int]] = field(default_factory=dict)

    def add(self, now_ns: int, voter: NodeId, reply: PreVoteReply) -> None:
        """Record the `reply` of `voter`. Its remaining promise times count from now, which is late and so safe."""
        self.replies[voter] = reply
        self.until_ns[voter] = {node: now_ns + microseconds * 1000 for node, microseconds in reply.remaining}


@dataclass(frozen=True, slots=True)
class NextView:
    """The plan for the next view: its members, intent and configuration, and the earliest time to propose it."""

    members: frozenset[NodeId]
    view_intent: ViewIntent
    not_before_ns: int
    config_id: ConfigId
    lacking: frozenset[NodeId]

    def changes(self, state: State) -> bool:
        """Return whether this plan differs from the adopted view."""
        view = state.view
        if (self.config_id, self.lacking) != (view.config_id, view.lacking):
            return True
        return self.members != view.members or self.view_intent.differ(view)


def next_view(state: State, now_ns: int, view_intent: ViewIntent, poll: Poll | None) -> NextView:
    """Plan the next view: which members stay, go or join, under which configuration, and from when.

    `view_intent` has the requested drains, weights and departures. Without the voters' answers in `poll`, as before a
    pre-vote, only nodes that sent `Goodbye` count as gone. While a member is quiet or just back from an outage, the
    plan changes nothing, unless a node is gone or the adopted view has not started.
    """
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
    unavailable_nodes = _by_name(state, config_id, unavailable(state, now_ns, members - lacking, view_intent))
    view_intent = (
        view_intent
        if view_intent.unavailable == unavailable_nodes
        else replace(view_intent, unavailable=unavailable_nodes)
    )
    return NextView(members, view_intent, not_before_ns, config_id, lacking)


def is_calm(state: State, now_ns: int) -> bool:
    """Return whether every member was just heard, none awaits its lease after an outage, and none is a suspect."""
    return next_suspicion_ns(state) > now_ns and not any(_unsettled(state, now_ns, node) for node in state.view.members)


def recast(state: State, config_id: ConfigId, weights: tuple[bytes, ...]) -> View:
    """Return the adopted view with `weights`, converted to the configuration `config_id`.

    Groups keep their weights and owners by name.
    """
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
    """Return a group's weights, a byte per node, after farm.toml's weights went from `old_file` to `new_file`.

    A node keeps its weight `in_view`, which a command may have set, unless the file changes that node's weight.
    """
    return bytes(new if new != old else now for now, old, new in zip(in_view, old_file, new_file, strict=True))


def _by_name(state: State, config_id: ConfigId, idle: UnavailableNodes) -> UnavailableNodes:
    """Reorder the unavailable nodes `idle` from the adopted view's groups to those of `config_id`, matched by name."""
    old, new = state.configs.get(state.view.config_id), state.configs[config_id]
    if old is new or not idle:
        return idle
    by_group_name = {} if old is None else dict(zip(old.groups, idle, strict=True))
    reordered = tuple(by_group_name.get(name, frozenset()) for name in new.groups)
    return reordered if any(reordered) else ()


def _config_id(state: State, now_ns: int, members: frozenset[NodeId]) -> ConfigId:
    """Return the id of the configuration for the next view, in which `members` stay.

    That is this node's farm.toml if the members are ready for it, or a quorum outvotes them; else the one in force;
    else the one that most live nodes have.
    """
    in_force, newest = state.view.config_id, state.newest
    if (members and newest != in_force and state.ready(newest)) or state.outvotes(now_ns):
        return newest
    if members and in_force in state.configs:
        return in_force
    alive = frozenset(node for node in (state.me, *state.peers) if state.alive(now_ns, node))
    return max(state.configs, key=lambda config_id: (_count_nodes_with(state, config_id, alive), config_id))


def _count_nodes_with(state: State, config_id: ConfigId, alive: frozenset[NodeId]) -> int:
    """Return how many of the `alive` nodes that the configuration `config_id` names could use it."""
    return sum(state.has(node, config_id) for node in alive & state.configs[config_id].nodes)


def _lacks(state: State, node: NodeId, config_id: ConfigId) -> bool:
    """Return whether `node` lacks the configuration `config_id`. For a node never heard, the adopted view decides."""
    if node != state.me and state.peers[node].last is None:
        return config_id == state.view.config_id and node in state.view.lacking
    return not state.has(node, config_id)


def _fit(state: State, now_ns: int, members: frozenset[NodeId]) -> frozenset[NodeId]:
    """Return `members` without the nodes that clients cannot reach.

    All stay if clients can reach none, or while the cause may still be a switch that reboots.
    """
    unfit = state.unfit_nodes() if state.patience.believes_unfit(now_ns) else frozenset()
    return members - unfit or members if unfit else members


def unchanged(state: State) -> NextView:
    """Return a plan for the next view that is the same as the adopted view."""
    view = state.view
    return NextView(view.members, current_intent(state), NEVER_NS, view.config_id, view.lacking)


def is_voter_ahead(state: State, now_ns: int) -> bool:
    """Return whether a live voter has adopted a newer view than this node's, which nobody has sent here.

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
    """Return when the first member becomes suspected of failure if it stays silent; FAR_NS without other members."""
    return min((_suspect_ns(state, node) for node in state.view.members if node != state.me), default=FAR_NS)


def _suspect_ns(state: State, node: NodeId) -> int:
    """Return from when this voter would drop `node` from the view; NEVER_NS if it has left already."""
    return NEVER_NS if state.peers[node].left else max(_silent_ns(state, node), state.patience.silent_ns)


def _silent_ns(state: State, node: NodeId) -> int:
    """Return when `node` counts as failed by its silence: half a heartbeat before this voter's promise to it ends.

    The time is earlier if the node has long had no lease, and later if it has just restarted.
    """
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
    """Return whether `node` has missed more than two heartbeats."""
    if node == state.me:
        return False
    heartbeat_ns = state.heartbeat_ns
    return now_ns - max(state.peers[node].mutual_ns, state.adopted_ns) > 2 * heartbeat_ns + heartbeat_ns // 2


def _unsettled(state: State, now_ns: int, node: NodeId) -> bool:
    """Return whether a view that is not urgent should wait for `node`, which is quiet or just back from an outage.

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
    """Return the `members` that have failed by the voters' answers in `poll`, and the earliest time to drop them.

    They are the suspected members whose lease no majority will renew. The result is an empty set and NEVER_NS if there
    is none. If another member is silent too, it is an empty set and the time to ask again: causes are often common, and
    that member's promise would hold up the new view anyway (rule 6).
    """
    suspects = [node for node in members if node != state.me and _suspect_ns(state, node) <= now_ns]
    free_ns = {node: _free_ns(state, node, poll) for node in suspects}
    heartbeat_ns = state.heartbeat_ns
    soon = [at_ns for at_ns in free_ns.values() if at_ns <= now_ns + heartbeat_ns]
    if not soon:
        return frozenset(), NEVER_NS
    others = members - set(suspects) - {state.me}
    if any(_quiet(state, now_ns, node) for node in others):
        batch_ns = min(soon) + heartbeat_ns
        return frozenset(), max(max(soon), min(batch_ns, now_ns + state.settings.retry_ns))
    return frozenset(node for node, at_ns in free_ns.items() if at_ns <= now_ns + heartbeat_ns), max(soon)


def _free_ns(state: State, node: NodeId, poll: Poll) -> int:
    """Return when a view without `node` may be proposed: `lead_ns` before it loses its majority of promises.

    Returns FAR_NS if the answers in `poll` do not tell that time.
    """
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
    """Return the nodes to add to the members `stay` in the next view, which uses the configuration `config_id`.

    A node must be alive, have that configuration, and have been steadily heard for its hold-down. If no member stays,
    there is no hold-down, but nobody joins until all nodes are there or the wait for them is over. A node that already
    serves outside this view joins at once, too, when its reply in `poll` shows that its disk has our voter set. Before
    that it could not adopt the view.
    """
    settings = state.configs[config_id]
    serving = bool(stay)
    outside = settings.nodes - stay - state.view.members if serving else settings.nodes - stay
    admitted, beside = set(), state.peers_serving_outside(now_ns)
    if poll is not None:
        beside &= poll.replies.keys()
    for node in outside:
        if node == state.me:
            if not state.leaving and not (serving and state.unfit):
                admitted.add(node)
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
            admitted.add(node)
    if not serving and not _all_there(state, now_ns, admitted):
        return frozenset()
    return frozenset(admitted)


def _hold_down_ns(state: State, now_ns: int, node: NodeId, stay: frozenset[NodeId]) -> int:
    """Return how long `node` must be steadily heard before it may join the members `stay`.

    The time is short if `node` would run a database that no node of `stay` serves.

    The database would otherwise be down for up to 30 s. The node that served it last still waits the shortest
    hold-down, because the other node may be taking over.
    """
    view, in_force = state.view, state.configs.get(state.view.config_id)
    causes, waits_ns = reported_fitness(state.peers[node].last)[0], [state.hold_down.needed_ns(now_ns, node)]
    for group, nodes in in_force.replicas.items() if in_force is not None else ():
        is_willing = node in nodes and (group >= len(causes) or causes[group] <= Unavailability.RECOVERING)
        if is_willing and not any(view.weights[group][member] for member in stay):
            waits_ns.append(state.settings.timing.hold_down_ns if view.weights[group][node] and nodes & stay else 0)
    return min(waits_ns)


def _all_there(state: State, now_ns: int, ripe: set[NodeId]) -> bool:
    """Return whether a first view may start: all configured nodes are in `ripe`, or the wait for them is over.

    The short wait lets a cluster that boots together start together.
    """
    since_ns = state.born_ns + state.settings.restart_ns + 2 * state.settings.timing.lease_ns
    return ripe >= state.settings.nodes or now_ns >= since_ns
