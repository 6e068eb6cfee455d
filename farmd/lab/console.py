# SPDX-License-Identifier: Apache-2.0
"""Opens a lab's console to a browser on this machine: an address on its loopback for each member, and a login."""

from __future__ import annotations

import json
import secrets
import socket
import sys
from contextlib import ExitStack, suppress

from farmd.base.errors import TimedOut
from farmd.base.files.durable import replace_file
from farmd.config.farm.values import API_PORT
from farmd.lab import netns, relay
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import Host, LabPlan

USER = "admin"
_START_S = 120


def publish(plan: LabPlan) -> dict[str, str]:
    """Make each member's console reachable on this machine's loopback, and return the URLs by member.

    This starts a relay process that ends with the lab. If that runs already, its URLs are returned.
    """
    file = plan.directory / "console.json"
    if file.exists() and any(process.part is netns.ProcessRole.RELAY for process in netns.processes(plan.switch)):
        return dict(json.loads(file.read_text()))
    urls = {}
    numbers = []
    argv = [sys.executable, "-P", "-m", relay.__name__, str(API_PORT)]
    with ExitStack() as listeners:
        for host in plan.members:
            listener = listeners.enter_context(socket.create_server((relay.LOOPBACK, 0)))
            urls[host.name] = f"https://{relay.LOOPBACK}:{listener.getsockname()[1]}/"
            numbers.append(listener.fileno())
            argv.append(f"{listener.fileno()}={host.namespace}")
        # In the switch's namespace it ends with the lab. Its listeners stay in the machine's.
        netns.start_detached(plan.switch, argv, log=plan.directory / "relay.log", pass_fds=numbers)
    replace_file(file, json.dumps(urls).encode())
    return urls


def make_login(lab: Lab) -> str:
    """Add the account `USER` once the nodes have started, and return its password. A second call changes nothing."""
    file = lab.plan.directory / "password"
    if file.exists():
        return file.read_text()
    farm = Farm(lab)
    members = lab.plan.members
    farm.wait(
        "each console answers",
        lambda: all(_listens(member) and farm.status(member.name) for member in members),
        seconds=_START_S,
    )
    with suppress(TimedOut):  # The console then says why the farm does not serve.
        farm.wait_serving([host.name for host in lab.plan.serving])
    password = secrets.token_hex(10)
    lab.api(members[0].name).set_user(USER, role="admin", password=password)
    replace_file(file, password.encode(), mode=0o600)
    return password


def _listens(host: Host) -> bool:
    with netns.in_namespace(host.namespace, socket.socket) as caller:
        return caller.connect_ex((relay.LOOPBACK, API_PORT)) == 0
