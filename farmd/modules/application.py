# SPDX-License-Identifier: Apache-2.0
"""Starts and stops a module's application: its agents, units and scripts, in the order of the transition table."""

from __future__ import annotations

import asyncio
import shlex
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, TimedOut, reason
from farmd.base.findings.catalogue.files import WORKS_OUTSIDE_MIRROR
from farmd.base.lack import is_lack
from farmd.base.phrases import counted, said_of
from farmd.config import libvirt_guests
from farmd.config.module import store
from farmd.config.module.folder import load_any
from farmd.config.module.values import ModuleConfig, ModuleMode
from farmd.host import cgroups, datafolders, processes, shell, systemd
from farmd.host.unit_groups import UnitGroups
from farmd.modules.decisions import worker_checks
from farmd.modules.kinds.choosing import workload_of
from farmd.modules.machine import RUNNING, ScriptCall, Transition, WaitReason
from farmd.modules.ocf.application import ApplicationAgents
from farmd.modules.scripts import ScriptRunner
from farmd.modules.templates import catalogue

_START, _STOP = "start_both", "stop_both"
"""The steps at which services are started and stopped."""
_ILL_S = 20.0
"""The stop timeout of a service that is unhealthy. Podman and Docker wait ten seconds before they kill a container. An
application with mirrored files may have much to write, so it gets as long as a script, but is killed earlier if it uses
next to no processor time for `_ILL_S`.
"""
_POLLS_S = (0.0, 0.1, 0.4, 1.0, 3.0)
"""The waits before each poll of a service's working directory: not every unit says when it has begun."""
_BUSY_NS = 100_000_000
"""A service that uses less processor time than this within `_ILL_S` counts as hung."""
_SLOW_S = 5.0
"""People are notified of a stop that has taken so long."""
_KILL_S = 5.0
"""After a unit's own stop time, systemd gets this long to kill it."""


