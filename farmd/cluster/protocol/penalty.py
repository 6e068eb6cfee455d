# SPDX-License-Identifier: Apache-2.0
"""Compares the penalties of the nodes (`memory.fitness`): who serves a group, and who counts as weight 0 there."""

from __future__ import annotations

from collections.abc import Mapping

from farmd.cluster.protocol.memory.fitness import FULL_PENALTY, RULE_PENALTY
from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.values.commands import GuardClients
from farmd.cluster.protocol.values.intent import UnavailableNodes, ViewIntent
from farmd.cluster.protocol.values.messages import Heartbeat
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability


def mark_unavailable(
    state: State, now_ns: int, group: int, cause: Unavailability, count: int, *, is_commanded: bool = False
) -> None:
    """Record that this node cannot serve `count` rules of `group` for `cause`; 0 clears the cause.

    Also updates the groups in which the filter must not refuse new clients, because another node takes them.
    `is_commanded` says that a person caused the change, which then lengthens no hold-down (`Fitness.change`).
    """
    state.fitness.change(now_ns, group, cause, count, is_commanded=is_commanded)
    update_guard(state)


def reported_fitness(last: Heartbeat | None) -> tuple[bytes, bytes]:
    """Return the unavailability and the penalties, by group, in the heartbeat `last`; both empty for None."""
    return (b"", b"") if last is None else (last.unavailable, last.penalties)


def _penalty(state: State, node: NodeId, group: int) -> int:
    """Return the penalty that `node` last reported for `group`; 0 if it reported none."""
    penalties = state.fitness.penalties if node == state.me else reported_fitness(state.peers[node].last)[1]
    return penalties[group] if group < len(penalties) else 0


def _counts_alike(state: State, node: NodeId) -> bool:
    """Return whether the last heartbeat of `node` numbers groups as this node's view does.

    It may not during a change of configuration.
    """
    last = None if node == state.me else state.peers[node].last
    return last is None or last.config_ids[-1:] == (state.view.config_id,)


def _penalties(state: State, now_ns: int, group: int, nodes: frozenset[NodeId]) -> dict[NodeId, int]:
    """Return the penalty in `group` of each of `nodes`: the higher it is, the less of the group the node can serve.

    A node that is not heard, or numbers its groups differently, gets a penalty that keeps it available or unavailable
    as in the adopted view. Otherwise a voter that hears the node and a voter that does not would replace each other's
    views forever.
    """
    before = state.view.unavailable[group] if state.view.unavailable else frozenset()
    heard = (node for node in nodes if state.hears(now_ns, node) and _counts_alike(state, node))
    reported = {node: _penalty(state, node, group) for node in heard}
    serves = min((penalty - (node in before) for node, penalty in reported.items()), default=0)
    return reported | {node: FULL_PENALTY if node in before else max(serves, 0) for node in nodes - reported.keys()}


def unavailable(state: State, now_ns: int, members: frozenset[NodeId], view_intent: ViewIntent) -> UnavailableNodes:
    """Return, by group, the members that should count as weight 0 in the next view; () if there are none.

    A group goes to the nodes that lack the fewest of its rules, preferably not recovering ones. A drained node serves
    if it lacks fewer rules than all others (`View.weight`): refusing clients is worse than ignoring a drain. If no node
    can serve any rule of the group, the group stays where it is.
    """
    if not state.fitness.unavailable and not state.view.unavailable:
        peers = (state.peers[node].last for node in members if node != state.me)
        if not any(last.unavailable for last in peers if last is not None):
            return ()
    by_group = []
    for group, table in enumerate(view_intent.weights):
        able = frozenset(node for node in members if table[node])
        out = state.view.unavailable[group] if state.view.unavailable else frozenset()
        by_group.append(worse_nodes(_penalties(state, now_ns, group, able), view_intent.drained, out))
    return tuple(by_group) if any(by_group) else ()


def worse_nodes(
    penalties: Mapping[NodeId, int], drained: frozenset[NodeId], out: frozenset[NodeId]
) -> frozenset[NodeId]:
    """Return the nodes of one group whose penalty is worse than the best, and so should get no new clients.

    `penalties` has the members with a weight, and `out` those that are unavailable now. The `drained` nodes are left
    out of the comparison, unless all are drained or one of them can serve more rules than the others. If no node can
    serve anything, those in `out` stay out.
    """
    able = frozenset(penalties)
    serving = able - drained
    least = min((penalties[node] for node in serving), default=0)
    if able and (not serving or min(penalties.values()) // RULE_PENALTY < least // RULE_PENALTY):
        serving, least = able, min(penalties.values())
    if least == FULL_PENALTY and not serving <= out:
        return out & serving
    # A recovering node that already has clients keeps them. Otherwise, when nodes restart in turn, the first node
    # to recover would get all clients.
    return frozenset(
        node for node in serving if penalties[node] > least + (node not in out and not least % RULE_PENALTY)
    )


def update_guard(state: State) -> None:
    """Tell the filter in which groups another member can serve more rules than this node, if that has changed.

    The filter then does not refuse new clients of those groups, since the other member will take them.
    """
    others = state.view.members - state.view.lacking - {state.me}
    groups = set()
    for group, table in enumerate(state.view.weights):
        least = (
            min((_penalty(state, node, group) for node in others if table[node]), default=FULL_PENALTY) // RULE_PENALTY
        )
        if least < _penalty(state, state.me, group) // RULE_PENALTY:
            groups.add(group)
    relieved = GuardClients(frozenset(groups))
    if relieved != state.relieved and state.is_node:
        state.relieved = relieved
        state.out.append(relieved)
