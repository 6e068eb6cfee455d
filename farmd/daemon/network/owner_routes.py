# SPDX-License-Identifier: Apache-2.0
"""Keeps the routes and routing rules of the modules that this node owns, and removes those of all others."""

from __future__ import annotations

import math
import time

from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.modules import ROUTE_NOT_SET
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import ModuleRoute
from farmd.daemon.policy.health import owned_modules
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.net.changes import KernelChanges
from farmd.host.vips import owner_routes
from farmd.model.runtime.events import EventType
from farmd.modules.takeover.single_owner import PATIENCE_S

_REST_FACTOR = 20
"""After a pass over all routes it rests this many times as long: a busy router's kernel always has news."""


class OwnerRoutes(Controller):
    """Sets the routes of the modules that this node owns, and restores those that something else has removed."""

    name = "routes"
    every_s = 0.5
    wakes_on = (EventType.VIEW_STARTED, EventType.LEASE_REGAINED)
    tolerates = (FarmError, OSError)

    def __init__(self, config: FarmConfig, engine: EngineSupervisor, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._config = config
        self._engine = engine
        self._file = StateFile[list[tuple[str, bool]]](config.run_dir / "owner-routes.json", [])
        """The routes that were added, so that the next farmd removes one that its module no longer has."""
        self._added = {ModuleRoute(*fields) for fields in self._file.read()}
        self._failures: dict[ModuleRoute, str] = {}
        self._changes = KernelChanges()
        self._leased_s = time.monotonic()
        self._rests_until_s = -math.inf

    def after_run(self) -> None:
        """Stop listening to the kernel. The routes stay."""
        self._changes.close()

    async def step(self) -> StepResult:
        """Add the routes of the modules that this node owns, remove the others, and repair after kernel changes."""
        if not (self._added or any(module.routes for module in self._config.modules)):
            return StepResult(again_s=UNTIL_WOKEN)
        report = await self._engine.report()
        now_s = time.monotonic()
        if report.has_lease:
            self._leased_s = now_s
        is_out = now_s - self._leased_s > PATIENCE_S
        if not (is_out or (report.has_lease and self._engine.goes_by_our_config(report))):
            return StepResult()
        owned = owned_modules(self._config, report)
        wanted = {
            ModuleRoute(configured.ip, configured.is_rule): module.name
            for module in owned
            for configured in module.routes
        }
        if has_changed := wanted.keys() != self._added:
            for route in self._added - wanted.keys():
                await owner_routes.remove(route)
            self._added = set(wanted)
            self._file.try_write([(added.ip, added.is_rule) for added in wanted])
        if has_changed or (wanted and now_s >= self._rests_until_s and self._changes.may_have_happened(now_s)):
            self._failures = {route: await owner_routes.ensure(route) for route in wanted}
            self._rests_until_s = now_s + _REST_FACTOR * (time.monotonic() - now_s)
        return StepResult(
            [
                ROUTE_NOT_SET(module=module, what="rule" if route.is_rule else "route", words=route.ip, cause=cause)
                for route, module in wanted.items()
                if (cause := self._failures.get(route))
            ]
        )
