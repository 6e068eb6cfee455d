# SPDX-License-Identifier: Apache-2.0
"""Stops all that farmd has started on a node that has left its cluster, or was removed from it. No data is deleted.

Nothing here knows a feature. Each module is stopped by its own transition, and then every unit of farmd that belongs to
a module: those are all instances of a template `farm-*@`. The mirrors come last, because the applications need them.
The modules stay wanted, so a node that joins again starts them.

`python -m farmd.daemon.modules.stand_down FARM_TOML` does the same without a daemon, for the removal of the package.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue.leaving import NODE_STILL_RUNS, NODE_STOPPING
from farmd.base.log import log
from farmd.config.farm import reader
from farmd.config.farm.values import FarmConfig
from farmd.config.mirror.reader import MODULE_KEYS
from farmd.config.module.values import ModuleConfig, ModuleMode
from farmd.control.access import application_secrets
from farmd.daemon.mirrors import registers
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.modules.fence import ApplicationGroups
from farmd.daemon.modules.file_agents import shared_paths
from farmd.daemon.modules.job_freezer import JobFreezer
from farmd.daemon.runtime.context import DaemonContext
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.host import command, systemd
from farmd.modules.absent import OWN_UNITS, AbsentModule
from farmd.modules.apps import layout

_AGAIN_S = 3.0
_PREPARING_FOR_SHUTDOWN = (
    *("busctl", "get-property", "org.freedesktop.login1", "/org/freedesktop/login1"),
    *("org.freedesktop.login1.Manager", "PreparingForShutdown"),
)


class StandDown(Controller):
    """Runs only on a node that has left. A node that joins again gets a new daemon, which ends this controller."""

    name = "stand-down"
    tolerates = ()

    def __init__(self, config: FarmConfig, daemon: DaemonContext) -> None:
        super().__init__(daemon.emit)
        self._config, self._launcher = config, daemon.launcher
        self._mirrors = next(controller for controller in daemon.controllers if isinstance(controller, Mirrors))
        self._has_stopped = False
        self._failure = ""
        self._is_removed = False

    async def step(self) -> StepResult:
        """Stop everything, and try again until that has succeeded."""
        if await self._is_shutting_down():
            # systemd stops all in the right order. The mirrors must stay wanted, to start early at the next boot.
            return StepResult(again_s=_AGAIN_S)
        try:
            await stop_modules(self._config, self._emit)
            await self._stop_mirrors()
            # The register service keeps this node's votes on primary records, as long as it is a member.
            if self._is_removed and systemd.present():
                await systemd.stop(registers.UNIT, None)
        except (FarmError, OSError) as error:
            self._failure = reason_and_file(error)
            return StepResult(again_s=_AGAIN_S)
        if not self._has_stopped:
            self._emit("leave.stopped", f"{self._config.me.name} has stopped all that farmd had started there")
        self._has_stopped, self._failure = True, ""
        return StepResult()

    async def show(self) -> ControllerStatus:
        """Report what is still being stopped, or why that fails."""
        me = self._config.me.name
        if self._failure:
            return ControllerStatus(findings=[NODE_STILL_RUNS(me=me, cause=self._failure)])
        if self._has_stopped:
            return ControllerStatus()
        units: list[str] = []
        with suppress(FarmError):
            units = await _module_units("deactivating")
        return ControllerStatus(findings=[NODE_STOPPING(me=me, units=units)])

    def forget_cluster(self) -> None:
        """This node was removed: delete the applications' secrets, and stop what only a member runs. Raises OSError."""
        self._is_removed = True
        state_dir = self._config.state_dir
        for file in layout.secrets_file("*", state_dir).parent.glob("*"):
            file.unlink()
        (state_dir / application_secrets.FILE).unlink(missing_ok=True)
        (self._config.run_dir / "secrets-in-use.json").unlink(missing_ok=True)
        self.wake()

    async def _stop_mirrors(self) -> None:
        """Stop the modules' mirrors. A standalone mirror needs no cluster, and runs on."""
        for name in self._mirrors.of_modules(self._config.state_dir / MODULE_KEYS):
            status = await self._mirrors.status(name)
            if status["wanted"] or status["role"] != "stopped":
                await self._mirrors.stop(name)

    async def _is_shutting_down(self) -> bool:
        if not systemd.present():
            return False
        with suppress(FarmError, TimeoutError):
            # `farm-drain` leaves the cluster while logind still holds the shutdown back.
            end = await command.run(list(_PREPARING_FOR_SHUTDOWN), "Install systemd", _AGAIN_S)
            return end.output.strip() == "b true" or await self._launcher.is_shutting_down()
        return False


