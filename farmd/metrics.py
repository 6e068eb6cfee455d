# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.metrics`: the exporter as a process of its own, for those who let no daemon of root's speak HTTP.

It needs nothing but access to farmd's API socket, so an unprivileged user in the socket's group will do.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
from ipaddress import ip_address
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.places import DEFAULT_SOCKET
from farmd.client import Client
from farmd.config.farm.values import METRICS_PORT
from farmd.model.cluster.nodes import Role
from farmd.status.metrics.exporter import registry_of
from farmd.status.metrics.families import ExporterFacts
from farmd.status.metrics.server import MetricsServer


def main() -> None:
    """Run the standalone Prometheus exporter until SIGTERM or SIGINT. A FarmError becomes the exit message."""
    try:
        asyncio.run(_serve(_parse()))
    except FarmError as error:
        sys.exit(str(error))


async def _serve(arguments: argparse.Namespace) -> None:
    """Serve the metrics of the farmd at `arguments.socket` over HTTP, until SIGTERM or SIGINT."""
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    client = Client(arguments.socket)
    status = client.status()
    role = next((Role(member["role"]) for member in status.data["members"] if member["self"]), Role.NODE)
    facts = ExporterFacts(status.data["farm"], status.node, role)
    registry = registry_of(client, facts, arguments.state_dir)
    server = MetricsServer(registry, arguments.host, arguments.port)
    await server.start()
    sys.stderr.write(f"metrics of {facts.node} on {arguments.host} port {server.port}\n")
    await stop.wait()
    await server.stop()


def _parse() -> argparse.Namespace:
    """Parse the exporter's command line. Exits if the state folder is not writable."""
    parser = argparse.ArgumentParser(prog="python -m farmd.metrics", description="Prometheus exporter of a farmd.")
    parser.add_argument("--socket", type=Path, default=DEFAULT_SOCKET, help="farmd's API (default: %(default)s)")
    words = "IP address to listen on (default: %(default)s)"
    parser.add_argument("--host", type=ip_address, default="127.0.0.1", help=words)
    parser.add_argument("--port", type=int, default=METRICS_PORT, help="TCP port to listen on (default: %(default)s)")
    parser.add_argument(
        "--state-dir", type=Path, help="folder that keeps totals across restarts; default: count from the event log"
    )
    arguments = parser.parse_args()
    if arguments.state_dir is not None and not os.access(arguments.state_dir, os.W_OK | os.X_OK):
        parser.error(f"--state-dir {arguments.state_dir}: no such folder, or you may not write to it")
    return arguments


if __name__ == "__main__":
    main()
