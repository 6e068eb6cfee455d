# SPDX-License-Identifier: Apache-2.0
"""The local API: HTTP/1.1 and JSON, the shapes of `farmd.model.answers`. Knows nothing of how farmd works inside.

Programs that may open the local socket may do everything; the socket's mode is the permission (see
`unix_socket`). Callers by the network's socket may do what the role of their pass allows (`farmd.control.access`).
"""

from __future__ import annotations

import asyncio
import json
import logging
import pwd
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict
from functools import cache, partial
from ipaddress import ip_address
from typing import Any

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from farmd.base.envelope import envelope, error_data
from farmd.base.errors import ConfigError, FarmError
from farmd.base.findings.catalogue.accounts import RIGHTS_CHANGED, TOKEN_ONLY_DEPLOYS
from farmd.base.findings.catalogue.api import (
    ALONE_NEEDS_ADMIN,
    BODY_WITHOUT_LENGTH,
    CLIENT_MISSING,
    INTERNAL_ERROR,
    IP_VERSIONS_DIFFER,
    MALFORMED_REQUEST,
    NO_SUCH_PATH,
    NOT_A_MEMBER_CHANGE,
    NOT_A_PACKET_KIND,
    NOT_A_PROTOCOL,
    NOT_AN_ADDRESS,
    PASS_FOR_ANOTHER_REQUEST,
    ROLE_TOO_LOW,
    VIP_OR_PORT_MISSING,
    WEIGHT_OUT_OF_RANGE,
    WITHIN_OUT_OF_RANGE,
    WRONG_METHOD,
)
from farmd.base.privacy import CLOSE, OPEN, hide_private, with_private_causes
from farmd.control.access import passes
from farmd.control.access.authenticator import Authenticator
from farmd.daemon.api.backend import ServerBackend
from farmd.daemon.api.openapi import describe
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import EmitEvent
from farmd.daemon.runtime.events import command_context
from farmd.daemon.runtime.routes import ApiRoute, NoBody, Query
from farmd.model.answers import EventList, PredictionData
from farmd.model.cluster.nodes import LEAVE_WITHIN_S, MAX_WEIGHT, MemberChange
from farmd.model.explanation import Explanation
from farmd.model.network.question import PacketKind, Question
from farmd.model.network.rules import Protocol
from farmd.model.plans import ChangePlan, PlanStep
from farmd.model.runtime.callers import ANONYMOUS, AccessRole, Caller

MAX_WAIT_S = 60.0
"""Longest long poll; a client that wants to wait longer asks again."""
MAX_EVENTS = 1000
"""Most events in one answer."""
_DEFAULT_EVENTS = 100

HTTP_STATUS = {
    "bad-request": 400,
    "not-permitted": 403,
    "not-found": 404,
    "refused": 409,
    "config": 422,
    "failed": 500,
    "kernel": 500,
    "peer": 502,
    "unreachable": 503,
    "timed-out": 504,
}
"""HTTP status by `FarmError.code`."""

_MOST_BYTES = 4 << 20
"""Largest body of a request that another node passes on."""
_NETWORK = "farmd.network"
_DYNAMIC_USERS = range(61184, 65520)
"""User ids that systemd gives to services without rights, such as farm-web. These users count as callers from the
network on every socket, whatever group they are in.
"""

_VERB_ALIASES = {
    "/v1/modules/{module}/{verb}": {"switchover": "swap", "promote": "prim"},
    "/v1/mirrors/{name}/{verb}": {"switchover": "swap"},
}
"""By route: maps the verbs that farmctl and the manual use to the verbs that all releases know."""

_log = logging.getLogger(__name__)


