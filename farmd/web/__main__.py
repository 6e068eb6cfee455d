# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.web`: farm-web, until SIGTERM."""

from __future__ import annotations

import argparse
import asyncio
import signal
import socket
from email.utils import formatdate
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from farmd.base.log import log_libraries
from farmd.base.net.accepting import BACKLOG
from farmd.base.net.httpd import ClientLimits, HttpServer
from farmd.base.places import DEFAULT_SOCKET
from farmd.base.service_manager import show_life
from farmd.client import network_socket
from farmd.config.farm.values import MOST_SLACK
from farmd.console.site import Console
from farmd.joining.caller import PORT
from farmd.joining.founding import FOLDER
from farmd.revisions.files import AUTHORITY
from farmd.web.certificate import ShownCertificates
from farmd.web.forwarding import Farmd

_LIMITS = ClientLimits(connections=512, patience_s=10.0, head_bytes=16384, waits_for_answers=True)
_METHODS = ["GET", "POST", "PUT", "DELETE"]


def build(folder: Path, farmd: Farmd) -> Starlette:
    """The application; `folder` has the authority's certificate."""

    async def authority(_: Request) -> Response:
        # A joining server compares `Date` with its clock: passes and certificates depend on the time.
        return PlainTextResponse((folder / AUTHORITY).read_text(), headers={"Date": formatdate(usegmt=True)})

    api = [Route("/v1/authority", authority), Route("/v1/{path:path}", farmd.pass_on, methods=_METHODS)]
    return Starlette(routes=[*api, *Console(farmd).routes])


async def _serve(folder: Path, api_socket: Path) -> None:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    both = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both else socket.AF_INET
    with socket.create_server(("", PORT), family=family, dualstack_ipv6=both, backlog=BACKLOG) as listener:
        listener.setblocking(False)
        certificates = ShownCertificates(folder)
        app = build(folder, Farmd(network_socket(api_socket)))
        server = HttpServer(app, listener, _LIMITS, certificates.tls)
        await server.start()
        # farm-web cannot read the timing, so its watchdog waits as long as the slowest asks for.
        tasks = [asyncio.create_task(certificates.keep()), asyncio.create_task(show_life(MOST_SLACK))]
        await stop.wait()
        for task in tasks:
            task.cancel()
        await server.stop()


def main() -> None:
    """Until SIGTERM."""
    parser = argparse.ArgumentParser(prog="farm-web")
    parser.add_argument("--folder", type=Path, default=FOLDER, help="the folder with this server's certificate")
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
