# SPDX-License-Identifier: Apache-2.0
"""Which groups a node can serve. A group goes to the nodes with the smallest *burden* there; the others count as weight
0, and stay members with their lease.

Nodes are judged against each other: a rule that nobody serves any more makes no node worse than another. Each node
finds out by itself what hinders it. Its heartbeats carry its worst hindrance and its burden for each group. When a
burden has become smaller the node says RECOVERING for a hold-down, which doubles with every repetition, so that an
application that dies every second does not move clients every second.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from farmd.cluster.protocol.memory.hold_down import HoldDown
from farmd.cluster.protocol.values.commands import GuardClients
from farmd.cluster.protocol.values.settings import FAR_NS, Settings
from farmd.config.farm.values import Timing
from farmd.model.hindrance import Hindrance
from farmd.model.nodes import NodeId

if TYPE_CHECKING:
    from farmd.cluster.protocol.asking import Wishes
    from farmd.cluster.protocol.memory.state import State
    from farmd.cluster.protocol.values.messages import Heartbeat

Hindered = tuple[frozenset[NodeId], ...]
"""By group, the nodes that count as weight 0 there; () if there are none."""

_RULE = 2
"""The burden of each rule without a listener. A node that is recovering adds 1."""
_NOTHING = 255
"""The burden of a node that can serve nothing of the group."""


class Fitness:
    """What this node says of itself."""

    def __init__(self, timing: Timing) -> None:
        self.there: dict[tuple[int, Hindrance], int] = {}
        """How many rules of a group are hindered, and by what."""
        self._until_ns: dict[int, int] = {}
        self._hold_down = HoldDown(timing)
        self.said = b""
        """For heartbeats: the worst hindrance of each group, without zeros at the end."""
        self.burdens = b""
        """For heartbeats: the burden of each group, without zeros at the end."""

    def change(self, now_ns: int, group: int, hindrance: Hindrance, count: int, *, is_ordered: bool = False) -> None:
        """`hindrance` now affects `count` rules of `group`; 0 or False: none.

        `is_ordered`: a person wants it, for example a restart. That makes no later hold-down longer.
        """
        before = self._rules(group)
        self.there[group, hindrance] = count
        now = self._rules(group)
        if now > before:
            if not before and not is_ordered:
                self._hold_down.failed(now_ns, group)
            self._until_ns.pop(group, None)
        elif now < before:
            self._until_ns[group] = now_ns + self._hold_down.needed_ns(now_ns, group)
        self.note(now_ns)

    def renumber(self, now_ns: int, before: Settings, config: Settings) -> None:
        """`config` replaces `before`: each group keeps its hindrances and hold-down, matched by name."""
        places = {name: group for group, name in enumerate(config.groups)}
        numbers = {group: places[name] for group, name in enumerate(before.groups) if name in places}
        self.there = {(numbers[group], why): count for (group, why), count in self.there.items() if group in numbers}
        self._until_ns = {numbers[group]: until_ns for group, until_ns in self._until_ns.items() if group in numbers}
        self._hold_down = self._hold_down.renumbered(config.timing, numbers)
        self.note(now_ns)

    def _rules(self, group: int) -> int:
        return sum(count for (one, _), count in self.there.items() if one == group)

    def note(self, now_ns: int) -> bool:
        """Let hold-downs end; whether there is something new to say."""
        self._until_ns = {group: until_ns for group, until_ns in self._until_ns.items() if until_ns > now_ns}
        worst = dict.fromkeys(self._until_ns, Hindrance.RECOVERING)
        burdens = dict.fromkeys(self._until_ns, 1)
        for (group, hindrance), count in self.there.items():
            if count:
                worst[group] = max(hindrance, worst.get(group, Hindrance.NONE))
                more = _RULE * count if hindrance is Hindrance.NO_LISTENER else _NOTHING
                burdens[group] = min(burdens.get(group, 0) + more, _NOTHING)
        before = self.said, self.burdens
        groups = range(max(worst, default=-1) + 1)
        self.said = bytes(worst.get(group, Hindrance.NONE) for group in groups)
        self.burdens = bytes(burdens.get(group, 0) for group in groups)
        return (self.said, self.burdens) != before

    def next_ns(self) -> int:
        """When a hold-down ends."""
        return min(self._until_ns.values(), default=FAR_NS)


def hinder(
    state: State, now_ns: int, group: int, hindrance: Hindrance, count: int, *, is_ordered: bool = False
) -> None:
    """See `Fitness.change`; the filter hears of it, too."""
    state.fitness.change(now_ns, group, hindrance, count, is_ordered=is_ordered)
    guard(state)


def told(last: Heartbeat | None) -> tuple[bytes, bytes]:
    """Hindrances and burdens in a heartbeat."""
    return (b"", b"") if last is None else (last.hindered, last.burdens)


def _burden(state: State, node: NodeId, group: int) -> int:
    """What `node` said last about `group`."""
    burdens = state.fitness.burdens if node == state.me else told(state.peers[node].last)[1]
    return burdens[group] if group < len(burdens) else 0


def _counts_alike(state: State, node: NodeId) -> bool:
    """Whether `node`'s last heartbeat numbers groups as our view does. It may not during a change of configuration."""
    last = None if node == state.me else state.peers[node].last
    return last is None or last.config_ids[-1:] == (state.view.config_id,)


