# SPDX-License-Identifier: Apache-2.0
"""The local API's paths below /v1/modules."""

from __future__ import annotations

import asyncio
import re
from ipaddress import ip_address

from starlette.requests import Request

from farmd.daemon.modules.footprint import InstallationData, installation
from farmd.daemon.modules.manager import ModuleManager
from farmd.daemon.modules.owners import ParentsData, ids_here, parents_here
from farmd.daemon.modules.requests import (
    ChangePlanBody,
    ChecksBody,
    CommandBody,
    DirectoriesBody,
    MessageBody,
    OwnerNamesBody,
    PlanBody,
    ResourceBody,
)
from farmd.daemon.runtime.routes import ApiRoute, Query
from farmd.findings.catalogue.api import (
    ACCEPT_NEEDS_ADMIN,
    NOT_A_PORT,
    NOT_A_RESOURCE,
    NOT_A_SEVERITY,
    NOT_A_STATE,
    NOT_A_VIP,
    OUT_OF_RANGE,
)
from farmd.findings.catalogue.footprint import STANDBY_LACKS
from farmd.findings.finding import Severity
from farmd.model.answers import DirectoriesData, ModuleFitnessData, Operation, OutputData, PlanData, ProblemData
from farmd.model.callers import AccessRole
from farmd.model.mirror_change import MirrorChangePlan, OwnerIdsData
from farmd.model.module_options import MirrorOptions, ReadyOptions
from farmd.model.resources import ResourceState
from farmd.model.rolling import CheckOutcomes

ADMIN, CONTROL = AccessRole.ADMIN, AccessRole.CONTROL
_LONGEST_CHECKS_MS = 600_000
_SEVERITIES = ("info", "warning", "error")


def paths(host: ModuleManager) -> tuple[ApiRoute, ...]:
    """All paths of modules."""

    async def command(request: Request, body: CommandBody) -> Operation:
        verb, accept = str(request.path_params["verb"]), body.accept
        if accept and not request.state.caller.role.may(AccessRole.ADMIN):
            raise ACCEPT_NEEDS_ADMIN.error(accept=accept, role=AccessRole.ADMIN)
        return await host.command(_name(request), verb, body.cause, accept, force=body.force)

    async def run_checks(_: Request, body: ChecksBody) -> CheckOutcomes:
        """Run the checks that decide about clients now, and say what each has seen."""
        if not 0 <= body.within_ms <= _LONGEST_CHECKS_MS:
            span = f"whole number from 0 to {_LONGEST_CHECKS_MS}"
            raise OUT_OF_RANGE.error(name="within_ms", text=body.within_ms, span=span)
        names = host.serving_shared_files() if body.modules is None else list(map(str, body.modules))
        return await host.run_checks(names, body.within_ms / 1000)

    async def set_resource(request: Request, body: ResourceBody) -> Operation:
        resource, state = body.resource, body.state
        if state not in tuple(ResourceState):
            raise NOT_A_STATE.error(state=repr(state), known=ResourceState)
        if "." not in resource:
            raise NOT_A_RESOURCE.error(resource=repr(resource))
        return await host.set_resource(_name(request), resource, ResourceState(state))

    async def say(request: Request, body: MessageBody) -> Operation:
        severity = body.severity
        if severity not in _SEVERITIES:
            raise NOT_A_SEVERITY.error(severity=repr(severity), known=_SEVERITIES)
        return await host.say(_name(request), severity, body.text[:2000])

    async def plan(request: Request, body: PlanBody) -> PlanData:
        return await host.plan(_name(request), _options(body))

    async def plan_change(request: Request, body: ChangePlanBody) -> MirrorChangePlan:
        add, drop, exclude, include = map(_lines, (body.add, body.drop, body.exclude, body.include))
        return await host.plan_change(
            _name(request), MirrorOptions(add, drop, exclude, include, body.image, body.with_)
        )

    async def owner_ids(_: Request, body: OwnerNamesBody) -> OwnerIdsData:
        return await ids_here(_lines(body.users), _lines(body.groups))

    async def parents(_: Request, body: DirectoriesBody) -> ParentsData:
        return await parents_here(_lines(body.directories))

    async def weigh(_: Request, body: DirectoriesBody) -> DirectoriesData:
        return await host.weigh(_lines(body.directories))

    async def output(request: Request) -> OutputData:
        query = Query(request, {"run", "offset"})
        return await host.output(
            _name(request), request.query_params.get("run", ""), query.number("offset", int, -4096)
        )

    return (
        ApiRoute("/v1/modules/{module}/output", "ModuleOutput", output),
        ApiRoute("/v1/checks", "CheckOutcomes", run_checks, "POST", CONTROL, is_command=False),
        ApiRoute("/v1/catalogue", "ModuleCatalogue", lambda _: host.catalogue()),
        ApiRoute("/v1/catalogue/{module}", "ModulePlan", plan, "POST", is_command=False),
        ApiRoute("/v1/directories", "Directories", weigh, "POST", ADMIN, is_command=False),
        ApiRoute("/v1/directory-parents", "DirectoryParents", parents, "POST", ADMIN, is_command=False),
        ApiRoute("/v1/owner-ids", "OwnerIds", owner_ids, "POST", ADMIN, is_command=False),
        ApiRoute("/v1/modules/{module}/change-plan", "MirrorChangePlan", plan_change, "POST", ADMIN, is_command=False),
        ApiRoute("/v1/modules/{module}/change", "MirrorChange", lambda ask: host.change_state(_name(ask))),
        ApiRoute("/v1/modules/{module}/change", "Operation", lambda ask: host.change(_name(ask)), "POST", ADMIN),
        ApiRoute("/v1/modules", "ModuleList", lambda _: host.modules()),
        ApiRoute("/v1/modules/{module}", "Module", lambda request: host.module(_name(request))),
        ApiRoute("/v1/modules/{module}/clients", "ModuleClients", lambda ask: host.clients(_name(ask)), least=ADMIN),
        ApiRoute("/v1/modules/{module}/fitness", "ModuleFitness", lambda request: _fitness(host, request)),
        ApiRoute("/v1/modules/{module}/agents", "ModuleFitness", lambda request: _agents(host, request)),
        ApiRoute("/v1/modules/{module}/footprint", "ModuleFootprint", lambda ask: _footprint(host, ask), least=CONTROL),
        ApiRoute(
            "/v1/modules/{module}/installation", "ModuleInstallation", lambda ask: _installation(host, ask), least=ADMIN
        ),
        ApiRoute(
            "/v1/modules/{module}/stamp", "ModuleStamp", lambda ask: host.trial(_name(ask)).primary_stamp(), least=ADMIN
        ),
        ApiRoute("/v1/modules/{module}/before-update", "Operation", lambda ask: _before_update(host, ask), "POST"),
        ApiRoute("/v1/modules/{module}/resources", "Operation", set_resource, "POST", is_command=False),
        ApiRoute("/v1/modules/{module}/say", "Operation", say, "POST", is_command=False),
        ApiRoute("/v1/modules/{module}/{verb}", "Operation", command, "POST", CONTROL),
    )