def build(
    backend: ServerBackend,
    more: Sequence[ApiRoute] = (),
    guard: Authenticator | None = None,
    emit: EmitEvent | None = None,
) -> Starlette:
    """Build the API's ASGI application from the routes of `backend` and `more`, the controllers' routes.

    `guard` identifies callers. A command that logs no event of its own is logged through `emit`.
    """
    api = _Api(backend, guard or Authenticator(), emit)
    handlers: Mapping[Any, Any] = {
        FarmError: api.on_farm_error,
        HTTPException: api.on_http_error,
        Exception: api.on_crash,
    }
    control = AccessRole.CONTROL
    paths = [
        ApiRoute("/v1/status", "FarmStatus", lambda: backend.status()),
        ApiRoute("/v1/counters", "Counters", lambda: backend.counters()),
        ApiRoute("/v1/events", "EventList", api.events),
        ApiRoute("/v1/explain", "Explanation", api.explain),
        ChangeRoute("/v1/members/{member}/drain", "Operation", api.drain, least=control),
        ChangeRoute("/v1/members/{member}/undrain", "Operation", api.ready, least=control),
        ChangeRoute("/v1/members/{member}/ready", "Operation", api.ready, least=control),
        ChangeRoute("/v1/members/{member}/weight", "Operation", api.set_weight, least=control),
        ApiRoute("/v1/members/{member}/prediction", "Prediction", api.predict),
        ChangeRoute("/v1/reload", "Operation", api.reload),
        ApiRoute("/v1/reload", "Operation", lambda: backend.reloaded()),
        ChangeRoute("/v1/leave", "Operation", api.leave),
        *more,
    ]
    paths += [route.plan_route for route in paths if isinstance(route, ChangeRoute)]

    @cache  # Cached, because callers without a pass may ask for it as often as they like.
    def description() -> bytes:
        return json.dumps(describe(paths)).encode()

    async def described() -> Response:
        """Return the OpenAPI document of this API."""
        return Response(description(), media_type="application/json")

    paths.append(ApiRoute("/v1/openapi", "", described, least=AccessRole.NOBODY))
    routes = [Route(route.path, api.endpoint(route), methods=[route.method]) for route in paths]
    app = Starlette(routes=routes, exception_handlers=handlers)
    app.router.redirect_slashes = False  # Else `/v1/mirrors/NAME` with an empty name leads to all mirrors.
    return app


def from_network(app: ASGIApp) -> ASGIApp:
    """Wrap `app` for the network's socket, where a caller without credentials is anonymous and not root."""

    async def mark_as_network(scope: Scope, receive: Receive, send: Send) -> None:
        """Mark the request as coming from the network, and pass it to `app`."""
        await app({**scope, _NETWORK: True}, receive, send)

    return mark_as_network


