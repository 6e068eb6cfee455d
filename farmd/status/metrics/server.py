# SPDX-License-Identifier: Apache-2.0
"""HTTP for Prometheus: GET /metrics, and nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address

from prometheus_client import CollectorRegistry, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from farmd.base.net.httpd import ClientLimits, HttpServer, listening_at
from farmd.base.shared import SharedAnswer

LIMITS = ClientLimits(connections=16, patience_s=10.0)
_SHARED_S = 0.3
"""How long the numbers of one scrape are given to others."""


class _Scrape(Collector):
    """The metrics of one moment, as an encoder wants them."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._metrics = list(registry.collect())
        self.encoded: dict[str, bytes] = {}
        """By media type. Unauthenticated clients may ask a hundred times a second, on the daemon's own loop."""

    def collect(self) -> Iterable[Metric]:
        """Return the metrics that were collected when this scrape was made."""
        return self._metrics


class MetricsServer:
    """Serves a registry from `start` to `stop`."""

    def __init__(self, registry: CollectorRegistry, address: IPv4Address | IPv6Address, port: int) -> None:
        """Listen on `port` of `address` (0: any free one). Raises KernelError."""
        # In a thread: a scrape asks the daemon, which runs on this very loop. In one thread only: if each request had
        # its own, they would wait for each other in all threads that the daemon has, and it needs one to answer them.
        self._metrics = SharedAnswer(lambda: asyncio.to_thread(_Scrape, registry), _SHARED_S)
        self._socket = listening_at(address, port, "metrics")
        self.port: int = self._socket.getsockname()[1]
        app = Starlette(
            routes=[Route("/metrics", self._scrape)],
            middleware=[Middleware(GZipMiddleware, compresslevel=1)],
            exception_handlers={404: _not_found},
        )
        app.router.redirect_slashes = False
        self._server = HttpServer(app, self._socket, LIMITS)

    async def start(self) -> None:
        """Start answering HTTP requests for /metrics."""
        await self._server.start()

    async def stop(self) -> None:
        """Close the socket; a scrape that is being answered may end."""
        await self._server.stop()
        self._socket.close()

    async def _scrape(self, request: Request) -> Response:
        """Answer a request for /metrics in the format that it accepts. Requests within 0.3 s share one scrape."""
        encode, kind = choose_encoder(request.headers.get("accept", ""))
        scrape = await self._metrics.get()
        if kind not in scrape.encoded:
            scrape.encoded[kind] = encode(scrape)
        return Response(scrape.encoded[kind], media_type=kind)


def _not_found(_: Request, __: Exception) -> Response:
    """Answer 404 with a hint that the metrics are at /metrics."""
    return PlainTextResponse("Metrics of farmd are at /metrics\n", 404)
