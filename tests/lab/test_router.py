# SPDX-License-Identifier: Apache-2.0
"""The routed lab is what it says: a router between any two hosts, which sends a VIP where it is told to."""

from __future__ import annotations

import pytest

from farmd.config.farm.values import Delivery
from farmd.lab.plan import VIP, VIP6, Routing
from tests.lab.conftest import MakeFarm
from tests.lab.floating import NODES, described_on_failure, shell
from tests.lab.traffic import curl

pytestmark = [pytest.mark.root, pytest.mark.lab]

URLS = (f"http://{VIP}/", f"http://[{VIP6}]/")


@pytest.mark.rotates(1, group="routings")
def test_the_router_sends_vips_to_one_node_cuts_and_drops_foreign_macs(make_farm: MakeFarm) -> None:
    farm = make_farm(routing=Routing.HOSTS, delivery=Delivery.EXTERNAL, balancer=False, clients=1)
    lab = farm.lab

    def answering() -> set[str]:
        return {curl(farm, "client1", url, "-m", "2")[1] for url in URLS}

    with described_on_failure(farm):
        for node in ("node2", "node3"):
            for vip in (VIP, VIP6):
                lab.route_vip(vip, node)
            assert answering() == {node}
        lab.split([["node1"], ["node2", "node3"]])
        farm.wait_serving(["node2", "node3"])
        lab.link_down("node3")
        lab.heal()
        farm.wait_serving(NODES)
        assert answering() == {"node3"}
        lab.route_vip(VIP, "node1", "node2")
        assert curl(farm, "client1", URLS[0], "-m", "2")[1] in ("node1", "node2")
        lab.route_vip(VIP)
        assert curl(farm, "client1", URLS[0], "-m", "1")[0] != 0

        assert lab.foreign_frames() == {}
        shell(farm, "client1", "ip link set eth0 address 02:00:00:00:00:99")
        assert curl(farm, "client1", URLS[1], "-m", "1")[0] != 0
        assert lab.foreign_frames().keys() == {"client1"}


@pytest.mark.rotates(1, group="routings")
def test_a_balancer_reaches_nodes_in_other_subnets(make_farm: MakeFarm) -> None:
    farm = make_farm(routing=Routing.SUBNETS, delivery=Delivery.EXTERNAL, clients=1, networks=2)
    with described_on_failure(farm):
        for url in URLS:
            farm.wait(
                f"all nodes answer at {url}",
                lambda url=url: {curl(farm, "client1", f"{url[:-1]}:81/", "-m", "2")[1] for _ in NODES} == set(NODES),
            )
        farm.wait("nothing is wrong", lambda: not any(farm.status(node)["problems"] for node in NODES))
        assert farm.lab.foreign_frames() == {}