class _Api:
    """Turns requests into calls of the backend, and wraps the results in envelopes."""

    def __init__(self, backend: ServerBackend, guard: Authenticator, emit: EmitEvent | None) -> None:
        self._backend = backend
        self._guard = guard
        self._emit = emit

    def endpoint(self, path: ApiRoute) -> Callable[[Request], Awaitable[Response]]:
        """Return the HTTP handler of the route `path`, which checks the caller's role and wraps the answer.

        The handler hides private parts from all but admins, and logs a command that emitted no event itself.
        """

        async def answer(request: Request) -> Response:
            """Authenticate and authorize `request`, call the route, and return its answer, redacted for the caller.

            Raises FarmError if the caller may not use the route. A command that emitted no event itself is logged.
            """
            uid = getattr(request.state, "uid", 0)
            is_local = uid not in _DYNAMIC_USERS and not request.scope.get(_NETWORK, False)
            local = _local_user_name(uid, request) if is_local else None
            authorization = request.headers.get("authorization")
            await self._guard.wait_for_lists(authorization)
            caller, bound_digest = identified = self._guard.caller(authorization, local=local)
            remedy = f"Log in as somebody with the role {path.role}"
            if not is_local and caller.role is AccessRole.ADMIN:
                client = request.headers.get("farmd-client", "")
                if not await asyncio.to_thread(self._guard.may_administer, client):
                    caller = Caller(caller.name, AccessRole.CONTROL)
                    remedy = (
                        f"The cluster's keys are being changed, or {self._backend.name} cannot read its farm.key. "
                        "Run `farmctl doctor` there. If the file is good, wait, or run `farmctl cluster rekey` "
                        "on a node"
                    )
            if bound_digest and bound_digest != await _digest(
                request
            ):  # The body is read only if the caller has a pass.
                raise PASS_FOR_ANOTHER_REQUEST.error()
            if caller.application:
                if not path.takes_deploy_tokens or request.path_params["application"] != caller.application:
                    raise TOKEN_ONLY_DEPLOYS.error(application=caller.application)
            elif not caller.role.may(path.role):
                raise ROLE_TOO_LOW.error(
                    method=request.method, path=request.url.path, caller=caller.name, remedy=remedy
                )
            request.state.caller = caller
            verbs = _VERB_ALIASES.get(path.path.replace("/v1/plans/", "/v1/", 1), {})
            if canonical_verb := verbs.get(request.path_params.get("verb", "")):
                request.path_params["verb"] = canonical_verb
            if path.method == "GET" or not path.is_command:
                data = await path.call(request)
                # A long poll may outlast its caller's session or role.
                if path.method == "GET" and self._guard.caller(authorization, local=local) != identified:
                    raise RIGHTS_CHANGED.error()
            else:
                with command_context(caller.name) as command:
                    data = await path.call(request)
                    if self._emit is not None and not command.has_event:
                        text = f"{path.method} {request.url.path}" if isinstance(data, Response) else data.get("text")
                        self._emit("order.given", str(text or f"{path.method} {request.url.path}"))
            return _redact_for_caller(request, data if isinstance(data, Response) else self._envelope(path.kind, data))

        return answer

    async def events(self, request: Request) -> EventList:
        """Return up to `limit` events after the id `after`, waiting up to `wait` seconds if there are none."""
        query = Query(request, {"after", "limit", "wait"})
        wait_s = query.number("wait", float, 0.0, low=0, high=MAX_WAIT_S)
        limit = query.number("limit", int, _DEFAULT_EVENTS, low=1, high=MAX_EVENTS)
        return await self._backend.events(query.number("after", int, 0), limit, wait_s)

    async def explain(self, request: Request) -> Explanation:
        """Explain which node would serve the client that the query describes."""
        query = Query(request, {"client", "port", "vip", "vport", "protocol", "packet", "id"})
        client, vip = (query.parsed(name, ip_address, NOT_AN_ADDRESS, name=name) for name in ("client", "vip"))
        vport = query.optional_port("vport")
        if client is None:
            raise CLIENT_MISSING.error()
        packet = query.parsed("packet", PacketKind, NOT_A_PACKET_KIND, known=PacketKind) or PacketKind.OPENING
        if (vip is None) != (vport is None) and not (packet is PacketKind.ECHO and vport is None):
            raise VIP_OR_PORT_MISSING.error()
        if vip is not None and vip.version != client.version:
            raise IP_VERSIONS_DIFFER.error(vip_version=vip.version, client_version=client.version)
        ident = query.number("id", int, 0, low=0, high=(1 << 32) - 1) if "id" in request.query_params else None
        port = query.optional_port("port")
        protocol = query.parsed("protocol", Protocol, NOT_A_PROTOCOL)
        return await self._backend.explain(Question(client, port, vip, vport, protocol, packet, ident))

    async def predict(self, request: Request, member: str) -> PredictionData:
        """Predict who would serve the clients after a change to one node."""
        query = Query(request, {"after", "weight"})
        if (after := request.query_params.get("after")) not in tuple(MemberChange):
            raise NOT_A_MEMBER_CHANGE.error(known=MemberChange)
        weight = query.number("weight", int, 0, low=0, high=MAX_WEIGHT)
        return await self._backend.predict(member, MemberChange(str(after)), weight)

    async def drain(self, member: str, *, force: bool = False, reason: str | None = None, owner: str = "") -> Prepared:
        """Stop giving a node new clients; with `force`, even if no other node would serve."""
        return await self._backend.drain(member, force, reason, owner)

    async def ready(self, request: Request, member: str, *, alone: bool = False, owner: str = "") -> Prepared:
        """Give a drained node clients again. With `alone`, which needs an admin, let it serve without a quorum."""
        if alone and not request.state.caller.role.may(AccessRole.ADMIN):
            raise ALONE_NEEDS_ADMIN.error(role=AccessRole.ADMIN)
        if owner and not alone:
            step = PlanStep("undrain", f"End the drain of {member}, unless somebody else has drained it", member)
            return Prepared(
                ChangePlan(f"Undrain {member}", (step,)), partial(self._backend.end_own_drain, member, owner)
            )
        return await self._backend.ready(member, alone=alone)

    async def set_weight(self, member: str, *, weight: int, group: str | None = None) -> Prepared:
        """Set a node's weight in `group`, or in all shared groups if none is given."""
        if not 0 <= weight <= MAX_WEIGHT:
            raise WEIGHT_OUT_OF_RANGE.error(weight=weight, most=MAX_WEIGHT)
        return await self._backend.set_weight(member, weight, group)

    async def reload(self, body: NoBody) -> Prepared:
        """Put this node's present configuration files in force."""
        return await self._backend.reload()

    async def leave(self, *, force: bool = False, within_seconds: int = LEAVE_WITHIN_S) -> Prepared:
        """Make this node leave the cluster; with `force`, even if the cluster needs it."""
        if within_seconds < 0:
            raise WITHIN_OUT_OF_RANGE.error(within_s=within_seconds)
        return await self._backend.leave(force, within_seconds)

    async def on_farm_error(self, request: Request, error: FarmError) -> Response:
        """Turn a FarmError into an error response. Only an admin sees its private parts."""
        if not _is_from_admin(request):
            error = with_private_causes(error)
        data: dict[str, Any] = dict(error_data(error))
        if isinstance(error, ConfigError):
            data["problems"] = [str(problem) for problem in error.problems]
            data["places"] = [asdict(problem) for problem in error.problems]
        return _redact_for_caller(request, self._envelope("Error", data, HTTP_STATUS.get(error.code, 500)))

    async def on_http_error(self, request: Request, error: HTTPException) -> Response:
        """Turn an unknown path, a wrong method or a malformed request into an error response."""
        if error.status_code == 404 and not self._backend.is_member:
            return await self.on_farm_error(request, self._backend.no_cluster_error())
        request_line = {"method": request.method, "path": request.url.path}
        if error.status_code == 404:
            finding = NO_SUCH_PATH(**request_line)
        elif error.status_code == 405:
            finding = WRONG_METHOD(**request_line, allowed=(error.headers or {}).get("Allow", "another method"))
        else:
            finding = MALFORMED_REQUEST(**request_line, cause=error.detail)
        return self._envelope("Error", error_data(finding.as_error()), error.status_code, error.headers)

    async def on_crash(self, request: Request, error: Exception) -> Response:
        """Log an unexpected exception of a handler, and answer with status 500."""
        method, path = request.method, request.url.path
        _log.error("%s %s failed inside farmd", method, path, exc_info=error)
        fault = INTERNAL_ERROR.error(method=method, path=path, exception=type(error).__name__, cause=error)
        return _redact_for_caller(request, self._envelope("Error", error_data(fault), 500))

    def _envelope(
        self, kind: str, data: Mapping[str, Any], status: int = 200, headers: Mapping[str, str] | None = None
    ) -> Response:
        warnings = self._backend.warnings()
        return JSONResponse(envelope(kind, data, node=self._backend.name, warnings=warnings), status, headers)


