# SPDX-License-Identifier: Apache-2.0
"""The local API's paths below /v1/modules."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from dataclasses import asdict, replace
from functools import partial
from ipaddress import ip_address
from typing import Any, cast

from starlette.requests import Request

from farmd.base.findings.catalogue.api import (
    NOT_A_PORT,
    NOT_A_RESOURCE,
    NOT_A_SEVERITY,
    NOT_A_STATE,
    NOT_A_VIP,
    OUT_OF_RANGE,
)
from farmd.base.findings.catalogue.footprint import LOSES_DATA, STANDBY_LACKS, WRITES_OUTSIDE
from farmd.base.findings.catalogue.stacks import STACK_USAGE
from farmd.base.findings.finding import Finding, Severity
from farmd.base.net.codec import to_json
from farmd.base.privacy import private
from farmd.base.terminal import printable_line
from farmd.config import stacks
from farmd.config.farm.values import FarmConfig
from farmd.config.module.reach import refuse_unfit_clients
from farmd.daemon.modules.add_and_remove import plan as module_plan
from farmd.daemon.modules.command_plans import backup_plan
from farmd.daemon.modules.journal import module_journal
from farmd.daemon.modules.manager import ModuleManager
from farmd.daemon.modules.on_mirrors.owners import ParentsData, ids_here, parents_here
from farmd.daemon.modules.requests import CommandBody, DirectoriesBody, OwnerNamesBody
from farmd.daemon.modules.standby_readiness.footprint import InstallationData, installation
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute, Query
from farmd.host import containers, writes
from farmd.model.answers import (
    CatalogueData,
    DirectoriesData,
    ModuleFitnessData,
    Operation,
    OutputData,
    PlanData,
    ProblemData,
)
from farmd.model.containers import ContainerNeeds, LackingData
from farmd.model.migrations import RehearsalData, RehearsalOrder
from farmd.model.mirror_change import MirrorChangePlan, OwnerIdsData
from farmd.model.module_options import MirrorOptions, ReadyOptions
from farmd.model.plans import Consent
from farmd.model.rolling import CheckOutcomes
from farmd.model.runtime.callers import AccessRole
from farmd.model.runtime.resources import ResourceState
from farmd.modules.backup_record import BackupRecord
from farmd.modules.check_now import check_now
from farmd.modules.templates import catalogue
from farmd.modules.templates.widening import with_reach

ADMIN, CONTROL = AccessRole.ADMIN, AccessRole.CONTROL
_LONGEST_CHECKS_MS = 600_000
_SEVERITIES = ("info", "warning", "error")


def paths(host: ModuleManager, config: FarmConfig, nodes: ClusterNodes) -> tuple[ApiRoute, ...]:
    """Return the API routes for modules, which are answered by the module manager `host`."""

    async def command(module: str, verb: str, body: CommandBody, consent: Consent) -> Prepared:
        """Give a command to a module on this node, such as start, stop, restart or switchover."""
        # The cause also becomes a part of the module's state.
        return await host.prepare(module, verb, printable_line(body.cause), consent.accept, force=body.force)

    async def run_checks(*, within_ms: int = 0, modules: list[str] | None = None) -> CheckOutcomes:
        """Run the checks that decide about clients now, and return what each has seen.

        Failing checks are repeated for `within_ms`. Without `modules`: those that serve shared files.
        """
        if not 0 <= within_ms <= _LONGEST_CHECKS_MS:
            span = f"whole number from 0 to {_LONGEST_CHECKS_MS}"
            raise OUT_OF_RANGE.error(name="within_ms", text=within_ms, span=span)
        names = host.serving_shared_files() if modules is None else list(map(str, modules))
        return CheckOutcomes(checks=await check_now(list(map(host.supervisor, names)), within_ms / 1000))

    async def set_resource(module: str, *, resource: str = "", state: str = "") -> Operation:
        """Set the state of one of a module's resources. Called by the module's scripts."""
        if state not in tuple(ResourceState):
            raise NOT_A_STATE.error(state=repr(state), known=ResourceState)
        if "." not in resource:
            raise NOT_A_RESOURCE.error(resource=repr(resource))
        host.supervisor(module).checks.set_resource_state(resource, ResourceState(state))
        return Operation(accepted=True, text=f"{resource} is {state}")

    async def say(module: str, *, severity: str = "info", text: str = "") -> Operation:
        """Record an event with a message from one of a module's scripts."""
        if severity not in _SEVERITIES:
            raise NOT_A_SEVERITY.error(severity=repr(severity), known=_SEVERITIES)
        scripts, text = host.supervisor(module).scripts, private(text[:2000])
        if severity == "error":
            scripts.record_error(text)
        host.emit_about(module, f"module.script_{severity}", f"says: {text}")
        return Operation(accepted=True, text="recorded")

    async def plan(
        module: str,
        *,
        vip: str = "",
        service: str = "",
        ports: str = "",
        with_: str = "",
        directories: str = "",
        image: str = "",
        to: str = "",
        to_is_new: bool = False,
        hosts: str = "",
        allow_from: str = "",
    ) -> PlanData:
        """Return what adding a module from a template would write. For an empty field, use what this node has."""
        try:
            ip_address(vip)
        except ValueError:
            raise NOT_A_VIP.error(vip=repr(vip)) from None
        wanted = ReadyOptions(
            vip, service, _parse_ports(ports), with_, _lines(directories), image, to, hosts=_lines(hosts)
        )
        allowed = tuple(allow_from.replace(",", " ").split())
        wanted = replace(wanted, allow_from=allowed, is_vip_outside=ip_address(vip) in config.outside_vips)
        refuse_unfit_clients(wanted)
        failing = [name for name, supervisor in host.supervisors.items() if not supervisor.serving]
        failing += [to.partition(":")[0]] if to_is_new else []
        return with_reach(await module_plan.plan(module, wanted, config, nodes, failing), wanted)

    async def plan_change(
        module: str,
        *,
        add: str = "",
        drop: str = "",
        exclude: str = "",
        include: str = "",
        image: str = "",
        with_: str = "",
    ) -> MirrorChangePlan:
        """Plan a change of a module's mirror.

        `add`, `drop`, `exclude` and `include` have one directory or pattern on each line.
        """
        wanted = MirrorOptions(_lines(add), _lines(drop), _lines(exclude), _lines(include), image, with_)
        return await host.plan_change(module, wanted)

    async def owner_ids(body: OwnerNamesBody) -> OwnerIdsData:
        """Return the numeric ids that the named users and groups have on this node."""
        return await ids_here(_lines(body.users), _lines(body.groups))

    async def parents(body: DirectoriesBody) -> ParentsData:
        """Return the owners and modes of the folders above the named directories on this node."""
        return await parents_here(_lines(body.directories))

    async def weigh(body: DirectoriesBody) -> DirectoriesData:
        """Return the size and origin of the data in the named directories on this node."""
        return await module_plan.measure_directories(_lines(body.directories), config.path)

    async def examine_mirror(request: Request, *, directories: str, with_: str, mirror_port: int) -> Mapping[str, Any]:
        """Return what a new mirror of `directories`, one a line, would do to the data on the other node."""
        services = request.query_params.getlist("service")
        return await module_plan.examine_mirror(_lines(directories), with_, mirror_port, config, nodes, services)

    async def survey_containers(body: containers.ContainerOwner) -> Mapping[str, Any]:
        """Return what a new mirror's containers on this node write outside it, or refuse the mirror."""
        return asdict(await containers.require_fit_containers(body))

    async def output(request: Request, module: str) -> OutputData:
        """Return the output of a module's scripts from `offset` on; by default its last 4 KiB."""
        offset = Query(request, {"run", "offset"}).number("offset", int, -4096)
        return host.supervisor(module).scripts.output(request.query_params.get("run", ""), offset)

    async def backup_record(module: str, body: BackupRecord) -> Mapping[str, Any]:
        """Merge the other node's record of backups, and return the newer of the two."""
        backups = host.trial(module).backups
        return backups.merge_peer_record(body) if backups else {}

    async def back_up(module: str) -> Prepared:
        """Have this standby or primary make a backup now. The module's status tells when it has ended."""
        trial = host.trial(host.supervisor(module).config.name)
        trial.refuse_backup()
        return Prepared(backup_plan(module, config.me.name), trial.back_up)

    async def allow_backups(module: str) -> Operation:
        """Confirm the data of a new mirror, so that its backups begin."""
        if backups := host.trial(module).backups:
            await backups.allow()
        return Operation(accepted=True, text=f"{module} may be backed up")

    async def rehearse(module: str, body: RehearsalOrder) -> RehearsalData:
        """Have this standby rehearse a migration on a clone of its replica. Repeat the call until it has a result."""
        result = await host.trial(module).rehearse(body)
        return RehearsalData(result=dict(to_json(result)) if result else None)

    return (
        ApiRoute("/v1/modules/{module}/rehearsal", "Rehearsal", rehearse, "PUT", ADMIN, is_command=False),
        ApiRoute("/v1/modules/{module}/output", "ModuleOutput", output, least=ADMIN),
        ApiRoute("/v1/modules/{module}/journal", "ModuleJournal", partial(module_journal, host), least=ADMIN),
        ApiRoute("/v1/checks", "CheckOutcomes", run_checks, "POST", CONTROL, is_command=False),
        ApiRoute("/v1/container-needs", "ContainerNeeds", _container_needs, "POST", is_command=False),
        ApiRoute("/v1/catalogue", "ModuleCatalogue", partial(_catalogue, host)),
        ApiRoute("/v1/catalogue/{module}", "ModulePlan", plan, "POST", is_command=False),
        ApiRoute("/v1/directories", "Directories", weigh, "POST", ADMIN, is_command=False),
        ApiRoute("/v1/mirror-plan", "MirrorPlan", examine_mirror, "POST", ADMIN, is_command=False),
        ApiRoute("/v1/container-data", "ContainerData", survey_containers, "POST", ADMIN, is_command=False),
        ApiRoute("/v1/directory-parents", "DirectoryParents", parents, "POST", ADMIN, is_command=False),
        ApiRoute("/v1/owner-ids", "OwnerIds", owner_ids, "POST", ADMIN, is_command=False),
        ApiRoute("/v1/modules/{module}/change-plan", "MirrorChangePlan", plan_change, "POST", ADMIN, is_command=False),
        ApiRoute("/v1/modules/{module}/change", "MirrorChange", lambda module: host.change_state(module)),
        ApiRoute("/v1/modules/{module}/change", "Operation", partial(_change, host), "POST", ADMIN),
        ApiRoute("/v1/modules", "ModuleList", lambda: host.modules()),
        ApiRoute("/v1/modules/{module}", "Module", lambda module: host.module(module)),
        ApiRoute("/v1/modules/{module}/clients", "ModuleClients", lambda module: host.clients(module), least=ADMIN),
        ApiRoute("/v1/modules/{module}/fitness", "ModuleFitness", partial(_fitness, host)),
        ApiRoute("/v1/modules/{module}/agents", "ModuleFitness", partial(_agents, host)),
        ApiRoute("/v1/modules/{module}/footprint", "ModuleFootprint", partial(_footprint, host), least=CONTROL),
        ApiRoute("/v1/modules/{module}/installation", "ModuleInstallation", partial(_installation, host), least=ADMIN),
        ApiRoute("/v1/modules/{module}/stamp", "ModuleStamp", partial(_stamp, host), least=ADMIN),
        ApiRoute("/v1/modules/{module}/backup-record", "BackupRecord", backup_record, "POST", is_command=False),
        ChangeRoute("/v1/modules/{module}/backup", "Backup", back_up, least=CONTROL),
        ApiRoute("/v1/modules/{module}/allow-backups", "Operation", allow_backups, "POST"),
        ApiRoute("/v1/modules/{module}/before-update", "Operation", partial(_before_update, host), "POST"),
        ApiRoute("/v1/modules/{module}/resources", "Operation", set_resource, "POST", is_command=False),
        ApiRoute("/v1/modules/{module}/say", "Operation", say, "POST", is_command=False),
        ChangeRoute("/v1/modules/{module}/{verb}", "Operation", command, least=CONTROL),
    )


