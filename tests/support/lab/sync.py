# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/lab/test_sync.py` shares with other tests."""

from __future__ import annotations

import subprocess
from pathlib import Path

from farmd.lab.farm import Farm
from tests import forkserver

NODES = ["node1", "node2", "node3"]


def farmctl(farm: Farm, node: str, *words: str) -> subprocess.CompletedProcess[str]:
    return forkserver.run("farmd.interfaces.cli", "--socket", str(farm.lab.api(node).path), *words, timeout_s=300)


def must(farm: Farm, node: str, *words: str) -> str:
    done = farmctl(farm, node, *words)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def home(farm: Farm, node: str) -> Path:
    return farm.lab.plan.home(farm.lab.plan.host(node))


def codes(farm: Farm, node: str) -> set[str]:
    return {one["code"] for one in farm.status(node)["problems"]}
