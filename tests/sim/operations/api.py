# SPDX-License-Identifier: Apache-2.0
"""Carries the calls of the shipped client, and those between nodes, to a farmd's routes. Each way takes a moment."""

import json
from functools import cache
from inspect import Parameter, signature
from types import SimpleNamespace, coroutine
from urllib.parse import parse_qsl

from farmd.base.errors import AnswerLost, DaemonUnreachable, FarmError, PeerError
from farmd.base.findings.catalogue.api import NO_SUCH_FARM_MEMBER
from farmd.client import Answer
from farmd.daemon.runtime.change_route import ChangeRoute
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.cluster.asking import nodes_to_ask
from farmd.model.runtime.callers import AccessRole, Caller
from tests.sim.operations.scheduler import pause

_CALLER = Caller("root", AccessRole.ADMIN)


class Routes:
    """The routes of one farmd: shipped `ApiRoute`s, and for modelled parts (method, path, handler of a request)."""

    def __init__(self, routes):
        self._by_shape = {}
        for route in routes:
            method, path, handler = (route.method, route.path, route) if isinstance(route, ApiRoute) else route
            parts = path.split("/")
            self._by_shape.setdefault((method, len(parts), parts[2]), []).append((parts, handler))

    def answer(self, method, target, body, environment):
        """Return the coroutine that answers a call from a process with this `environment`."""
        path, _, query = target.partition("?")
        parts = path.split("/")
        for pattern, handler in self._by_shape.get((method, len(parts), parts[2]), ()):
            if all(wanted == given or wanted[0] == "{" for wanted, given in zip(pattern, parts, strict=True)):
                request = SimpleNamespace(
                    path_params={
                        name[1:-1]: part for name, part in zip(pattern, parts, strict=True) if name[:1] == "{"
                    },
                    query_params=dict(parse_qsl(query)) if query else {},
                    state=SimpleNamespace(caller=_CALLER),
                    body=json.loads(json.dumps(body)) if body else {},
                    environment=environment,
                )
                if isinstance(handler, ChangeRoute):
                    return handler.call(request)
                return _call_shipped(handler, request) if isinstance(handler, ApiRoute) else handler(request)
        raise AssertionError(f"the simulator has no route {method} {path}")


async def read_fields(request, _):
    """Stands in for the reader of a change's body."""
    return request.body


def _call_shipped(route, request):
    """Do what `ApiRoute.call` does, without checking the body's types, which would take most of a history's time."""
    body = route.body and route.body(**request.body)
    named = request.path_params | {"body": body}
    parameters = _parameters(route.answer.__func__)
    return route.answer(
        **{name: getattr(body, name) if is_field else named.get(name, request) for name, is_field in parameters}
    )


@cache
def _parameters(function):
    parameters = list(signature(function).parameters.values())[1:]
    return [(parameter.name, parameter.kind is Parameter.KEYWORD_ONLY) for parameter in parameters]


async def call(server, method, target, body=None, environment=None, node=None):
    """Call the farmd of `server` on its socket, and have it forward the call to `node` if that is another."""
    await pause(server.cluster.way_s())
    if (farmd := server.farmd) is None:
        raise DaemonUnreachable(server.name, "farmd does not run", "Start it")
    if node in (None, server.name):
        data = await _while_alive(farmd, farmd.routes.answer(method, target, body, environment or {}))
    else:
        data = (await _while_alive(farmd, farmd.nodes.call(node, method, target, body, environment=environment))).data
    await pause(server.cluster.way_s())
    return Answer(data, node or server.name, "2027-01-15T08:00:00Z", (), {"data": data})


@coroutine
def _while_alive(farmd, work):
    """Run `work` in `farmd`. If that ends meanwhile, so does the work, and the answer is lost."""
    try:
        while farmd.is_alive:
            yield work.send(None)
    except StopIteration as end:
        return end.value
    finally:
        work.close()
    raise AnswerLost(farmd.server.name, "farmd has ended before it answered", "Try again")


class Peers(ClusterNodes):
    """A farmd's connections to the other nodes."""

    def __init__(self, config, cluster):
        self._config, self._cluster = config, cluster

    async def call(self, node, method, path, body=None, *, environment=None, **_):
        name = getattr(node, "name", node)
        if self._config.member(name) is None:
            raise NO_SUCH_FARM_MEMBER.error(name=name, names="")
        try:
            return await call(self._cluster.servers[name], method, path, body, environment)
        except DaemonUnreachable as error:
            await pause(0 if self._cluster.servers[name].is_on else 1)
            raise PeerError(name, error.cause, "See `farmctl status`") from error


def other_statuses(client, status, within_s=0):
    """Stands in for the client's method, which asks in threads."""
    statuses = {}
    for node in nodes_to_ask(status):
        try:
            statuses[node] = client.on(node).status().data
        except FarmError as error:
            statuses[node] = error.cause
    return statuses
