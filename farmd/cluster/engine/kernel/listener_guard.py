# SPDX-License-Identifier: Apache-2.0
"""Notices that an application is gone, and that it is back.

At every new client and at datagrams, the filter checks that a socket listens (`ebpf/guard.h`). So the first client
after the application's death raises the alarm. A node that has given a group away gets no new clients of it, so there
this module looks for the listener itself until it is back.

Of a rule with several ports some may be unused for good, and a client of such a port is refused. The application is
gone when nobody listens on any of them: then the rule is given away like one with a single port. Ranges
that are opened on demand, as for passive FTP, are not watched.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from farmd.base.clock import boot_ns
from farmd.base.errors import KernelError
from farmd.cluster.protocol.values.commands import Event, GuardClients
from farmd.host.net.listeners import is_served
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.network.rules import Address, Protocol, Rule, with_listeners
from farmd.model.runtime.events import EventType

if TYPE_CHECKING:
    from farmd.cluster.engine.kernel.replayer import Replayer
    from farmd.cluster.filter.guard import KernelGuard

_POLL_EVERY_S = 0.05
_REST = 20
"""The pause after a poll is this many times as long as the poll: hundreds of rules may be missing."""
_RESTART_NS = 2_000_000_000
"""How long clients are held back for an application that no other node can serve."""
_RANGE_AGAIN_S = 1.0
"""How long a range whose application lives raises no further alarm: a port scan may try all of its ports."""

MarkUnavailable = Callable[[int, Unavailability, int], None]


class ListenerGuard:
    """Watches whether the applications behind this node's rules still listen. A rule is watched, or it is

    - missing: nobody listens for it any more, so its group is given away;
    - quiet: a client has just tried an unused port of its range, so it raises no alarm for a while.

    When nobody listens, the filter holds new clients back. Another node answers them, or this one, if the application
    is back soon: it may be restarted on all nodes at once.
    """

    def __init__(
        self,
        guard: KernelGuard,
        mark_unavailable: MarkUnavailable,
        emit: Callable[[Event], None],
        replayer: Replayer | None = None,
    ) -> None:
        """Prepare to watch this node's listeners through the filter's `guard`.

        `mark_unavailable(group, cause, count)` reports how many rules of a group are unserved, and `emit` logs an
        event. `replayer` gives an application that is back those of its clients that were held back.
        """
        self._rules: dict[int, Rule] = {}
        self._guard = guard
        self._mark_unavailable = mark_unavailable
        self._emit = emit
        self._replayer = replayer
        self._relieved = GuardClients()
        self._timer: asyncio.TimerHandle | None = None
        self._quiet: dict[int, asyncio.TimerHandle] = {}
        """Ranges with an unused port that a client tried, and when they may raise an alarm again."""
        self.missing: dict[int, int] = {}
        """The rules, by index, for which nothing listens on this node any more, and since when (CLOCK_BOOTTIME)."""
        self.unanswered: set[int] = set()
        """Rules by index that farmd's probes find unserved here, but served elsewhere. They weigh as missing ones."""

    def start(self) -> None:
        """Make the filter watch the listeners, and start reading its alarms."""
        self._update_filter()
        asyncio.get_running_loop().add_reader(self._guard.fileno(), self._on_alarm)

    def stop(self) -> None:
        """Stop watching listeners. The filter holds no more clients back, since nobody would read its alarms."""
        asyncio.get_running_loop().remove_reader(self._guard.fileno())
        self._guard.watch((), (), ())
        if self._timer is not None:
            self._timer.cancel()
        self._forget_quiet()

    def _forget_quiet(self) -> None:
        """Cancel the timers of all port ranges whose alarms are muted, and forget those ranges."""
        for timer in self._quiet.values():
            timer.cancel()
        self._quiet.clear()

    def set_rules(self, rules: Sequence[Rule], groups: int) -> None:
        """Switch to the filter's new `rules` and number of `groups`.

        A rule that had no listener, or failed its probes, keeps that state under its new index.
        """
        rules = with_listeners(rules)
        unanswered = {_service_key(self._rules[index]) for index in self.unanswered}
        self.unanswered = {rule.index for rule in rules if _service_key(rule) in unanswered}
        missing = {_service_key(self._rules[index]): since_ns for index, since_ns in self.missing.items()}
        self.missing = {rule.index: missing[_service_key(rule)] for rule in rules if _service_key(rule) in missing}
        self._forget_quiet()
        self._rules = {rule.index: rule for rule in rules}
        if missing or unanswered:
            for group in range(groups):  # Also one that has no rules any more: a module has taken them.
                self._report_group(group)
        self._update_filter()

    def set_unanswered(self, rules: Sequence[int]) -> None:
        """Set the indices of the rules whose probes fail on this node only, and report the groups that changed."""
        before, self.unanswered = self.unanswered, self._rules.keys() & set(rules)
        for group in sorted({self._rules[index].group for index in before ^ self.unanswered}):
            self._report_group(group)

    def listened(self, rules: Sequence[Rule]) -> set[int]:
        """Return the indices of the new `rules` for which an application has listened here under the old rules."""
        listened_services = {
            _service_key(rule) for rule in self._rules.values() if self._guard.has_listened(rule.index)
        }
        return {rule.index for rule in rules if _service_key(rule) in listened_services}

    def set_relievable_groups(self, groups: GuardClients) -> None:
        """Record the `groups` whose clients other nodes could take, so that the filter holds those clients back."""
        self._relieved = groups
        self._update_filter()

    def _update_filter(self) -> None:
        """Tell the filter which rules to watch, which may raise an alarm, and whose clients to hold back."""
        # Some ports of a range may be unused for good, so its clients are not held back while the rule is served.
        served_single_ports = {
            index for index, rule in self._rules.items() if len(rule.ports) == 1 and index not in self.missing
        }
        hold = served_single_ports | set(filter(self._should_hold_clients, self.missing))
        self._guard.watch(self._rules, self._rules.keys() - self.missing.keys() - self._quiet.keys(), hold)

    def _should_hold_clients(self, index: int) -> bool:
        """Return whether to hold back new clients of the rule `index`, which has lost its listener.

        That is so if another node could take the rule's group, or within `_RESTART_NS` of the loss, when a restart may
        still answer them.
        """
        return self._rules[index].group in self._relieved.groups or boot_ns() - self.missing[index] < _RESTART_NS

    def _report_group(self, group: int) -> None:
        """Tell the membership protocol how many rules of `group` have no listener, or fail their
        probes on this node.
        """
        missing = sum(self._rules[index].group == group for index in self.missing.keys() | self.unanswered)
        self._mark_unavailable(group, Unavailability.NO_LISTENER, missing)

    def _on_alarm(self) -> None:
        """Read the filter's alarms, and mark the rules that they name as having lost their listener."""
        self._mark_missing(self._guard.alarms())

    def examine(self, rules: Sequence[int]) -> None:
        """Check the rules with the indices `rules`, which farmd has found unserved, and mark those without a listener.

        Their groups are then reported as unavailable. This covers the time before a client comes and raises the
        filter's alarm.
        """
        watched = self._rules.keys() & set(rules)
        self._mark_missing({index for index in watched if not self._is_served(self._rules[index], unsure=True)})

    def _mark_missing(self, rules: set[int]) -> None:
        """Record that the rules with the indices `rules` have lost their listener, and start polling for its return.

        Reports their groups as unavailable, updates the filter and logs an event for each. A port range that still has
        a listener is only kept from raising alarms for `_RANGE_AGAIN_S`.
        """
        lost = []
        for index in sorted(rules & self._rules.keys() - self.missing.keys() - self._quiet.keys()):
            rule = self._rules[index]
            if len(rule.ports) > 1 and self._is_served(rule, unsure=True):
                self._quiet[index] = asyncio.get_running_loop().call_later(_RANGE_AGAIN_S, self._unmute_range, index)
                continue
            self.missing[index] = boot_ns()
            lost.append(rule)
        # Tell the core once for each group: an application may have hundreds of rules, and the lease runs meanwhile.
        for group in sorted({rule.group for rule in lost}):
            self._report_group(group)
        if lost:
            self._update_filter()
        for rule in lost:
            self._emit(Event(EventType.SERVICE_LOST, f"nothing listens on {rule.place} any more", {"rule": rule.name}))
        if self.missing and self._timer is None:
            self._poll_later()

    def _unmute_range(self, index: int) -> None:
        """Let a client at an unused port of the range rule `index` raise an alarm again."""
        del self._quiet[index]
        self._update_filter()

    def _is_served(self, rule: Rule, *, unsure: bool) -> bool:
        """Return whether a listener serves `rule`, or farmd has found that NAT does.

        Also True if the filter has no record of a listener for the rule. If the kernel cannot be asked, the result is
        the value of `unsure`.
        """
        if not self._guard.has_listened(rule.index):
            return True
        try:
            return is_served(rule.protocol, rule.vip, rule.ports)
        except KernelError:
            return unsure

    def _poll_later(self, after_s: float = _POLL_EVERY_S) -> None:
        self._timer = asyncio.get_running_loop().call_later(after_s, self._poll)

    def _poll(self) -> None:
        """Find missing listeners that are back, replay their waiting clients, and report their groups.

        The filter is told too, so that it raises an alarm when they next disappear.
        """
        self._timer = None
        begin_ns = boot_ns()
        served = [index for index in self.missing if self._is_served(self._rules[index], unsure=False)]
        back = [(self._rules[index], self.missing.pop(index)) for index in served]
        if back:
            self._update_filter()
        for group in sorted({rule.group for rule, _ in back}):
            if self._replayer is not None:
                self._replayer.answer(group, min(since for rule, since in back if rule.group == group) - _RESTART_NS)
        for rule, since_ns in back:
            gone_ms = (boot_ns() - since_ns) // 1_000_000
            text = f"something listens on {rule.place} again, after {gone_ms / 1000:.1f} s"
            self._emit(Event(EventType.SERVICE_BACK, text, {"rule": rule.name, "gone_ms": gone_ms}))
        for group in sorted({rule.group for rule, _ in back}):
            self._report_group(group)
        if self.missing:
            self._update_filter()  # The time for holding clients back may be over.
            self._poll_later(max(_POLL_EVERY_S, _REST * (boot_ns() - begin_ns) / 1e9))


def _service_key(rule: Rule) -> tuple[Address, Protocol, range]:
    """Return the VIP, protocol and ports of `rule`, which identify it even when rules are renumbered."""
    return rule.vip, rule.protocol, rule.ports