def _burdens(state: State, now_ns: int, group: int, nodes: frozenset[NodeId]) -> dict[NodeId, int]:
    """The burden of each node. A node that we do not hear or understand keeps the state that the view gives it.

    Otherwise a voter that hears the node and a voter that does not would replace each other's views forever.
    """
    before = state.view.hindered[group] if state.view.hindered else frozenset()
    heard = (node for node in nodes if state.hears(now_ns, node) and _counts_alike(state, node))
    known = {node: _burden(state, node, group) for node in heard}
    serves = min((burden - (node in before) for node, burden in known.items()), default=0)
    return known | {node: _NOTHING if node in before else max(serves, 0) for node in nodes - known.keys()}


def hindered(state: State, now_ns: int, members: frozenset[NodeId], wishes: Wishes) -> Hindered:
    """Which nodes should count as weight 0 in the next view.

    A group goes to the nodes that lack the fewest of its rules, preferably not recovering ones. A drained node serves
    if it lacks fewer rules than all others (`View.weight`): refusing clients is worse than ignoring a drain. If no node
    can serve any rule of the group, the group stays where it is.
    """
    if not state.fitness.said and not state.view.hindered:
        peers = (state.peers[node].last for node in members if node != state.me)
        if not any(last.hindered for last in peers if last is not None):
            return ()
    found = []
    for group, table in enumerate(wishes.weights):
        able = frozenset(node for node in members if table[node])
        burdens = _burdens(state, now_ns, group, able)
        serving = able - wishes.drained
        least = min((burdens[node] for node in serving), default=0)
        if able and (not serving or min(burdens.values()) // _RULE < least // _RULE):
            serving, least = able, min(burdens.values())
        out = state.view.hindered[group] if state.view.hindered else frozenset()
        # A recovering node that already has clients keeps them. Otherwise, when nodes restart in turn, the first node
        # to recover would get all clients.
        worse = frozenset(node for node in serving if burdens[node] > least + (node not in out and not least % _RULE))
        if least == _NOTHING and state.view.hindered:
            before = state.view.hindered[group] & serving
            worse = before if before != serving else worse
        found.append(worse)
    return tuple(found) if any(found) else ()


def guard(state: State) -> None:
    """Tell the filter of which groups another member can serve more rules than this node, if that has changed."""
    others = state.view.members - state.view.lacking - {state.me}
    groups = set()
    for group, table in enumerate(state.view.weights):
        least = min((_burden(state, node, group) for node in others if table[node]), default=_NOTHING) // _RULE
        if least < _burden(state, state.me, group) // _RULE:
            groups.add(group)
    relieved = GuardClients(frozenset(groups))
    if relieved != state.relieved and state.is_node:
        state.relieved = relieved
        state.out.append(relieved)
