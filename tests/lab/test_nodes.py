# SPDX-License-Identifier: Apache-2.0
"""Commands from one node to another, and to all at once."""

from __future__ import annotations

import json
import re
import subprocess

import pytest

from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from tests.lab.conftest import MakeFarm
from tests.unit.fake_farmd import farmctl

pytestmark = [pytest.mark.root, pytest.mark.lab]


def ctl(farm: Farm, *arguments: str) -> subprocess.CompletedProcess[str]:
    return farmctl("--socket", str(farm.lab.api("node1").path), *arguments)


def test_a_node_passes_orders_on_to_another_one_and_to_all(module_farm: MakeFarm) -> None:
    farm = module_farm(console=True)

    farm.wait("each farm-web answers", lambda: ctl(farm, "status", "--node", "all").returncode == 0)
    asked = ctl(farm, "--node", "node2", "--json", "status")
    assert asked.returncode == 0, asked.stderr
    assert json.loads(asked.stdout)["node"] == "node2"
    drained = ctl(farm, "--node", "node2", "drain", "node3", "--no-wait")
    assert drained.returncode == 0, drained.stderr
    assert any(event["type"] == "drain.requested" for event in farm.events("node2"))
    everybody = ctl(farm, "status", "--node", "all")
    assert [line for line in everybody.stderr.splitlines() if line.startswith("--")] == [
        "-- node1",
        "-- node2",
        "-- node3",
    ]

    farm.lab.freeze("node2", tuple(ProcessRole))
    silent = ctl(farm, "status", "--node", "all", "--timeout", "2")
    assert silent.returncode in (1, 7), silent.stderr  # No connection, or no answer on one that was there.
    assert re.search("node2: .* not answer", silent.stderr)
    assert "-- node3" in silent.stderr
    farm.lab.thaw("node2", tuple(ProcessRole))

    assert "only on the node where it runs" in ctl(farm, "--node", "node2", "cluster", "keygen", "x").stderr
