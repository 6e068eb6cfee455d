# SPDX-License-Identifier: Apache-2.0
"""Works out what a standby drill of a module starts in its sandbox, and how it queries the application."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import replace

from farmd.base.findings.catalogue.trials import NO_STANDBY_TEST, NO_STANDBY_TEST_OF_GUESTS
from farmd.base.phrases import listed
from farmd.config import libvirt_guests, stacks
from farmd.config.farm.values import THIS_NODE
from farmd.config.module.proxying import STATIC_UNIT_PREFIX
from farmd.config.module.values import CheckKind, CheckPhase, ModuleAction
from farmd.host import command, systemd
from farmd.mirror.connection.agent_calls import TrialRequest
from farmd.mirror.sandbox.job import DrillProgram, SandboxApplication, SandboxJob, SandboxUnit
from farmd.model.migrations import RehearsalOrder
from farmd.modules.supervisor import ModuleSupervisor
from farmd.modules.templates import catalogue

WHOLE_SCRIPT = "trial"
QUERY_SCRIPT = "trial_query"
_START_SCRIPTS = ("prestart", "start_both", "start_prim")
_NEEDS = ("Requires", "BindsTo", "Requisite")
_DEPENDENCIES = (*_NEEDS, "Wants", "After")
_SHOWN = (*_DEPENDENCIES, "Id", "FragmentPath", "DropInPaths", "ActiveState", "Triggers", "TriggeredBy", "ExecStart")
_RUNS_GUESTS = re.compile(r"[/ =]((podman|docker)(-compose)?|nerdctl|k3s|lxc-start|systemd-nspawn|virsh|qemu-\S+) ")
_GUEST_UNITS = ("farm-vm@", stacks.UNIT_PREFIX, libvirt_guests.UNIT_PREFIX)
_ASK_S = 30.0

_Properties = dict[str, list[str]]


def bare_job(supervisor: ModuleSupervisor) -> SandboxJob:
    """Return a sandbox job for the module of `supervisor` that only clones its replicas and starts nothing."""
    config, environment = supervisor.config, supervisor.scripts.environment
    assert config.pair is not None
    request = TrialRequest("", config.guard.script_s, environment, config.pair.user_ids, config.pair.group_ids)
    return SandboxJob(request, is_drill=False)


async def job_of(supervisor: ModuleSupervisor, reached: Callable[[str], str]) -> SandboxJob:
    """Return the sandbox job of a module's standby drill: its own script, a drill program, or its services.

    `reached` maps a VIP to the local address at which the application is reached. Raises NO_STANDBY_TEST if the module
    cannot have a drill, and other FarmErrors or OSError.
    """
    config = supervisor.config
    scripts = supervisor.scripts
    request = bare_job(supervisor).request
    if scripts.has(WHOLE_SCRIPT):
        return SandboxJob(replace(request, script=(config.scripts / WHOLE_SCRIPT).read_text(errors="replace")))
    if program := supervisor.workload.drill_program:
        return SandboxJob(request, program=DrillProgram(program, config.name))
    application = await _application(supervisor, reached)
    query = catalogue.drill_script(config.services)
    if scripts.has(QUERY_SCRIPT):
        query = (config.scripts / QUERY_SCRIPT).read_text(errors="replace")
    environment = dict(scripts.environment)
    for _, host, port in application.ports[:1]:
        environment |= {"TRIAL_HOST": host, "TRIAL_PORT": str(port)}
    return SandboxJob(replace(request, script=query, environment=environment), application)


async def rehearsal_job(
    supervisor: ModuleSupervisor, reached: Callable[[str], str], order: RehearsalOrder
) -> SandboxJob:
    """Return the sandbox job for `order` on the module's data: a database's server, or an application's own."""
    server = None if supervisor.config.application else await _application(supervisor, reached)
    return SandboxJob(bare_job(supervisor).request, server, rehearsal=order)


