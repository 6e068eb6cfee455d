# SPDX-License-Identifier: Apache-2.0
"""The support file: status, logs and settings of all nodes, for a supporter who cannot log in to them."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from farmd.base.clock import utc_text
from farmd.base.errors import FarmError, KernelError
from farmd.base.files.bundle import bundle
from farmd.base.privacy import hide_private
from farmd.daemon.runtime.controller import Controller
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.host import command
from farmd.model.runtime.callers import AccessRole

_COMMAND_S = 15.0
_SERVER_S = 80.0
"""Seconds to wait for all commands of one server. They are slow on a busy server."""
_SPARE_S = 15.0
"""Seconds of `_SERVER_S` kept in reserve, for sending the answer and for a command that is slow to end."""
_MOST_CHARACTERS = 1 << 20
"""Limit for each command's output. The end is kept, because it is the newest part."""
_FARMCTL = {
    "status.txt": "status --verbose",
    "status.json": "status --json",
    "events.txt": "events --limit 1000",
    "stories.txt": "why",
    "counters.txt": "debug counters",
    "configuration.txt": "history",
}
_SYSTEM = {
    "journal.txt": "journalctl --no-pager --lines=5000 --output=short-precise --unit=farm*",
    "kernel.txt": "journalctl --no-pager --lines=500 --output=short-precise --dmesg",
    "versions.txt": "dpkg-query --show farmd linux-image-* nginx postgresql"
    if os.path.exists("/var/lib/dpkg/status")
    else "rpm --query --all farmd kernel nginx postgresql*-server",
    "system.txt": "uname -a",
    "clock.txt": "timedatectl",
    "disks.txt": "df -h",
    "memory.txt": "free -m",
    "links.txt": "ip -details -statistics address",
    "routes.txt": "ip route show table all",
    "routing-rules.txt": "ip rule",
    "neighbours.txt": "ip neighbour",
    "firewall.txt": "nft list ruleset",
    "units.txt": "systemctl --no-pager show farm* "  # Not `status`, which lists the arguments of users' commands.
    "--property=Id,ActiveState,SubState,Result,StateChangeTimestamp,NRestarts,MainPID,MemoryCurrent,CPUUsageNSec",
}
"""The system commands of the support file, by file name. None shows keys, passwords, or what clients send."""


class SupportRoutes(Controller):
    """The API routes that run diagnostic commands on every node and pack their output into a support file."""

    def __init__(self, api_socket: Path, farm_toml: Path, server: str, nodes: ClusterNodes | None) -> None:
        """Declare the support routes, and build the diagnostic commands that they run.

        farmctl is run against `api_socket`, and its doctor against `farm_toml`. `server` is this server's name; `nodes`
        is None outside a cluster.
        """
        super().__init__()
        self.name = "support"
        self.routes = (
            ApiRoute("/v1/support", "SupportFile", self._pack, least=AccessRole.ADMIN),
            ApiRoute("/v1/support/here", "SupportTexts", self._collect, least=AccessRole.ADMIN),
        )
        self._server = server
        self._nodes = nodes
        farmctl = [sys.executable, "-P", "-m", "farmd.interfaces.cli"]
        self._commands = {name: [*farmctl, "--socket", str(api_socket), *_FARMCTL[name].split()] for name in _FARMCTL}
        self._commands["doctor.txt"] = [*farmctl, "doctor", "--config", str(farm_toml)]
        self._commands |= {name: line.split() for name, line in _SYSTEM.items()}
        self._one_at_a_time = asyncio.Lock()

    async def _pack(self) -> Mapping[str, Any]:
        """Return the support file of all nodes, as a `.tar.gz` in base64.

        For a node that does not answer, the archive has a file that says why.
        """
        texts: dict[str, Mapping[str, str]] = {}
        silent: list[str] = []
        if self._nodes is None:
            texts[self._server] = await self._collect()
        else:
            answers = await self._nodes.call_all("GET", "/v1/support/here", within_s=_SERVER_S)
            for node, answer in answers.items():
                if isinstance(answer, FarmError):
                    silent.append(str(answer))
                texts[node] = {"error.txt": f"{answer}\n"} if isinstance(answer, FarmError) else answer.data
        folder = f"farmd-support-{utc_text(timespec='seconds').replace(':', '')}"
        packed = await asyncio.to_thread(bundle, folder, texts)
        file = base64.b64encode(packed).decode()
        return {"name": f"{folder}.tar.gz", "file": file, "nodes": list(texts), "silent": silent}

    async def _collect(self) -> Mapping[str, str]:
        """Run the diagnostic commands on this node, and return their output by file name.

        They run one at a time, to spare the clients. A slow node skips those that it has no time for.
        """
        end_s = time.monotonic() + _SERVER_S - _SPARE_S
        async with self._one_at_a_time:
            return {
                name: await _command_output(argv, end_s - time.monotonic()) for name, argv in self._commands.items()
            }


async def _command_output(argv: list[str], left_s: float) -> str:
    """Run `argv`, and return the end of its output with private parts hidden, or a line on why it did not finish.

    The command gets `left_s` seconds, but at most `_COMMAND_S`. It is not run if `left_s` is not positive.
    """
    if left_s <= 0:
        return f"{argv[0]} was not run: this node was too slow\n"
    try:
        result = await command.run(argv, "", min(_COMMAND_S, left_s))
    except KernelError as error:
        return f"{argv[0]}: {error.cause}\n"
    except TimeoutError:
        return f"{argv[0]} did not end within {min(_COMMAND_S, left_s):.0f} s\n"
    return (_without_private(result.output) + hide_private(result.errors))[-_MOST_CHARACTERS:]


def _without_private(output: str) -> str:
    """Hide the private parts of a command's output. JSON stays valid."""
    try:
        return json.dumps(hide_private(json.loads(output)), ensure_ascii=False, indent=2) + "\n"
    except ValueError:
        return hide_private(output)
