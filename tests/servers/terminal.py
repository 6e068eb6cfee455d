# SPDX-License-Identifier: Apache-2.0
"""Types the commands of a page into a terminal on a whole server."""

from __future__ import annotations

import json

from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers.applications import sh

HERE = "/var/tmp/example"
_NETWORK = str(VIP).rpartition(".")[0]


def in_lab(text: str) -> str:
    return text.replace("192.0.2.", f"{_NETWORK}.")


def type_in(lab: Lab, host: str, commands: str, answers: str = "y\n" * 3, within_s: float = 400) -> str:
    """Run commands as a person does: at a terminal, who types `answers`. Each command has to succeed."""
    if "TOKEN" in commands:
        commands = commands.replace("TOKEN", json.loads(sh(lab, "node1", "farmctl --json invite"))["data"]["token"])
    if host.startswith("client"):
        done = lab.exec(host, ["bash", "-ec", in_lab(commands)])
    else:
        lab.server(host).path("/run/typed").write_text(f"mkdir -p {HERE}; cd {HERE}\n{in_lab(commands)}")
        done = lab.server(host).run(
            ["script", "-qec", "bash -e /run/typed", "/dev/null"], text=answers, timeout=within_s
        )
    assert done.returncode == 0, f"{host}: {commands}\n{done.stdout}{done.stderr}"
    return done.stdout


def follow(lab: Lab, commands: list[str], *hosts: str) -> str:
    """Type each of `commands` on the hosts that stand at its place in `hosts`; what the last one printed."""
    return [type_in(lab, host, each) for each, where in zip(commands, hosts, strict=True) for host in where.split()][-1]
