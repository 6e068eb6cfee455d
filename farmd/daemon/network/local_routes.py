# SPDX-License-Identifier: Apache-2.0
"""Programs on this server reach a module at its VIP, also while it runs on another server."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Mapping
from contextlib import suppress

from farmd.base.errors import FarmError, KernelError
from farmd.cluster.filter.control import Filter
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.policy.health import is_in_force
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.net.addresses import places
from farmd.host.vips import local_routes
from farmd.host.vips.local_routes import WayOut
from farmd.model.cluster.nodes import Role
from farmd.model.network.rules import Rule
from farmd.model.runtime.events import EventType
from farmd.modules.supervisor import ModuleSupervisor

_AGAIN_S = 20.0
"""Seconds between checks whether our routing rules were removed."""


def before_vips(config: FarmConfig) -> None:
    """Route local programs' packets for single-owner modules' VIPs to the network, before the VIPs go on lo.

    Only VIPs that are not on this host yet, as after a boot, are routed: no module serves here at such a VIP. Once the
    VIP is on lo, Linux would otherwise refuse these programs and reset their connections, until `LocalRoutes` knows
    where the module runs. Kernel errors are ignored.
    """
    rules = _rules_of(config, config.single)
    in_force = {module.name for module in config.modules if is_in_force(config, module)}
    with suppress(KernelError):  # `LocalRoutes` tries again, and reports a failure.
        present = places()
        if new := {rule for rule, name in rules.items() if name in in_force and rule.vip not in present}:
            way = WayOut(config.interfaces, config.me.addresses, config.shared_mac if config.filters else None)
            local_routes.follow(new, way, rules.keys() - new)


def _rules_of(config: FarmConfig, names: Collection[str]) -> dict[Rule, str]:
    groups = {group.index: group.name for group in config.groups}
    return {
        rule: groups[rule.group]
        for rule in config.rules
        if config.me.role is Role.NODE and groups[rule.group] in names and rule.vip in config.host_vips
    }


class LocalRoutes(Controller):
    """Tracks which modules run on other servers, and sets the kernel's routes to them."""

    name = "local routes"
    every_s = 1.0
    """The pause between steps. They repeat because the VIPs may get a different MAC address."""
    wakes_on = (EventType.VIEW_STARTED,)

    def __init__(
        self,
        config: FarmConfig,
        names: Collection[str],
        engine: EngineSupervisor,
        filter_: Filter | None,
        emit: EmitEvent,
    ) -> None:
        """Manage the routes to the modules `names`, each of which runs on one node at a time.

        A module's routes stay as they are until it is known whether the module runs on this node.
        """
        super().__init__(emit)
        self._config, self._engine, self._filter = config, engine, filter_
        self._rules = _rules_of(config, names)
        self._is_here: dict[str, bool] = {}
        self._done: tuple[dict[str, bool], WayOut] | None = None
        self._due_s = 0.0
        self._error = ""

    def set_is_here(self, name: str, is_here: bool) -> None:
        """Record whether the module `name` runs on this node, or is about to."""
        if self._is_here.get(name) is not is_here:
            self._is_here[name] = is_here
            self.wake()

    def watch(self, name: str, supervisor: ModuleSupervisor | None) -> None:
        """Follow the `supervisor` of the module `name` to learn whether it runs here. With None, it never does."""
        if supervisor is None:
            self.set_is_here(name, False)
        else:
            supervisor.subscribe(lambda: self.set_is_here(name, supervisor.machine.runs))

    async def step(self) -> StepResult:
        """Route local programs' packets to the modules that run on other nodes. The routes stay when farmd ends."""
        wanted = (
            dict(self._is_here),
            WayOut(self._config.interfaces, self._config.me.addresses, await self._destination_mac()),
        )
        if self._done is None or (self._rules and (wanted != self._done or time.monotonic() >= self._due_s)):
            await self._set_routes(*wanted)
            # After a failure, programs here are refused by this node instead of reaching the other one.
            self._done, self._due_s = wanted, time.monotonic() + (0 if self._error else _AGAIN_S)
        return StepResult(again_s=None if self._rules else UNTIL_WOKEN)

    async def _set_routes(self, is_here: Mapping[str, bool], way: WayOut) -> None:
        """Route the VIPs of the modules that run elsewhere out by `way`, and log a new failure.

        `is_here` says where each module runs. The routes of modules that it lacks stay as they are.
        """
        elsewhere = [rule for rule, name in self._rules.items() if is_here.get(name) is False]
        unsure = [rule for rule, name in self._rules.items() if name not in is_here]
        failure = ""
        try:
            await asyncio.to_thread(local_routes.follow, elsewhere, way, unsure)
        except KernelError as error:
            failure = f"programs on this node do not reach modules on other nodes: {error}"
        if failure and failure != self._error:
            self._emit(EventType.HOST_TROUBLE, failure)
        self._error = failure

    async def _destination_mac(self) -> bytes | None:
        """Return the MAC address to which local packets for VIPs are sent, or None if it is unknown.

        With directed forwarding any peer's MAC will do, because the peer forwards them.
        """
        if self._config.delivery is not Delivery.DIRECTED or self._filter is None or not self._rules:
            return self._engine.vips_at
        with suppress(FarmError):  # Without an engine the kernel keeps its present entry.
            view = (await self._engine.report()).view
            others = () if view is None else sorted(view.members - {self._config.me.id})
            return next((mac for node in others if (mac := self._filter.mac_of(node)) is not None), None)
        return None