async def _container_needs(body: ContainerNeeds) -> LackingData:
    """Return which of the named images and paths this node lacks, and whether its engine can be used."""
    if body.engine not in stacks.ENGINES:
        raise STACK_USAGE.error(subject="engine", cause="it is not known", step="Name docker or podman")
    try:
        return cast(LackingData, await writes.ask("farmd.modules.compose.needs", json.dumps(to_json(body))))
    except TimeoutError:
        return LackingData(engine_fault=f"{body.engine} does not answer", images=[], paths=[])


async def _catalogue(host: ModuleManager) -> CatalogueData:
    """Return the module templates, and which of their applications run on this node without a module."""
    entries = catalogue.entries()
    taken = {unit for supervisor in host.supervisors.values() for unit in supervisor.config.services}
    running_here = await catalogue.running_template_units(taken)
    modes = {entry.name: entry.mode for entry in entries}
    return CatalogueData(modules={entry.name: entry.title for entry in entries}, modes=modes, here=running_here)


async def _change(host: ModuleManager, module: str) -> Operation:
    """Begin to change a module's mirror to what its module.toml names."""
    await host.pair(host.supervisor(module).config.name).change.begin()
    return Operation(accepted=True, text=f"the mirror of {module} changes as its module.toml says")


async def _fitness(host: ModuleManager, module: str) -> ModuleFitnessData:
    """Check what would keep this node from taking a mirror module over."""
    pair = host.pair(module)
    check = pair.readiness.check_as_standby() if pair.is_standby() else pair.readiness.missing_service_text()
    trial = host.trial(module)
    missing, failure, blocked = await asyncio.gather(check, trial.known_failure(), pair.readiness.blocked_mirror())
    return ModuleFitnessData(missing=missing or failure or host.agents_unfit(module), blocked=blocked)


