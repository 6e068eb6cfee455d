# SPDX-License-Identifier: Apache-2.0
"""Prepares this node for its libvirt guests, finds what would stop their failover, and clears up after a removal."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path
from typing import Protocol, cast

from farmd.base.errors import reason_and_file
from farmd.base.findings.catalogue import libvirt_guests as findings
from farmd.base.net.codec import to_json
from farmd.config.farm.values import FarmConfig
from farmd.config.libvirt_guests import DEFINITION_FILE
from farmd.config.module.values import ModuleConfig
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.daemon.runtime.routes import ApiRoute
from farmd.host import systemd, writes
from farmd.model.cluster.nodes import Role
from farmd.model.libvirt_needs import GuestNeeds, GuestObstaclesData
from farmd.model.runtime.callers import AccessRole
from farmd.model.runtime.events import ModuleEventType
from farmd.modules.libvirt import definition, node_files
from farmd.modules.libvirt.virsh import Domain
from farmd.modules.machine import ModuleState, Readiness

_COMPARE_S = 60.0
"""So often a standby looks for an edit in its own libvirt. A change in the replica is seen at the next step."""


class Standbys(Protocol):
    """Says of which modules this node is the standby."""

    def standing_of(self, name: str) -> tuple[ModuleState, Readiness]:
        """Return the state and readiness of the module `name` on this node."""

    def standby_replica(self, name: str) -> Path | None:
        """Return where the first directory of the module `name` lies if this node is its ready standby; else None."""


class LibvirtGuests(Controller):
    """Looks after the modules with a `[libvirt]` table. farmd restarts when those change."""

    name = "guests"
    every_s = 2.0
    wakes_on = (ModuleEventType.STANDBY,)

    def __init__(self, config: FarmConfig, standbys: Standbys, emit: EmitEvent) -> None:
        super().__init__(emit)
        self.routes = (
            ApiRoute("/v1/guest-needs", "GuestNeeds", _obstacles, "POST", AccessRole.ADMIN, is_command=False),
        )
        self._config = config
        self._me = config.me.name
        self._standbys = standbys
        modules = config.modules if config.me.role is Role.NODE else ()
        self._modules = [module for module in modules if module.libvirt and module.is_on(self._me)]
        self._taken: dict[str, tuple[int, int]] = {}
        """By module, when its definition was written, and the period in which this standby has last taken it."""

    async def step(self) -> StepResult:
        """Write each guest's settings, define the guests of which this node is the standby, and forget former ones."""
        if not systemd.present():
            return StepResult(again_s=UNTIL_WOKEN)
        found = []
        for task in (self._write_settings, self._follow_primary):  # A guest's fence waits for its settings.
            for module in self._modules:
                try:
                    await asyncio.to_thread(task, module)
                except OSError as error:
                    cause = reason_and_file(error)
                    found.append(findings.GUEST_NOT_DEFINED(module=module.name, node=self._me, cause=cause))
        recorded = await asyncio.to_thread(definition.recorded_modules)
        for name in sorted(recorded - {module.name for module in self._modules}):
            try:
                if any(module.name == name and module.libvirt for module in self._config.modules):
                    # It runs on two other nodes now, although this one may have been its primary when it was lost.
                    await asyncio.to_thread(definition.mark_as_copy, name)
                await asyncio.to_thread(definition.forget, name)
            except OSError as error:
                found.append(findings.GUEST_LEFT_OVER(guest=name, node=self._me, cause=reason_and_file(error)))
        return StepResult(found, again_s=None if self._modules or found else UNTIL_WOKEN)

    def _write_settings(self, module: ModuleConfig) -> None:
        """Tell the unit of `module` what the configuration says, once its group is in force. Raises OSError."""
        assert module.libvirt is not None
        assert module.pair is not None
        for group in self._config.groups:
            if group.name == module.name:
                places = (module.libvirt.domain, module.pair.directories[0], self._me)
                settings = node_files.GuestSettings(*places, group.index, str(self._config.pin_dir))
                if node_files.load_settings(module.name) != settings:
                    node_files.write_value(settings, node_files.settings_file(module.name))

    def _follow_primary(self, module: ModuleConfig) -> None:
        """Define the guest of `module` as its replica has it, if this node is the standby. Raises OSError."""
        assert module.libvirt is not None
        state, _ = self._standbys.standing_of(module.name)
        if state is ModuleState.SECOND:  # The module can be removed before the replica is up to date.
            definition.mark_as_copy(module.name)
        replica = self._standbys.standby_replica(module.name)
        if replica is None or not (replica / DEFINITION_FILE).exists():
            self._taken.pop(module.name, None)
            return
        version = ((replica / DEFINITION_FILE).stat().st_mtime_ns, int(time.monotonic() / _COMPARE_S))
        if self._taken.get(module.name) != version:
            definition.GuestDefinition(module.name, Domain(module.libvirt.domain), replica).take_as_standby()
            self._taken[module.name] = version


async def _obstacles(body: GuestNeeds) -> GuestObstaclesData:
    """Return why this node could not run a guest."""
    return cast(GuestObstaclesData, await writes.ask("farmd.modules.libvirt", "examine", json.dumps(to_json(body))))