async def _fitness(host: ModuleManager, request: Request) -> ModuleFitnessData:
    pair = host.pair(_name(request))
    check = pair.readiness.as_standby() if pair.is_standby() else pair.readiness.missing()
    trial = host.trial(_name(request))
    missing, failure, blocked = await asyncio.gather(check, trial.known_failure(), pair.readiness.blocked_mirror())
    return ModuleFitnessData(missing=missing or failure or host.agents_unfit(_name(request)), blocked=blocked)


async def _agents(host: ModuleManager, request: Request) -> ModuleFitnessData:
    """What the last probes of a standby's agents have found. Unlike `_fitness`, it costs nothing."""
    return ModuleFitnessData(missing=host.agents_unfit(_name(request)), blocked="")


async def _footprint(host: ModuleManager, request: Request) -> dict[str, list[ProblemData]]:
    """What the standby lacks of this primary's application, checked now."""
    pair = host.pair(_name(request))
    await pair.footprint.errors()
    problems = (one.as_problem() for one in pair.findings() if any(kind.matches(one) for kind in STANDBY_LACKS))
    return {"problems": [one for one in problems if one["severity"] == Severity.ERROR]}


async def _installation(host: ModuleManager, request: Request) -> InstallationData:
    update = host.pair(name := _name(request)).update
    return {**await installation(host.supervisors[name].config), "updating": update.is_under_way()}


async def _before_update(host: ModuleManager, request: Request) -> Operation:
    """dpkg is about to update the module's application on this node: switch over, or refuse."""
    pair = host.pair(name := _name(request))
    await pair.update.follow()
    await pair.update.refuse_move(await pair.footprint.standby_installation(), pair.peer)
    return await host.command(name, "swap", "its package is updated")


def _options(body: PlanBody) -> ReadyOptions:
    try:
        ip_address(body.vip)
    except ValueError:
        raise NOT_A_VIP.error(vip=repr(body.vip)) from None
    ports = tuple(f"{one}/tcp" if one.isdecimal() else one for one in body.ports.split())
    if wrong := [one for one in ports if not re.fullmatch(r"[1-9][0-9]{0,4}/(tcp|udp)", one)]:
        raise NOT_A_PORT.error(port=repr(wrong[0]))
    return ReadyOptions(body.vip, body.service, ports, body.with_, _lines(body.directories), body.image)


def _lines(text: str) -> tuple[str, ...]:
    return tuple(filter(None, text.split("\n")))


def _name(request: Request) -> str:
    return str(request.path_params["module"])
