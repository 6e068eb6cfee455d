# SPDX-License-Identifier: Apache-2.0
"""HTTP for load balancers: GET or HEAD of a health URL, one answer a connection, and nothing else.

Any host that reaches the port may ask. So answers are cheap (snapshots are shared), connections are few and short, and
no answer holds a secret. If the engine does not answer, the node is reported as unhealthy.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import ThreadPoolExecutor

from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.types import Receive, Scope, Send

from farmd.base.errors import DaemonUnreachable, FarmError
from farmd.base.net.httpd import ClientLimits, HttpServer, inherited, listening_at, pass_on
from farmd.base.privacy import hide_private
from farmd.base.shared import SharedAnswer
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig, Listen
from farmd.daemon.policy import health
from farmd.daemon.policy.health import Health, ModuleHere
from farmd.host.net.listeners import Listener

LIMITS = ClientLimits()
_REPORT_S = 0.1
"""Seconds for which requests share a report. Each request still compares the report's lease with the clock."""
_LISTENERS_S = 0.5
_ENGINE_PATIENCE_S = 1.0
"""Seconds that a request waits until the engine is found and has answered."""
_ENGINE_POLL_S = 0.02
_SOCKET = "health"
"""The name under which a restarting daemon passes the listening socket to its successor."""


class HealthChecks:
    """Answers a balancer's question from the engine's report and the listening sockets."""

    def __init__(
        self,
        config: FarmConfig,
        report: Callable[[], Awaitable[EngineReport]],
        listeners: Callable[[], Collection[Listener]],
        clock_ns: Callable[[], int],
        module: Callable[[str], ModuleHere | None],
    ) -> None:
        """Set up the sources from which the health URLs are answered, with short caches.

        `report` fetches the engine's report. `listeners` lists this node's listening sockets; it may block, so it is
        called in a thread. `clock_ns` reads CLOCK_BOOTTIME, and `module` returns a module's state on this node by name.
        """
        self._config, self._module = config, module
        self._clock_ns = clock_ns
        self._ask_engine = report
        self._report = SharedAnswer(self._report_with_retries, _REPORT_S)
        executor = ThreadPoolExecutor(1, "health")  # A disk that hangs may hold all of asyncio's threads.
        self._listeners = SharedAnswer(
            lambda: asyncio.get_running_loop().run_in_executor(executor, listeners), _LISTENERS_S
        )
        self.stopping = False
        """Set when this daemon ends and none follows at once."""

    @property
    def node(self) -> str:
        """This node's name."""
        return self._config.me.name

    async def health_at(self, path: str) -> Health | None:
        """Return the health of the module or rules that the URL `path` names, or None for an unknown path.

        The result is unhealthy, with the reason, while farmd stops or the engine does not answer.
        """
        target = health.module_at(path, self._config) or health.rules_at(path, self._config)
        if target is None:
            return None
        if self.stopping:
            return Health(False, f"farmd on {self.node} is stopping")
        try:
            async with asyncio.timeout(_ENGINE_PATIENCE_S):
                report, served = await self._report.get(), await self._listeners.get()
                now_ns = self._clock_ns()
                if report.at_ns < report.deadline_ns <= now_ns:  # The lease is short, or farmd has stalled.
                    report = await self._report_with_retries()
                    now_ns = max(now_ns, report.at_ns)
        except TimeoutError:
            return Health(False, f"the membership engine on {self.node} does not answer")
        except FarmError as error:
            return Health(False, f"{error.subject}: {error.cause}")
        if isinstance(target, tuple):
            return health.classify(self._config, report, now_ns, target, served)
        return health.classify_module(self._config, report, now_ns, target, self._module(target.name), served)

    async def _report_with_retries(self) -> EngineReport:
        """Return the engine's report, retrying for half of `_ENGINE_PATIENCE_S` while the engine is unreachable."""
        deadline_s = asyncio.get_running_loop().time() + _ENGINE_PATIENCE_S / 2
        while True:
            try:
                return await self._ask_engine()
            except DaemonUnreachable:
                if asyncio.get_running_loop().time() >= deadline_s:
                    raise
            await asyncio.sleep(_ENGINE_POLL_S)


class HealthServer:
    """The HTTP server of the health URLs. It listens at one address from `start` until `close`."""

    def __init__(self, checks: HealthChecks, place: Listen) -> None:
        self._checks = checks
        self._place = place
        self._socket: socket.socket | None = None
        self._server: HttpServer | None = None

    async def start(self) -> None:
        """Start listening. Raises KernelError if the address is not this host's, or another program listens there."""
        self._socket = _inherited_socket(self._place) or listening_at(
            self._place.address, self._place.port, "health URLs"
        )
        self._server = HttpServer(self._serve, self._socket, LIMITS)
        await self._server.start()

    async def close(self, *, hands_over: bool = False) -> None:
        """Stop listening, after a short wait for the requests that are being answered.

        `hands_over`: pass the socket to the restarted daemon. Requests queue up in it meanwhile.
        """
        if self._server is not None:
            await self._server.stop()
        if self._socket is not None:
            if hands_over:
                pass_on(_SOCKET, self._socket)
            self._socket.close()

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one ASGI request, forbidding caching and closing the connection afterwards."""
        response = await self._answer(Request(scope))
        response.headers["Cache-Control"] = "no-store"
        response.headers["Connection"] = "close"
        await response(scope, receive, send)

    async def _answer(self, request: Request) -> Response:
        if request.method not in ("GET", "HEAD"):
            return PlainTextResponse("use GET or HEAD\n", 405, {"Allow": "GET, HEAD"})
        result = await self._checks.health_at(request.url.path)
        if result is None:
            paths = f"{health.FARM_PATH}, {health.RULE_PATH}NAME and {health.MODULE_PATH}NAME"
            roles = "for a module of mode mirror also NAME/primary and NAME/secondary"
            return PlainTextResponse(f"no such health URL: there are {paths}; {roles}\n", 404)
        status = 200 if result.healthy else 503
        reason = hide_private(result.reason)
        accept = request.headers.get("accept", "")
        if request.query_params.get("format") == "json" or "application/json" in accept.lower():
            return JSONResponse({"node": self._checks.node, "healthy": result.healthy, "reason": reason}, status)
        return PlainTextResponse(f"{reason}\n", status)


def _inherited_socket(place: Listen) -> socket.socket | None:
    """Return the socket that the daemon passed on before its restart, if it listens at `place`; else None.

    An inherited socket at another address is closed.
    """
    listener = inherited(_SOCKET)
    if listener is None or listener.getsockname()[:2] == (str(place.address), place.port):
        return listener
    listener.close()
    return None


def drop_inherited() -> None:
    """Close the health URLs' socket that the daemon passed on before its restart, if there is one."""
    if (listener := inherited(_SOCKET)) is not None:
        listener.close()