def _is_from_admin(request: Request) -> bool:
    return getattr(request.state, "caller", ANONYMOUS).role is AccessRole.ADMIN


def _redact_for_caller(request: Request, response: Response) -> Response:
    """Return `response` with its private parts hidden, unless an administrator sent `request`."""
    body = bytes(response.body)
    if _is_from_admin(request) or not (OPEN.encode() in body or CLOSE.encode() in body):
        return response
    return JSONResponse(hide_private(json.loads(body)), response.status_code)


async def _digest(request: Request) -> str:
    """Return the digest of `request`, computed in the same way as by the node that forwarded it.

    Raises FarmError if the body has no declared length, or is too large.
    """
    length = request.headers.get("content-length", "")
    if not length.isdecimal() or int(length[:9]) > _MOST_BYTES:
        raise BODY_WITHOUT_LENGTH.error(most_bytes=_MOST_BYTES)
    query = request.scope["query_string"].decode("latin-1")
    target = request.scope["raw_path"].decode("latin-1") + (f"?{query}" if query else "")
    return passes.digest(request.method, target, await request.body())


def _local_user_name(uid: int, request: Request) -> str:
    """Return the name of the user `uid`, who sent `request` over the local socket; "user UID" if it has none.

    For root, return the name in the request's `Farmd-For` header if there is one: the person who called sudo.
    """
    works_for = request.headers.get("farmd-for", "")
    if uid == 0 and re.fullmatch(r"[\w.-]{1,32}", works_for):
        return works_for
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"