async def stop_modules(config: FarmConfig, emit: EmitEvent) -> None:
    """Stop all modules of this node, and then the units that serve them, but no mirror. Raises FarmError or OSError."""
    modules = [module for module in config.modules if module.is_on(config.me.name)]
    await _finish_all(*(stop_module(config, module, emit) for module in modules))
    await _stop_module_units()


def absent_module(config: FarmConfig, module: ModuleConfig, emit: EmitEvent) -> AbsentModule:
    """Return what can stop `module`, which has no supervisor. It reads the module's state now."""

    def emit_about(kind: str, text: str, cause: str = "", more: Mapping[str, object] | None = None) -> None:
        emit(kind, f"{module.name} {text}", {"module": module.name})

    folder = config.state_dir / "modules" / module.name
    return AbsentModule(module, folder, config.api_socket, config.me.name, emit_about)


async def stop_module(config: FarmConfig, module: ModuleConfig, emit: EmitEvent) -> None:
    """Stop what farmd has started for `module`, which has no supervisor. Raises FarmError or OSError."""
    absent = absent_module(config, module, emit)
    # As after any loss of the lease: another node takes the instance over, and cannot wait for its end here.
    may_run_elsewhere = module.mode is ModuleMode.LIGHT and sum(module.is_on(node.name) for node in config.nodes) > 1
    units = [timer.service for timer in module.timers] if systemd.present() else []
    if may_run_elsewhere:
        await _finish_all(*map(systemd.kill, units))
    if absent.may_run:
        if may_run_elsewhere:
            await absent.kill()
        JobFreezer().follow(await ApplicationGroups(absent, is_own=True).folders())  # A frozen process cannot stop.
        if module.application:  # All at once, or a worker would take new jobs while another finishes its last.
            units += absent.config.services
        await _finish_all(*map(stop_if_loaded, units))
        await absent.stop()
    else:
        await _finish_all(*map(stop_if_loaded, units))


def belongs_to_module(unit: str) -> bool:
    """Return whether `unit` is one that farmd starts for its modules, other than a mirror's."""
    is_instance = unit.startswith(OWN_UNITS) and "@" in unit and not unit.startswith("farm-mirror")
    return is_instance or unit.startswith(layout.UNIT_PREFIX) or f"{unit}.service" == shared_paths.UNIT


async def _module_units(states: str) -> list[str]:
    units = await systemd.running(f"{OWN_UNITS}*", states) if systemd.present() else []
    return list(filter(belongs_to_module, units))


async def _stop_module_units() -> None:
    units = await _module_units("active,activating,deactivating,reloading")
    await _finish_all(*(stop_if_loaded(f"{unit}.service") for unit in units))


async def stop_if_loaded(unit: str) -> None:
    """Stop `unit` within its own time limit, in which a worker finishes its job."""
    if (await systemd.show(unit)).active not in ("inactive", "failed"):
        await systemd.stop(unit, None)


async def _finish_all(*works: Awaitable[None]) -> None:
    """Run `works` side by side to their ends, and then raise the first error."""
    for outcome in await asyncio.gather(*works, return_exceptions=True):
        if outcome is not None:
            raise outcome


def stop_without_daemon(farm_toml: Path) -> None:
    """Stop the modules of the node with `farm_toml`, and only log a failure. Not for a running event loop."""

    def emit(kind: str, text: str, data: Mapping[str, object] | None = None) -> None:
        log("farmd", kind, text)

    try:
        if not reader.without_farm(farm_toml):
            asyncio.run(stop_modules(reader.load(farm_toml), emit))
    except (FarmError, OSError) as error:
        emit("leave.stop_failed", f"some modules may still run here: {reason_and_file(error)}")
    with suppress(FarmError):  # farm.toml may be gone, or have an error.
        asyncio.run(_stop_module_units())


if __name__ == "__main__":
    stop_without_daemon(Path(sys.argv[1]))
