# SPDX-License-Identifier: Apache-2.0
"""Farms of other shapes: a second network, two nodes with a witness, two nodes that put availability first."""

from __future__ import annotations

import re
import time

import pytest

from farmd.config.farm.values import Profile
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.cluster.buckets import BUCKETS
from tests.lab.conftest import MakeFarm
from tests.lab.filters import filters_of
from tests.lab.reloads import replaced, rewrite
from tests.lab.traffic import PATIENCE_S, clients_there, traffic
from tests.unit.fake_farmd import farmctl

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ["node1", "node2", "node3"]


@pytest.mark.rotates(1, group="variants")
def test_the_loss_of_the_second_network_is_noticed_by_nobody(make_farm: MakeFarm) -> None:
    farm = make_farm(networks=2)
    with traffic(farm) as running:
        before, view = running.tally(), farm.status("node1")["view"]
        for node in NODES:
            farm.lab.link_down(node, network=1)
        time.sleep(3)
        assert farm.status("node1")["view"] == view
        farm.lab.heal()
        time.sleep(1)
        farm.wait_serving(NODES, seconds=PATIENCE_S)
        assert farm.status("node1")["view"] == view
        since = running.tally().since(before)
        assert since.whole, since


@pytest.mark.rotates(1, group="variants")
def test_a_node_that_lost_its_service_network_hands_over(make_farm: MakeFarm) -> None:
    """Its heartbeats go on by the second network, but no client reaches it."""
    farm = make_farm(networks=2)
    with traffic(farm) as running:
        before, fault = running.tally(), time.time_ns()
        farm.lab.link_down("node3")
        running.wait_recovered("node3", fault)
        farm.wait("it is unfit", lambda: state_of(farm, "node3") == "unfit")
        assert running.tally().since(before).lost_except("node3") == 0
        farm.lab.link_up("node3")
        farm.wait_serving(NODES, seconds=60)


def test_two_nodes_and_a_witness_survive_a_node(make_farm: MakeFarm) -> None:
    farm = make_farm(nodes=2, witness=True)
    roles = {one["name"]: one["role"] for one in farm.status("node1")["members"]}
    assert roles["witness"] == "witness"
    with traffic(farm) as running:
        before, fault = running.tally(), time.time_ns()
        farm.lab.link_down("node1")
        running.wait_recovered("node1", fault)
        farm.wait_serving(["node2"], seconds=PATIENCE_S)
        assert farm.status("node2")["exclusive"]
        assert running.tally().since(before).lost_except("node1") == 0
        farm.lab.link_up("node1")
        farm.wait_serving(["node1", "node2"], seconds=60)


@pytest.mark.rotates(1, group="variants")
def test_two_nodes_and_a_witness_survive_the_witness(make_farm: MakeFarm) -> None:
    farm = make_farm(nodes=2, witness=True)
    with traffic(farm) as running:
        before = running.tally()
        farm.lab.kill("witness")
        time.sleep(3)
        farm.wait_serving(["node1", "node2"], seconds=PATIENCE_S)
        since = running.tally().since(before)
        assert since.whole, since
        farm.lab.start("witness")
        farm.wait("the witness is back", lambda: state_of(farm, "witness") == "up", seconds=60)


@pytest.mark.rotates(1, group="variants")
def test_a_node_that_becomes_a_witness_gives_up_its_vips_and_its_filter(make_farm: MakeFarm) -> None:
    farm = make_farm(console=True)
    namespace = farm.lab.plan.host("node3").namespace

    def traces() -> list[bool]:
        shown = netns.tool(["ip", "-n", namespace, "address"], subject=namespace)
        return [f" {VIP}/" in shown, bool(filters_of(farm, "node3"))]

    assert traces() == [True, True]
    rewrite(farm, ["node3"], replaced('[[member]]\nname = "node3"\n', '[[member]]\nname = "node3"\nrole = "witness"\n'))
    rewrite(farm, ["node3"], lambda text: re.sub(r"(?m)^interfaces = .*\n", "", text))
    applied = farmctl("--socket", str(farm.lab.api("node3").path), "apply")
    assert applied.returncode == 0, applied.stderr
    farm.wait_serving(["node1", "node2"], seconds=PATIENCE_S)
    farm.wait("the VIPs and the filter are gone", lambda: traces() == [False, False], seconds=PATIENCE_S)
    farm.wait("the witness votes", lambda: state_of(farm, "node3") == "up", seconds=60)
    for node in ("node1", "node2", "node3"):
        told = {event["type"] for event in farm.events(node)}
        assert "member.left" in told
        assert not told & {"member.failed", "failover.done"}


def test_an_available_farm_of_two_survives_its_peer(make_farm: MakeFarm) -> None:
    farm = make_farm(nodes=2, profile=Profile.AVAILABLE)
    farm.wait("both prove that they are one farm", lambda: farm.status("node1")["exclusive"])
    with traffic(farm) as running:
        fault = time.time_ns()
        had = clients_there(farm, "node1")
        farm.lab.link_down("node1")
        running.wait_recovered("node1", fault)
        farm.wait_serving(["node2"], seconds=PATIENCE_S)
        status = farm.status("node2")
        assert not status["exclusive"]
        assert any("the other node serves, too" in problem["text"] for problem in status["problems"])
        farm.lab.link_up("node1")
        farm.wait_serving(["node1", "node2"], seconds=60)
        farm.wait("both prove it again", lambda: farm.status("node2")["exclusive"], seconds=PATIENCE_S)
        assert had
        assert not had & clients_there(farm, "node1"), "it would answer these clients when it gets their buckets"
    farm.lab.api("node1").drain("node2")
    farm.wait("node2 is drained", lambda: farm.buckets("node1")["node2"] == 0)
    farm.lab.link_down("node1")
    farm.wait("node2 serves, though it is drained", lambda: farm.buckets("node2")["node2"] > 0, seconds=PATIENCE_S)
    farm.lab.link_up("node1")
    farm.wait(
        "its drain is in force again", lambda: farm.buckets("node2") == {"node1": BUCKETS, "node2": 0}, seconds=60
    )


@pytest.mark.rotates(1, group="variants")
def test_an_available_node_that_lost_its_gateway_stays_dark(make_farm: MakeFarm) -> None:
    farm = make_farm(nodes=2, profile=Profile.AVAILABLE)
    with traffic(farm) as running:
        farm.lab.split([["client1", "client2", "gateway", "node2"], ["node1"]])
        farm.wait_serving(["node2"], seconds=PATIENCE_S)
        time.sleep(2)
        assert not farm.serves("node1")
        farm.wait("node1 says why", lambda: "because the gateway" in str(farm.status("node1")["problems"]))
        farm.lab.heal()
        farm.wait_serving(["node1", "node2"], seconds=60)
        assert running.tally().open > 0


def state_of(farm: Farm, member: str) -> str:
    return next(one["state"] for one in farm.status("node1")["members"] if one["name"] == member)
