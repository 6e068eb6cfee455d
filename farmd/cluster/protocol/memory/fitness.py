# SPDX-License-Identifier: Apache-2.0
"""Which groups a node can serve. A group goes to the nodes with the smallest *penalty* there; the others count as
weight 0, and stay members with their lease.

Nodes are judged against each other: a rule that nobody serves any more makes no node worse than another. Each node
finds out by itself what makes it unavailable. Its heartbeats carry its worst unavailability and its penalty for each
group. When a penalty has become smaller the node says RECOVERING for a hold-down, which doubles with every repetition,
so that an application that dies every second does not move clients every second.
"""

from __future__ import annotations

from farmd.cluster.protocol.memory.hold_down import HoldDown
from farmd.cluster.protocol.values.settings import FAR_NS, Settings
from farmd.config.farm.values import Timing
from farmd.model.cluster.unavailability import Unavailability

RULE_PENALTY = 2
"""The penalty of each rule without a listener. A node that is recovering adds 1."""
LAST_RESORT_PENALTY = 200
"""The penalty of a node whose application fails a check but still listens. It is a multiple of `RULE_PENALTY`."""
FULL_PENALTY = 255
"""The penalty of a node that can serve nothing of the group."""


class Fitness:
    """This node's unavailability and penalty in each group, as its heartbeats report them."""

    def __init__(self, timing: Timing) -> None:
        self.there: dict[tuple[int, Unavailability], int] = {}
        """How many rules are unavailable, by group and cause."""
        self.last_resort: frozenset[int] = frozenset()
        """The groups in which NOT_WELL costs only `LAST_RESORT_PENALTY`."""
        self._until_ns: dict[int, int] = {}
        self._hold_down = HoldDown(timing)
        self.unavailable = b""
        """For heartbeats: the worst unavailability of each group, without zeros at the end."""
        self.penalties = b""
        """For heartbeats: the penalty of each group, without zeros at the end."""

    def change(self, now_ns: int, group: int, cause: Unavailability, count: int, *, is_commanded: bool = False) -> None:
        """Record that `cause` now affects `count` rules of `group` (0 or False: none). A recovery starts a hold-down.

        `is_commanded`: a person wants it, for example a restart. That makes no later hold-down longer.
        A commanded end of NOT_WELL needs no hold-down at all: a rolling operation has just checked the node.
        """
        before = self._unavailable_rules(group)
        self.there[group, cause] = count
        after = self._unavailable_rules(group)
        if after > before:
            if not before and not is_commanded:
                self._hold_down.record_failure(now_ns, group)
            self._until_ns.pop(group, None)
        elif after < before and is_commanded and cause is Unavailability.NOT_WELL:
            self._until_ns.pop(group, None)
        elif after < before:
            self._until_ns[group] = now_ns + self._hold_down.needed_ns(now_ns, group)
        self.recompute(now_ns)

    def set_last_resort(self, group: int, is_last_resort: bool) -> None:
        """Set whether NOT_WELL costs only `LAST_RESORT_PENALTY` in `group`. Takes effect with the next `change`."""
        self.last_resort = self.last_resort | {group} if is_last_resort else self.last_resort - {group}

    def renumber(self, now_ns: int, before: Settings, config: Settings) -> None:
        """Renumber the groups as `config` replaces `before`. Each keeps its unavailability and hold-down, by name.

        Groups that `config` lacks are forgotten.
        """
        places = {name: group for group, name in enumerate(config.groups)}
        numbers = {group: places[name] for group, name in enumerate(before.groups) if name in places}
        self.there = {(numbers[group], why): count for (group, why), count in self.there.items() if group in numbers}
        self._until_ns = {numbers[group]: until_ns for group, until_ns in self._until_ns.items() if group in numbers}
        self.last_resort = frozenset(numbers[group] for group in self.last_resort if group in numbers)
        self._hold_down = self._hold_down.renumbered(config.timing, numbers)
        self.recompute(now_ns)

    def _unavailable_rules(self, group: int) -> int:
        """Return how many rules of `group` are unavailable, summed over all causes."""
        return sum(count for (affected, _), count in self.there.items() if affected == group)

    def recompute(self, now_ns: int) -> bool:
        """End expired hold-downs, recompute what heartbeats report for each group, and return whether that changed."""
        self._until_ns = {group: until_ns for group, until_ns in self._until_ns.items() if until_ns > now_ns}
        worst = dict.fromkeys(self._until_ns, Unavailability.RECOVERING)
        penalties = dict.fromkeys(self._until_ns, 1)
        for (group, cause), count in self.there.items():
            if count:
                worst[group] = max(cause, worst.get(group, Unavailability.NONE))
                penalty = RULE_PENALTY * count if cause is Unavailability.NO_LISTENER else FULL_PENALTY
                if cause is Unavailability.NOT_WELL and group in self.last_resort:
                    penalty = LAST_RESORT_PENALTY
                penalties[group] = min(penalties.get(group, 0) + penalty, FULL_PENALTY)
        before = self.unavailable, self.penalties
        groups = range(max(worst, default=-1) + 1)
        self.unavailable = bytes(worst.get(group, Unavailability.NONE) for group in groups)
        self.penalties = bytes(penalties.get(group, 0) for group in groups)
        return (self.unavailable, self.penalties) != before

    def next_ns(self) -> int:
        """Return when the next hold-down ends; FAR_NS if none is running."""
        return min(self._until_ns.values(), default=FAR_NS)
