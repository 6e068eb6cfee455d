# SPDX-License-Identifier: Apache-2.0
"""What the tests of the ways to install farmd share: a farm of two, formed as the README does it."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, PORT_BY_ADDRESS, VIP

NODES = ["node1", "node2"]


def must(lab: Lab, node: str, line: str) -> str:
    """What a line of shell has said, on both outputs."""
    done = lab.server(node).run(["sh", "-ec", line])
    assert done.returncode == 0, f"{node}: {line}: {done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def form(lab: Lab, farmctl: str = "farmctl") -> str:
    """Make a farm of both servers as the README does. Returns what they have said."""
    for node in NODES:
        lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])
    said = must(lab, "node1", f"{farmctl} init --vip {VIP} --port {PORT_BY_ADDRESS}")
    line = re.search(r"farmctl (join \S+ \S+)", said)
    assert line is not None, said
    return said + must(lab, "node2", f"{farmctl} {line[1]}")


def assert_served_by(lab: Lab, nodes: list[str]) -> None:
    """Clients reach these servers, and no other."""
    Farm(lab).wait_serving(nodes, seconds=120)
    curl = ["curl", "-s", "--max-time", "5", f"http://{VIP}:{PORT_BY_ADDRESS}/", "--interface"]
    clients = [str(one.ip) for one in lab.plan.client_hosts[0].addresses if one.version == VIP.version]

    def answers() -> set[str]:
        return {lab.exec("client1", [*curl, client]).stdout.strip() for client in clients}

    Farm(lab).wait(f"clients reach {nodes}", lambda: answers() == set(nodes), seconds=60)


def download_for_pipx(folder, *more):
    """Put into `folder` the locked wheels for Debian 13's Python, pip, and `more` with what those need."""
    download = [sys.executable, "-m", "pip", "-qq", "download", "--only-binary=:all:", "--python-version=3.13"]
    download += ["--dest", folder]
    lock = Path(__file__).parents[2] / "packaging/requirements.lock"
    # Without the markers, which pip would judge by its own Python.
    pins = re.sub(r' ; python_version < "[\d.]+"', "", lock.read_text())
    subprocess.run([*download, "--no-deps", "--require-hashes", "-r", "/dev/stdin"], input=pins.encode(), check=True)
    subprocess.run([*download, "pip", *more], check=True)