async def _agents(host: ModuleManager, module: str) -> ModuleFitnessData:
    """Return what the last probes of a standby's OCF agents have found. Unlike `_fitness`, this runs no check."""
    return ModuleFitnessData(missing=host.agents_unfit(module), blocked="")


async def _footprint(host: ModuleManager, module: str) -> dict[str, list[ProblemData]]:
    """Check now what the standby lacks of this primary's application, and return the problems."""
    pair = host.pair(module)
    await pair.footprint.errors()
    lacks = (finding for finding in pair.findings() if any(kind.matches(finding) for kind in STANDBY_LACKS))
    return {
        "problems": [finding.as_problem() for finding in lacks if finding.kind.severity is Severity.ERROR],
        "unreplicated": [finding.as_problem() for finding in _unreplicated(host, module)],
    }


def _unreplicated(host: ModuleManager, module: str) -> list[Finding]:
    """Return this primary's findings about data that the standby does not get."""
    findings = []
    for finding in host.pair(module).findings():
        kinds = LOSES_DATA if finding.kind.severity is Severity.ERROR else WRITES_OUTSIDE
        if any(kind.matches(finding) for kind in kinds):
            findings.append(finding)
    return findings


async def _stamp(host: ModuleManager, module: str) -> dict[str, object]:
    """Return the fingerprint of what a standby drill depends on and only this primary can see."""
    stamp = await host.trial(module).primary_fingerprint()
    return {**stamp, "has_unreplicated": bool(_unreplicated(host, module))}


async def _installation(host: ModuleManager, module: str) -> InstallationData:
    """Return the digests of a module's settings and its package versions on this node."""
    update = host.pair(module).update
    return {**await installation(host.supervisors[module].config), "updating": update.is_under_way()}


async def _before_update(host: ModuleManager, module: str) -> Operation:
    """Switch a module over because dpkg is about to update its application on this node, or refuse."""
    pair = host.pair(module)
    await pair.update.follow()
    await pair.update.refuse_move(await pair.footprint.standby_installation(), pair.peer)
    return await host.command(module, "swap", "its package is updated")


def _parse_ports(text: str) -> tuple[str, ...]:
    """Parse the ports in `text`, such as "80 53/udp", into "PORT/PROTOCOL". Raises FarmError for an invalid one."""
    ports = tuple(f"{word}/tcp" if word.isdecimal() else word for word in text.split())
    for port in ports:
        if not re.fullmatch(r"[1-9][0-9]{0,4}/(tcp|udp)", port):
            raise NOT_A_PORT.error(port=repr(port))
    return ports


def _lines(text: str) -> tuple[str, ...]:
    return tuple(filter(None, text.split("\n")))
