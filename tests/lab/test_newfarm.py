# SPDX-License-Identifier: Apache-2.0
"""A farm that has never served waits for all the servers that its farm.toml names."""

from __future__ import annotations

import pytest

from farmd.lab import render
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import LabPlan
from tests.lab.conftest import lab_name
from tests.lab.reloads import reload, replaced, rewrite

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ["node1", "node2", "node3"]


def test_a_new_farm_serves_when_a_server_that_never_started_is_taken_out(monkeypatch: pytest.MonkeyPatch) -> None:
    lab = Lab(LabPlan(name=lab_name(), nodes=4, clients=1))
    farm, start, absent = Farm(lab), lab._start_daemon, lab.plan.host("node4")
    monkeypatch.setattr(lab, "_start_daemon", lambda host, tell: None if host == absent else start(host, tell))
    without = replaced("\n".join(render._member(absent)), "")

    def advice(node: str) -> list[str]:
        return [one["next_step"] for one in farm.status(node)["problems"] if one["text"].endswith("yet: node4")]

    try:
        lab.up()
        farm.wait("all wait for node4", lambda: all(map(advice, NODES)), seconds=60)
        (step,) = advice("node1")
        rewrite(farm, NODES, without)
        reload(farm, NODES)
        farm.wait_serving(NODES, seconds=60)
        assert "If the cluster runs already, add node1 there first" in step
        assert [one["type"] for one in farm.events("node1")].count("engine.replaced") == 1
    finally:
        lab.down()
