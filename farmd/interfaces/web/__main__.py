# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.interfaces.web`: farm-web, until SIGTERM."""

from __future__ import annotations

import argparse
import asyncio
import math
import signal
import socket
from email.utils import formatdate
from functools import partial
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route, Router
from starlette.types import ASGIApp, Receive, Scope, Send

from farmd.base import installed_code
from farmd.base.log import log_libraries
from farmd.base.net.accepting import BACKLOG
from farmd.base.net.httpd import ClientLimits, HttpServer
from farmd.base.places import AUTHORITY, DEFAULT_CONFIG, DEFAULT_SOCKET
from farmd.base.service_manager import feed_watchdog
from farmd.base.shared import SharedAnswer
from farmd.client import network_socket
from farmd.config.farm.values import API_PORT, MOST_SLACK
from farmd.interfaces.web import uploads
from farmd.interfaces.web.certificate import ShownCertificates
from farmd.interfaces.web.forwarding import Farmd

_LIMITS = ClientLimits(connections=512, patience_s=10.0, head_bytes=16384, waits_for_answers=True)
_METHODS = ["GET", "POST", "PUT", "DELETE"]


def build(folder: Path, farmd: Farmd) -> Starlette:
    """Return farm-web's ASGI application: the API's routes and the console. `folder` has the
    authority's certificate.
    """

    async def authority(_: Request) -> Response:
        """Answer with the cluster authority's certificate, and the current time in the header `Date`."""
        # A joining server compares `Date` with its clock: passes and certificates depend on the time.
        return PlainTextResponse((folder / AUTHORITY).read_text(), headers={"Date": formatdate(usegmt=True)})

    api = [
        Route("/v1/authority", authority),
        Route(uploads.PATH, partial(uploads.pass_upload, farmd), methods=["POST"]),
        Route("/v1/{path:path}", farmd.pass_on, methods=_METHODS),
    ]
    app = Starlette(routes=api)
    app.router.default = _console(farmd)
    return app


def _console(farmd: Farmd) -> ASGIApp:
    """Return the console, which is loaded at its first request: on most nodes nobody ever opens it."""
    installed = installed_code.installation_fingerprint()

    def load() -> ASGIApp:
        """Import and return the console, or a 503 page if farmd was upgraded since this process started."""
        if installed_code.installation_fingerprint() != installed:  # The new files may not fit the code that is loaded.
            text = "farmd is being upgraded here. If this page stays, run `systemctl restart farm-web`\n"
            return PlainTextResponse(text, 503, {"Refresh": "2"})
        from farmd.interfaces.console.site import Console

        return Router(Console(farmd).routes)

    loaded = SharedAnswer(lambda: asyncio.to_thread(load), math.inf)  # Other nodes' calls must not wait for it.

    async def answer(scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request to the console, loading it first if needed."""
        await (await loaded.get())(scope, receive, send)

    return answer


async def _serve(folder: Path, api_socket: Path) -> None:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    both = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both else socket.AF_INET
    with socket.create_server(("", API_PORT), family=family, dualstack_ipv6=both, backlog=BACKLOG) as listener:
        listener.setblocking(False)
        certificates = ShownCertificates(folder)
        app = build(folder, Farmd(network_socket(api_socket)))
        server = HttpServer(app, listener, _LIMITS, certificates.tls)
        await server.start()
        # farm-web cannot read the timing, so its watchdog waits as long as the slowest asks for.
        living = asyncio.create_task(feed_watchdog(MOST_SLACK))
        await stop.wait()
        living.cancel()
        await server.stop()


def main() -> None:
    """Parse the command line, and run farm-web until SIGTERM."""
    parser = argparse.ArgumentParser(prog="farm-web")
    parser.add_argument(
        "--folder", type=Path, default=DEFAULT_CONFIG.parent, help="the folder with this node's certificate"
    )
    parser.add_argument(
        "--socket",
        type=Path,
        default=DEFAULT_SOCKET,
        help="farmd's API socket; the one for requests from the network is beside it",
    )
    arguments = parser.parse_args()
    log_libraries("farm-web")
    asyncio.run(_serve(arguments.folder, arguments.socket))


if __name__ == "__main__":
    main()
