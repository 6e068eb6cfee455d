# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/lab/test_apply.py` shares with other tests."""

from __future__ import annotations

import subprocess

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests import forkserver
from tests.lab.reloads import rewrite

NODES = ["node1", "node2", "node3"]
PATIENCE_S = 120
"""farmd starts again twice with each change, which takes its time on a busy machine."""


def ctl(farm: Farm, node: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return forkserver.run(
        "farmd.interfaces.cli", "--socket", str(farm.lab.api(node).path), *arguments, timeout_s=PATIENCE_S
    )


def with_port(farm: Farm, node: str, port: int) -> None:
    rule = f'\n[[rule]]\nname = "more-{port}"\nvip = "{VIP}"\nprotocol = "tcp"\nport = {port}\n'
    rewrite(farm, [node], lambda text: text + rule)


def ports(farm: Farm, node: str) -> set[int]:
    return {rule["port"] for rule in farm.status(node)["rules"]}
