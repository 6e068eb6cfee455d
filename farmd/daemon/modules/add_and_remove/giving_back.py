# SPDX-License-Identifier: Apache-2.0
"""Remembers which of a module's services ran before the module, and brings that back when it is removed.

It works on this node alone, so it is the same for every way in which a module goes, and for a node that was away.
A module of mode mirror is left to `RemovedMirrors`, because its services may run only where its data count.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.giving_back import SERVICES_NOT_GIVEN_BACK
from farmd.config.farm.values import FarmConfig
from farmd.config.module import store
from farmd.config.module.folder import load_any
from farmd.config.module.values import ModuleConfig
from farmd.daemon.changes.mirror_ends import applied_modules
from farmd.daemon.modules.stand_down import absent_module, belongs_to_module, stop_if_loaded
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.daemon.runtime.routes import ApiRoute
from farmd.host import systemd
from farmd.model.cluster.nodes import Role
from farmd.model.module_options import KeptServicesData
from farmd.model.runtime.callers import AccessRole
from farmd.modules import memory
from farmd.modules.absent import AbsentModule

_FILE = "ran-before.json"
_AGAIN_S = 10.0

RanBefore = dict[str, bool | None]
"""By unit. None: release 7227c079 has added the module, so nobody knows, and the unit is left as it is."""


class ServicesGivenBack(Controller):
    """Starts what ran before a removed module, and stops what only ran for it."""

    name = "services given back"
    tolerates = ()

    def __init__(self, config: FarmConfig, emit: EmitEvent) -> None:
        super().__init__(emit)
        self.routes = (
            ApiRoute("/v1/kept-services", "KeptServices", self._show_kept, "POST", AccessRole.ADMIN, is_command=False),
        )
        self._config = config
        self._folder = config.state_dir / "modules"
        modules = config.modules if config.me.role is Role.NODE else ()
        self._modules = [module for module in modules if module.is_on(config.me.name)]
        self._former: dict[str, AbsentModule | None] = {}
        """The removed modules that are still to be given back, each with what stops farmd's own part of it."""

    def prepare(self) -> None:
        """Record what runs for new modules, and find the removed ones. Call before any module begins."""
        if not systemd.present():
            return
        asyncio.run(self._record_all())
        names = {file.parent.name for file in self._folder.glob(f"*/{_FILE}")}
        names -= {module.name for module in self._config.modules}
        # A folder may be missing because the disk was full.
        for name in sorted(names - applied_modules(self._config)) if names else ():
            if _is_stopped_by_person(memory.load(self._folder / name)):
                self._record_of(name).try_remove()
            else:
                self._former[name] = self._own_part(name)

    async def step(self) -> StepResult:
        """Give the services of all removed modules back, and try again where that fails."""
        findings = []
        for name in list(self._former):
            try:
                await self._give_back(name)
            except (FarmError, OSError) as error:
                cause = error.cause if isinstance(error, FarmError) else reason_and_file(error)
                findings.append(SERVICES_NOT_GIVEN_BACK(removed=name, me=self._config.me.name, cause=cause))
        return StepResult(findings, again_s=_AGAIN_S if findings else UNTIL_WOKEN)

    async def _record_all(self) -> None:
        for module in self._modules:
            with suppress(FarmError, OSError):  # The next farmd then records that nobody knows.
                await self._record(module)

    async def _record(self, module: ModuleConfig) -> None:
        file = self._record_of(module.name)
        recorded = file.read()
        units = [] if module.pair else _users_units(module)
        if recorded.keys() == set(units):
            return
        managed = memory.load(file.path.parent).services
        ran_before: RanBefore = {}
        for unit in units:
            if unit in recorded or unit in managed:
                ran_before[unit] = recorded.get(unit)
            else:
                state = await systemd.show(unit)
                ran_before[unit] = state.runs or state.has_job  # At a boot it may not have started yet.
        file.path.parent.mkdir(parents=True, exist_ok=True)
        file.try_write(ran_before)

    def _own_part(self, name: str) -> AbsentModule | None:
        """Return the removed module `name` without the user's units; None if another module has taken those over."""
        with suppress(FarmError):
            module = load_any(store.previous_version(self._config.path, name))
            if not any(map(self._is_taken_over, module.services)):
                own_units = tuple(filter(belongs_to_module, module.services))
                return absent_module(self._config, replace(module, services=own_units), self._emit)
        return None

    async def _give_back(self, name: str) -> None:
        if (own_part := self._former[name]) is not None:
            for timer in own_part.config.timers:
                await stop_if_loaded(timer.service)
            if own_part.may_run:
                await own_part.stop()
            memory.forget(self._folder / name)
            self._former[name] = None
        file = self._record_of(name)
        ran_before = {unit: has_run for unit, has_run in file.read().items() if not self._is_taken_over(unit)}
        for unit in reversed(ran_before):
            if ran_before[unit] is False:
                await stop_if_loaded(unit)
        for unit in filter(ran_before.get, ran_before):
            await systemd.start(unit)
        file.try_remove()
        del self._former[name]
        self._emit("module.let_go", f"{name} is no longer a module: its services are as before", {"module": name})

    def _is_taken_over(self, unit: str) -> bool:
        present = (other.removesuffix(".service") for module in self._modules for other in module.services)
        return unit.removesuffix(".service") in present

    def _record_of(self, name: str) -> StateFile[RanBefore]:
        return StateFile(self._folder / name / _FILE, {})

    async def _show_kept(self, *, units: list[str] | None = None) -> KeptServicesData:
        """Return the services of each module that would run on after its removal, and which of `units` do not run."""
        down = []
        for unit in units or () if systemd.present() else ():
            if not (await systemd.show(unit)).runs:
                down.append(unit)
        kept = await asyncio.to_thread(self._kept_by_module)
        modules = sorted(await asyncio.to_thread(applied_modules, self._config))
        return KeptServicesData(kept=kept, down=down, modules=modules, farm_toml=str(self._config.path.absolute()))

    def _kept_by_module(self) -> dict[str, list[str]]:
        return {
            module.name: kept_services(module, self._record_of(module.name).read(), self._folder / module.name)
            for module in self._modules
        }


def kept_services(module: ModuleConfig, ran_before: Mapping[str, bool | None], folder: Path) -> list[str]:
    """Return the units of `module` that run on after its removal; for a mirror, if this node is its primary.

    `folder` has the module's state.
    """
    remembered, units = memory.load(folder), _users_units(module)
    if _is_stopped_by_person(remembered):
        return []
    if module.pair:
        return units
    runs = remembered.wanted and not remembered.rests
    return [unit for unit in units if (runs if ran_before.get(unit) is None else ran_before[unit])]


def _users_units(module: ModuleConfig) -> list[str]:
    if module.application or module.proxy:
        return []
    return [unit for unit in module.services if not belongs_to_module(unit)]


def _is_stopped_by_person(remembered: memory.ModuleMemory) -> bool:
    return remembered.wanted is False and not remembered.trouble
