# SPDX-License-Identifier: Apache-2.0
"""Looks for rules whose clients come to this server although nobody serves them here."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from time import monotonic

from farmd.base.files.state_file import StateFile
from farmd.base.net.tcp_probe import refusal
from farmd.cluster.engine.calls import SetSilent
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.filter.control import Filter
from farmd.config.farm.values import FarmConfig
from farmd.daemon.policy.health import no_listener_text, unserved
from farmd.daemon.runtime.controller import EmitEvent
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.net.listeners import Listener
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.network.rules import Protocol, Rule
from farmd.model.runtime.events import EventType

_TRY_S, _CONNECT_S = 10.0, 0.5
"""How often a service without a socket is tried, and for how long."""


class ListenerMemory:
    """Remembers the rules for which a program has listened on this server, or should listen.

    When the application is gone, the filter drops new clients of these rules instead of refusing them (`ebpf/guard.h`).
    It must not do so for other rules: a port that NAT publishes never has a listener. The filter learns the rules by
    itself, but forgets them at a reboot and when the rules change. So they are kept in the state folder, too, and farmd
    notices an application that does not come up after a reboot. An application that has never run here is noticed
    because its port refuses this server's own connections.
    """

    def __init__(self, folder: Path, rules: Sequence[Rule], set_listened: Callable[[int, bool], None]) -> None:
        """Load the remembered rules from `folder`, and tell the filter by calling `set_listened(rule.index, True)`."""
        self._file = StateFile[list[str]](folder / "listened.json", [], lambda text: sorted(set(json.loads(text))))
        self._rules = rules
        self._set_listened = set_listened
        self._known = set(self._file.read())
        for rule in self._rules:
            if _rule_key(rule) in self._known:
                set_listened(rule.index, True)

    def see(self, silent: Collection[Rule]) -> None:
        """Record that every rule except those in `silent` has a listener now."""
        self._store(self._known | {_rule_key(rule) for rule in self._rules if rule not in silent})

    def miss(self, rules: Collection[Rule]) -> None:
        """Record that `rules` should have a listener: neither a socket nor NAT serves them on this node."""
        self._store(self._known | {_rule_key(rule) for rule in rules})

    def forget(self, rules: Collection[Rule]) -> None:
        """Forget `rules`: NAT now leads their clients to a service, so they need no listener."""
        self._store(self._known - {_rule_key(rule) for rule in rules})

    def _store(self, known: set[str]) -> None:
        """Make `known` the keys of the rules that need a listener. If that is a change, update the
        filter and the file.
        """
        if known == self._known:
            return
        for rule in self._rules:
            if _rule_key(rule) in known ^ self._known:
                self._set_listened(rule.index, _rule_key(rule) in known)
        self._known = known
        self._file.try_write(sorted(known))  # The filter knows anyway; the file matters only after a reboot.


def _rule_key(rule: Rule) -> str:
    udp = "/udp" * (rule.protocol is Protocol.UDP)  # TCP has no suffix, as in older files.
    return f"{rule.vip} {rule.ports_text}{udp}"


class UnservedRules:
    """Finds rules without a service on this node, and remembers them from one check to the next."""

    def __init__(
        self,
        config: FarmConfig,
        filter_: Filter | None,
        engine: EngineSupervisor,
        listeners: Callable[[], Collection[Listener]],
        emit: EmitEvent,
    ) -> None:
        self._config = config
        self._engine = engine
        self._listeners = listeners
        self._emit = emit
        self.silent: tuple[Rule, ...] = ()
        """Rules that have clients on this node, but no service."""
        self.unreported: tuple[Rule, ...] = ()
        """The silent rules that the engine does not report as missing, because they never had a listener here."""
        self.led: tuple[Rule, ...] = ()
        """Rules without a socket here, whose VIP accepted a test connection: NAT leads them to a service."""
        self._missed: tuple[Rule, ...] = ()
        """Rules that were reported as silent and still have no service. Their clients may be elsewhere by now."""
        self._tried: dict[Rule, tuple[bool | None, float]] = {}
        self._moving = {group.index for group in config.groups if group.name in config.single}
        self._listener_memory = None
        if filter_ is not None:
            self._listener_memory = ListenerMemory(config.state_dir, config.rules, filter_.generations.set_listened)

    async def poll(self) -> None:
        """Find the rules that have clients but no service on this node, and report them to the engine.

        Updates `silent`, `unreported` and `led`. Emits an event when a rule that the engine does not report falls
        silent, and when it is served again.
        """
        empty = unserved(self._config, self._config.rules, await asyncio.to_thread(self._listeners))
        if self._listener_memory is not None:
            self._listener_memory.see(empty)
        missing: Collection[int] = ()
        without_socket = empty
        if empty:
            report = await self._engine.report()
            has_clients = _has_clients(report, self._config)
            empty = await self._without_nat_served(empty, has_clients)
            # When an application ends, the engine learns only of the port that a client tried first. Tell it the rest.
            gone = {rule.group for rule in self._config.rules if rule.index in report.missing} - self._moving
            silent_indexes = {
                rule.index
                for rule in empty
                if has_clients(rule) or rule.group in gone or self._gets_clients_soon(report, rule)
            }
            if silent_indexes - report.missing.keys():  # Do not wait for a client: at night none may come.
                await self._engine.call(SetSilent(sorted(silent_indexes)))
                report = await self._engine.report()
            missing = report.missing
        self.led = tuple(rule for rule in without_socket if rule not in empty)
        self.silent = empty and tuple(filter(has_clients, empty))
        self.unreported = tuple(rule for rule in self.silent if rule.index not in missing)
        for rule in self.unreported:
            if rule not in self._missed:
                self._emit(EventType.SERVICE_SILENT, no_listener_text(self._config, rule), {"rule": rule.name})
        for rule in self._missed:
            if rule not in empty:
                self._emit(EventType.SERVICE_HEARD, f"rule {rule.name}: a node serves it again", {"rule": rule.name})
        self._missed = tuple(rule for rule in empty if rule in self._missed or rule in self.unreported)

    def _gets_clients_soon(self, report: EngineReport, rule: Rule) -> bool:
        """Return whether this node waits to join the view, and will then get clients of `rule`.

        The peers must know of a missing service before that.
        """
        me = self._config.me.id
        is_in = report.view is not None and me in report.view.members
        has_share = self._config.weights[rule.group].get(me, 0) > 0 and rule.group not in self._moving
        return not is_in and has_share and report.unavailability(me, rule.group) is Unavailability.NONE

    async def _without_nat_served(
        self, empty: tuple[Rule, ...], has_clients: Callable[[Rule], bool]
    ) -> tuple[Rule, ...]:
        """Return those of the rules `empty`, which have no socket here, that NAT does not lead to a service either.

        Only a test connection can tell, and its result is remembered for the filter. A module with one owner is tested
        only if `has_clients` says that its clients come to this node.
        """
        # Skip a module that runs on another server now: that server would answer.
        testable = [rule for rule in empty if rule.group not in self._moving or has_clients(rule)]
        answers = {rule: await self._answers(rule) for rule in testable}
        led = [rule for rule, answer in answers.items() if answer]
        if self._listener_memory is not None:
            self._listener_memory.forget(led)
            self._listener_memory.miss([rule for rule, answer in answers.items() if answer is False])
        return tuple(rule for rule in empty if rule not in led)

    async def _answers(self, rule: Rule) -> bool | None:
        """Return True if a test connection to the VIP of `rule` is accepted, and False if it is refused.

        Returns None after another error, and for UDP rules and port ranges, which are not tested. The result is cached
        for `_TRY_S`.
        """
        answered, at_s = self._tried.get(rule, (None, -_TRY_S))
        if monotonic() - at_s >= _TRY_S:
            answered = None
            if rule.protocol is Protocol.TCP and len(rule.ports) == 1:
                error = await refusal(rule.vip, rule.port, _CONNECT_S)
                answered = True if error is None else False if isinstance(error, ConnectionRefusedError) else None
            self._tried[rule] = answered, monotonic()
        return answered


def _has_clients(report: EngineReport, config: FarmConfig) -> Callable[[Rule], bool]:
    """Return a function that says whether this node gets a rule's clients, according to `report`.

    That needs a lease, and a weight in the rule's group. Without clients, a rule needs no service on this node.
    """
    view = report.view if report.has_lease else None
    return lambda rule: view is not None and view.weight(rule.group, config.me.id) > 0