class ApplicationRunner:
    """Runs the scripts, services and OCF agents of a module's state transitions, one transition at a time."""

    def __init__(
        self,
        config: ModuleConfig,
        scripts: ScriptRunner,
        emit: Callable[[str, str, str], None],
        agents: ApplicationAgents,
        before_start: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Prepare to run the application of the module `config`.

        `emit` reports an event, given its type, its text and its cause. `before_start` is awaited before each start of
        the whole application.
        """
        self._agents = agents
        self._config = config
        self._scripts = scripts
        self._emit = emit
        self._workload = workload_of(config)
        self._databases = {unit for unit in config.services if catalogue.is_database(unit)}
        self._workers = {check.target for check in worker_checks(config)}
        self._groups = UnitGroups()
        self._stopping: tuple[float, str] | None = None
        """When the running stop of a service began, and what to report about it."""
        self.is_stopping = False
        """A service is being stopped, within a limit of time."""
        self._before_start = before_start
        """Called before the whole application starts; not before a restart of only some of its services."""

    @property
    def slow_stop(self) -> WaitReason | None:
        """The explanation and advice for a mirror module's service that has been stopping for 5 s or more; else None.

        No node serves meanwhile.
        """
        if self._stopping is None or time.monotonic() - self._stopping[0] < _SLOW_S:
            return None
        step = f"Wait, or run `farmctl module stop --force {self._config.name}`: the service then ends as in a crash"
        return WaitReason(self._stopping[1], step)

    @property
    def guest_progress(self) -> WaitReason | None:
        """How far the start or the stop of the module's guest is; None if there is none."""
        progress = self._workload.progress()
        return WaitReason(progress) if progress else None

    async def run_transition(self, row: Transition, only: Sequence[str], *, ill: bool, saves: bool = False) -> str:
        """Run all steps of the transition `row`, and return the failure of a step that had to succeed, or "".

        `only` limits a restart to these services; empty means all. `ill` says that the application is unhealthy. With
        `strict_scripts`, a start ends at its first failure. A stop always goes on, so that the rest stops, too. If
        farmd lacks a process, a descriptor or memory for a start, that error is raised. With `saves`, a stop saves the
        module's guest instead of shutting it down.
        """
        if saves:
            with suppress(FileNotFoundError):  # The guest's unit has ended.
                libvirt_guests.move_mark(self._config.name).touch()
        for call in row.scripts:
            try:
                failure = await self._run_transition_step(call, row, only, ill=ill)
            except FarmError as error:
                if _is_start(call, row) and is_lack(error):
                    raise
                failure = said_of(error.subject, error.cause)
            if not failure:
                continue
            self._emit("module.script_failed", failure, failure)
            if _is_start(call, row) and self._config.strict_scripts:
                return failure
        return ""

    async def kill_application(self) -> None:
        """Kill the module's scripts, their child processes and its services, as `forcestop` does.
        Errors are ignored.
        """
        with suppress(FarmError):
            for group in self._workload.control_groups():
                cgroups.end_all_in(group)
            await self._scripts.group.kill()
        await asyncio.gather(*(systemd.kill(unit) for unit in self._config.own_units), return_exceptions=True)

    async def end_unhealthy(self, unit: str) -> None:
        """Stop the unhealthy service `unit` alone, and kill it if that fails or takes long. Raises FarmError."""
        try:
            with suppress(FarmError):
                await systemd.stop(unit, _ILL_S)
        except (OSError, RuntimeError) as error:
            if not is_lack(error):
                raise
        await self._kill_service(unit)

    async def _kill_service(self, unit: str) -> None:
        """Kill what is left of the service `unit`, also if this node cannot start a process. Raises FarmError.

        Otherwise the stop would count as done, and another node would start a single instance beside this one.
        """
        if unit in self._workers:  # systemctl itself may be killed for want of memory, which would pass unnoticed.
            await self._groups.kill(unit)
        try:
            await systemd.kill(unit)
        except (FarmError, OSError, RuntimeError) as error:
            if not is_lack(error):
                raise
            await self._groups.kill(unit)

    async def write_unit_overrides(self) -> None:
        """Write the systemd drop-ins with the module's settings for its services. Raises FarmError."""
        after = ""
        if self._config.mode is ModuleMode.MIRROR:
            # At a shutdown the service needs its files to the end, and the lease to close its clients' connections.
            after = f"farm-mirror@{self._config.name}.service farm-engine.service"
        for unit, settings in _overrides(self._config).items():
            await systemd.override(unit, settings, after)

    async def start_services(self) -> None:
        """Start the module's services that do not run yet. If a service does not start, its check reports that."""
        for unit in self._config.services:
            with suppress(FarmError):
                await self.start_service(unit)

    async def start_service(self, unit: str) -> None:
        """Start the service `unit` alone. Raises FarmError."""
        await systemd.start(unit)  # No time limit but the unit's own: a recovery may take hours.
        self._groups.note(unit)

    def adopt_services(self) -> None:
        """Note where the services run that an earlier farmd has started."""
        for unit in self._config.services:
            self._groups.note(unit)

    def emergency_stop_script(self) -> str:
        """Return a shell script that stops the application, for use when farmd no longer runs."""
        scripts, words = self._scripts, ["env", "-C", str(self._config.scripts)]
        stops = [name for name in ("stop_sec", "stop_prim", _STOP) if scripts.has(name)]
        lines = [f"systemctl stop --no-block -- {shlex.quote(unit)}" for unit in reversed(self._config.services)]
        for name in stops:
            stop = shlex.join(["timeout", "20", *words, f"./{name}", "ALONE", "STOP", "stop"])
            lines.append(shell.with_variables(stop, scripts.environment))
        lines += (agents := self._agents.stop_commands())
        if scripts.has(_START) or agents:
            lines.append(f"echo 1 >{shlex.quote(str(scripts.group.path / 'cgroup.kill'))}")
        return "\n".join([*lines, ""])

    async def end_services(self, units: Iterable[str], before: Callable[[], None] = lambda: None) -> list[str]:
        """Stop those of the systemd `units` that run, in reverse order, and return their names.

        `before` is called first if any unit runs. Raises FarmError.
        """
        if running_units := [unit for unit in units if (await systemd.show(unit)).runs]:
            before()
        for unit in reversed(running_units):
            await systemd.stop(unit, await self._planned_stop_s(unit))
        return running_units

    async def _run_transition_step(self, call: ScriptCall, row: Transition, only: Sequence[str], *, ill: bool) -> str:
        """Run the script `call` of the transition `row`. Return the failure's text, or "" on success.

        Before `start_both`, the module's OCF agents and services are started; after `stop_both`, they are stopped, or
        killed if `call` has `force`. `only` limits that to these services; empty means all, and the agents. `ill` says
        that the application is unhealthy, which shortens the wait for a stop.
        """
        services = [unit for unit in self._config.services if not only or unit in only]
        if call.name == _START:
            if self._before_start is not None and (self._config.application or services == [*self._config.services]):
                await self._before_start()
            if not only and (failure := await self._agents.start()):
                return failure
            for unit in services:
                try:
                    await self.start_service(unit)
                except FarmError as error:
                    if unit not in self._workers or is_lack(error):  # A worker's check reports its failure.
                        raise
            await self._require_mirrored_workdir()
        failure = await self._run_script(call, row, only)
        if call.name == _STOP:
            for unit in reversed(services):
                if call.force:
                    await self._kill_service(unit)
                else:
                    self.is_stopping = True
                    try:
                        with suppress(TimedOut):  # The second stop, by force, kills the service.
                            await self._stop_service(unit, ill=ill)
                    except (FarmError, OSError, RuntimeError) as error:
                        if not is_lack(error):
                            raise
                    finally:
                        self.is_stopping = False
            if call.force and (killed_count := await self._scripts.group.kill()):
                self._emit(
                    "module.ended", f"had to end {counted(killed_count, 'process', 'processes')} that did not stop", ""
                )
            if not only:
                failure = "; ".join(filter(None, (failure, await self._agents.stop(again=call.force))))
        return failure

    async def _stop_service(self, unit: str, *, ill: bool) -> None:
        """Stop the service `unit` gracefully. Raises TimedOut if it takes too long; the caller must then kill it.

        An unhealthy (`ill`) service gets at most 20 s. In a mirror module, such a service or a database may take longer
        as long as it uses the processor.
        """
        guard_s = self._config.guard.script_s
        if self._config.mode is not ModuleMode.MIRROR:
            await systemd.stop(unit, min(guard_s, _ILL_S) if ill else await self._planned_stop_s(unit))
            return
        if self._workload.is_saving():
            await systemd.stop(unit, None)
            return
        # A sound service may idle while it stops: it waits for a guest, or for a container outside of its unit.
        # A database does the work itself, and recovers from its log if it is killed.
        may_hang = ill or unit in self._databases
        idle = f", or after {_ILL_S:g} s in which it does nothing" if may_hang else ""
        text = f"{unit} has not stopped yet. farmd kills it {guard_s:g} s after the stop began{idle}"
        self._stopping = (time.monotonic(), text)
        try:
            if may_hang:
                await _stop_while_busy(unit, guard_s, is_database=unit in self._databases)
            else:
                await systemd.stop(unit, guard_s)
        finally:
            self._stopping = None

    async def _planned_stop_s(self, unit: str) -> float:
        """Return how long the healthy service `unit` may take to stop: as long as a script, or its own longer limit.

        A mirror module's service gets only the time of a script, because its standby waits meanwhile.
        """
        if self._config.mode is not ModuleMode.MIRROR:
            with suppress(FarmError):
                if stop_s := (await systemd.show(unit)).stop_s:
                    return max(self._config.guard.script_s, stop_s + _KILL_S)
        return self._config.guard.script_s

    async def _require_mirrored_workdir(self) -> None:
        """Raise FarmError if a mirror module's first service does not work in the replicated directory within about 5
        s.

        Does nothing for a module without the setting `works_in`.
        """
        pair = self._config.pair
        if pair is None or not pair.works_in or not self._config.services:
            return
        unit = self._config.services[0]
        for wait_s in _POLLS_S:
            await asyncio.sleep(wait_s)
            place = await datafolders.works_elsewhere((await systemd.show(unit)).main_pid, pair.works_in)
            if not place:
                return
        raise WORKS_OUTSIDE_MIRROR.error(unit=unit, path=place, replicated=pair.works_in)

    async def _run_script(self, call: ScriptCall, row: Transition, only: Sequence[str]) -> str:
        """Run the module's script `call`, if the module has it. Return the failure's text, or "" on success.

        The script's arguments are the states and action of `row`, and the services `only`, if any. If a start lacks a
        process, a descriptor or memory, that error is raised.
        """
        if not self._scripts.has(call.name):
            return ""
        arguments = [*(["force"] if call.force else []), row.source, row.target, row.action]
        arguments += ["-Services", ",".join(only)] if only else []
        try:
            return (await self._scripts.run(call.name, arguments, self._config.guard.script_s)).failure
        except (FarmError, OSError, RuntimeError, ValueError) as error:  # A stop goes on without its script.
            if _is_start(call, row) and is_lack(error):
                raise
            if isinstance(error, FarmError):
                return said_of(error.subject, error.cause)
            return f"{call.name} cannot be run: {reason(error)}"


async def remove_old_overrides(farm_toml: Path, names: Iterable[str], modules: Iterable[ModuleConfig]) -> None:
    """Remove the systemd drop-ins of the previous version of the modules `names`, unless `modules` need them."""
    needed = {unit for module in modules for unit in _overridden_units(module)}
    for name in names:
        with suppress(FarmError):  # The module has no earlier version.
            for unit in _overridden_units(load_any(store.previous_version(farm_toml, name))) - needed:
                await systemd.end_override(unit)


def _is_start(call: ScriptCall, row: Transition) -> bool:
    """Return whether the script `call` is part of starting the application in the transition `row`."""
    return row.target in RUNNING and call.name.startswith(("start_", "transition"))


def _overrides(config: ModuleConfig) -> dict[str, dict[str, str]]:
    """Return the settings that farmd adds to each unit's [Service] section. The module's own settings win."""
    if config.mode is ModuleMode.MIRROR:
        # Else: 1. MariaDB is killed, and systemd starts it again; 2. farmd stops it for a restart of its own, which
        # MariaDB ignores while it starts: it runs on for minutes, and serves nobody.
        defaults = {unit: {"Restart": "no"} for unit in config.units}
    else:
        defaults = {unit: {} for unit in config.unit_settings}
    for timer in config.timers:
        # Only for this type is an end by SIGTERM a failure. Deployments also leave such a unit alone.
        timeout = f"{timer.timeout_s:.3f}" if timer.timeout_s else "infinity"
        defaults[timer.service] = {
            "Type": "oneshot",
            "RemainAfterExit": "no",
            "Restart": "no",
            "TimeoutStartSec": timeout,
        }
    for unit in filter(systemd.init_script, config.services):
        # Many scripts only send a signal, and none at all if the PID file is gone.
        defaults.setdefault(unit, {})["KillMode"] = "control-group"
    return {unit: {**unit_defaults, **config.unit_settings.get(unit, {})} for unit, unit_defaults in defaults.items()}


def _overridden_units(config: ModuleConfig) -> set[str]:
    """Return the names, without `.service`, of the module's units that get a systemd drop-in."""
    return {unit.removesuffix(".service") for unit in _overrides(config)}


async def _stop_while_busy(unit: str, timeout_s: float, *, is_database: bool) -> None:
    """Stop the service `unit`, waiting for as long as it uses the processor, but for at most `timeout_s`.

    Raises TimedOut after that time, or after 20 s in which the service does next to nothing.

    While a database has child processes that last, only their time counts. PostgreSQL's main process goes on
    refusing clients, which looks like work, although a child that it waits for is frozen.
    """
    state = await systemd.show(unit)
    children = _children_used_ns(state) if is_database else {}
    while True:
        try:
            return await systemd.stop(unit, min(timeout_s, _ILL_S))
        except TimedOut:
            before, state = state, await systemd.show(unit)
            children_before, children = children, _children_used_ns(state) if is_database else {}
            lasting_ns = [children[pid] - children_before[pid] for pid in children.keys() & children_before.keys()]
            work_ns = sum(lasting_ns) if lasting_ns else state.used_ns - before.used_ns
            timeout_s -= _ILL_S
            if work_ns < _BUSY_NS or timeout_s <= 0:
                raise


def _children_used_ns(state: systemd.UnitState) -> dict[int, int]:
    """Return the processor time of each of a unit's processes but the main one."""
    pids = cgroups.processes_in(cgroups.mount() / state.cgroup.strip("/")) if state.cgroup else []
    return {pid: processes.used_ns(pid) for pid in pids if pid != state.main_pid}
