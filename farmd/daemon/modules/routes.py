# SPDX-License-Identifier: Apache-2.0
"""The local API's paths below /v1/modules."""

from __future__ import annotations

import asyncio
import re
from ipaddress import ip_address

from starlette.requests import Request

from farmd.base.errors import BadRequest, NotPermitted
from farmd.daemon.modules.manager import ModuleHost
from farmd.daemon.runtime.controller import ApiPath
from farmd.daemon.runtime.routes import Body, Query
from farmd.model.answers import DirectoriesData, ModuleFitnessData, Operation, OutputData, PlanData
from farmd.model.callers import AccessRole
from farmd.model.resources import ResourceState
from farmd.model.wishes import ReadyWishes

ADMIN = AccessRole.ADMIN
_SEVERITIES = ("info", "warning", "error")


def paths(host: ModuleHost) -> tuple[ApiPath, ...]:
    """All paths of modules."""

    async def order(request: Request) -> Operation:
        body = await Body.read(request, {"cause", "accept", "force"})
        verb, accept = str(request.path_params["verb"]), body.value("accept", str, default="")
        if accept and not request.state.caller.role.may(AccessRole.ADMIN):
            step = f"Leave --accept out, or log in as somebody with the role {AccessRole.ADMIN}"
            raise NotPermitted(f"--accept {accept}", "it can lose data, so only an administrator may use it", step)
        cause, force = body.value("cause", str, default=""), body.value("force", bool, default=False)
        return await host.order(_name(request), verb, cause, accept, force=force)

    async def set_resource(request: Request) -> Operation:
        body = await Body.read(request, {"resource", "state"})
        resource, state = body.value("resource", str, default=""), body.value("state", str, default="")
        if state not in tuple(ResourceState):
            raise BadRequest("state", f"there is no state {state!r}", f"Give one of {', '.join(ResourceState)}")
        if "." not in resource:
            raise BadRequest("resource", f"{resource!r} is not a resource name", "Give class.id, such as custom.queue")
        return await host.set_resource(_name(request), resource, ResourceState(state))

    async def say(request: Request) -> Operation:
        body = await Body.read(request, {"severity", "text"})
        severity = body.value("severity", str, default="info")
        if severity not in _SEVERITIES:
            raise BadRequest("severity", f"there is no severity {severity!r}", f"Give one of {', '.join(_SEVERITIES)}")
        return await host.say(_name(request), severity, body.value("text", str, default="")[:2000])

    async def plan(request: Request) -> PlanData:
        return await host.plan(_name(request), await _wishes(request))

    async def output(request: Request) -> OutputData:
        query = Query(request, {"run", "offset"})
        return await host.output(
            _name(request), request.query_params.get("run", ""), query.number("offset", int, -4096)
        )

    return (
        ApiPath("/v1/modules/{module}/output", "ModuleOutput", output),
        ApiPath("/v1/catalogue", "ModuleCatalogue", lambda _: host.catalogue()),
        ApiPath("/v1/catalogue/{module}", "ModulePlan", plan, "POST", is_order=False),
        ApiPath("/v1/directories", "Directories", lambda ask: _weigh(host, ask), "POST", ADMIN, is_order=False),
        ApiPath("/v1/modules", "ModuleList", lambda _: host.modules()),
        ApiPath("/v1/modules/{module}", "Module", lambda request: host.module(_name(request))),
        ApiPath("/v1/modules/{module}/clients", "ModuleClients", lambda ask: host.clients(_name(ask)), least=ADMIN),
        ApiPath("/v1/modules/{module}/fitness", "ModuleFitness", lambda request: _fitness(host, request)),
        ApiPath("/v1/modules/{module}/resources", "Operation", set_resource, "POST", is_order=False),
        ApiPath("/v1/modules/{module}/say", "Operation", say, "POST", is_order=False),
        ApiPath("/v1/modules/{module}/{verb}", "Operation", order, "POST", AccessRole.CONTROL),
    )


async def _fitness(host: ModuleHost, request: Request) -> ModuleFitnessData:
    pair = host.pair(_name(request))
    look = pair.fitness.as_standby() if pair.is_standby() else pair.fitness.missing()
    missing, blocked = await asyncio.gather(look, pair.fitness.blocked_mirror())
    return ModuleFitnessData(missing=missing, blocked=blocked)


async def _weigh(host: ModuleHost, request: Request) -> DirectoriesData:
    return await host.weigh((await Body.read(request, {"directories"})).lines("directories"))


async def _wishes(request: Request) -> ReadyWishes:
    """The person's choices in the request. An empty field means: use what is found on this server."""
    body = await Body.read(request, {"vip", "service", "ports", "with", "directories", "image"})
    vip = body.value("vip", str, default="")
    try:
        ip_address(vip)
    except ValueError:
        raise BadRequest("vip", f"{vip!r} is not an IP address", "Give the module's virtual IP") from None
    ports = tuple(f"{one}/tcp" if one.isdecimal() else one for one in body.value("ports", str, default="").split())
    if wrong := [one for one in ports if not re.fullmatch(r"[1-9][0-9]{0,4}/(tcp|udp)", one)]:
        raise BadRequest("ports", f"{wrong[0]!r} is not a port", "Give ports such as 80 or 53/udp")
    service, other, image = (body.value(name, str, default="") for name in ("service", "with", "image"))
    return ReadyWishes(vip, service, ports, other, body.lines("directories"), image)


def _name(request: Request) -> str:
    return str(request.path_params["module"])