async def _application(supervisor: ModuleSupervisor, reached: Callable[[str], str]) -> SandboxApplication:
    """Return the units, ports and checks with which the sandbox runs the module's application.

    `reached` maps a VIP to the local address at which the application is reached. Raises FarmError if the module has no
    services, systemd is absent, or the services run containers or virtual machines.
    """
    config = supervisor.config
    about = {"module": config.name, "script": config.scripts / WHOLE_SCRIPT}
    # The scripts of a SafeKit package start its units.
    names = config.services or [unit for unit in config.units if catalogue.is_database(unit)]
    names = [unit for unit in names if not unit.startswith(STATIC_UNIT_PREFIX)]  # Only a start writes its settings.
    if not names or not systemd.present():
        raise NO_STANDBY_TEST.error(**about)
    services = [await _properties(unit) for unit in names]
    units = await _with_dependencies(services)
    for name, unit in units.items():
        if _RUNS_GUESTS.search(" ".join(unit["ExecStart"])) or name.startswith(_GUEST_UNITS):
            raise NO_STANDBY_TEST_OF_GUESTS.error(unit=name, **about)
    absent = [
        needed for unit in units.values() for key in _NEEDS for needed in _programs(unit[key]) if needed not in units
    ]
    absent += [f"module {check.target}" for check in config.checks if check.kind is CheckKind.MODULE]
    absent += [f"bin/{script}" for script in _START_SCRIPTS if supervisor.scripts.has(script)]
    absent += [agent.agent for agent in config.application_agents]
    hosts = {host: reached(host) for host in (*map(str, config.vips), THIS_NODE)}
    return SandboxApplication(
        services=tuple(unit["Id"][0] for unit in services),
        units={name: _for_sandbox(unit, list(units)) for name, unit in units.items() if unit["FragmentPath"]},
        # The application need not listen on every port of a range.
        ports=tuple(
            (rule.protocol, hosts[str(rule.vip)], rule.ports[0]) for rule in config.rules if len(rule.ports) == 1
        ),
        checks=tuple(
            replace(check, slow_s=None)  # A trial has less of the server than the real application.
            for check in config.checks
            if check.phase is CheckPhase.RUNNING and check.action is not ModuleAction.NONE
            if check.endpoint()[0] in hosts
        ),
        reached=hosts,
        doubt=f"a drill runs without {listed(sorted(set(absent)))}" if absent else "",
        is_self_contained=all(map(catalogue.is_database, names)),
        owner=supervisor.workload.data_owner,
    )


async def _with_dependencies(services: Sequence[_Properties]) -> dict[str, _Properties]:
    """Return `services`, their sockets, and the services that a real start would start with them, by name."""
    by_name = {unit["Id"][0]: unit for unit in services}
    waiting = list(services)
    for unit in waiting:
        for name in _programs([dependency for key in (*_NEEDS, "Wants", "TriggeredBy") for dependency in unit[key]]):
            if name in by_name:
                continue
            other = await _properties(name)
            is_own_socket = name in unit["TriggeredBy"]
            runs = other["ActiveState"] == ["active"]
            if is_own_socket and runs:
                unit["Wants"].append(name)
            if is_own_socket or not (runs or other["Triggers"]):
                by_name[name] = other
                waiting.append(other)
    return by_name


def _programs(units: Sequence[str]) -> list[str]:
    """Return the services and sockets among `units`, without those of systemd and farmd."""
    return [
        unit for unit in units if unit.endswith((".service", ".socket")) and not unit.startswith(("systemd-", "farm"))
    ]


def _for_sandbox(unit: _Properties, present: Sequence[str]) -> SandboxUnit:
    """Return the unit files of `unit` for the sandbox, with only its dependencies on the units named in `present`."""
    dependencies = {key: tuple(name for name in unit[key] if name in present) for key in _DEPENDENCIES}
    return SandboxUnit((*unit["FragmentPath"], *unit["DropInPaths"]), dependencies)


async def _properties(unit: str) -> _Properties:
    argv = ["systemctl", "show", f"--property={','.join(_SHOWN)}", "--", unit]
    properties: _Properties = {key: [] for key in _SHOWN}
    for line in (await command.run(argv, "Install systemd", _ASK_S)).checked().splitlines():
        key, _, value = line.partition("=")
        # systemctl quotes a list's item that has a backslash, as an escaped instance does.
        properties.setdefault(key, []).extend(word.strip('"').replace("\\\\", "\\") for word in value.split())
    return properties
