# SPDX-License-Identifier: Apache-2.0
"""Modules with one owner on rented servers: the provider routes the VIP, and forbids foreign MACs."""

from __future__ import annotations

import pytest

from farmd.base.errors import FarmError
from farmd.config.farm.values import HEALTH_PORT, Delivery
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP, VIP6, Routing
from tests.lab.application import PORT, LabModule
from tests.lab.conftest import MakeFarm
from tests.lab.floating import FLOATING, NODES, described_on_failure, farmctl_on, owner, wait_owner
from tests.lab.reloads import replaced, rewrite
from tests.lab.traffic import curl

pytestmark = [pytest.mark.root, pytest.mark.lab]

FLOATING6 = "fd77::150"
MODULE = f"""
mode = "light"
floating = true
priorities = {{ node2 = 150, node3 = 120 }}
[[vip]]
address = "{FLOATING}"
[[vip]]
address = "{FLOATING6}"
"""


def saying_yes(farm: Farm, module: str) -> list[str]:
    """The nodes whose health URL asks for the module's clients."""
    urls = {
        one.name: f"http://{one.addresses[0].ip}:{HEALTH_PORT}/health/module/{module}" for one in farm.lab.plan.serving
    }
    return [node for node, url in urls.items() if curl(farm, "client1", url, "-f", "-m", "1")[0] == 0]


def follow(farm: Farm, module: str, node: str, vips: tuple[object, object], port: int, nodes: list[str]) -> None:
    """Route the VIPs to the node that asks for them, as a provider's agent would. Clients and `nodes` reach it."""
    farm.wait(f"only {node} asks for {module}", lambda: saying_yes(farm, module) == [node])
    for vip in vips:
        farm.lab.route_vip(str(vip), node)
    urls = (f"http://{vips[0]}:{port}/", f"http://[{vips[1]}]:{port}/")
    farm.wait(
        f"all reach {node}",
        lambda: {curl(farm, host, url, "-m", "1")[1] for host in ("client1", *nodes) for url in urls} == {node},
    )


def wait_well(farm: Farm) -> None:
    farm.wait("nothing is wrong", lambda: not any(farm.status(node)["problems"] for node in NODES))


@pytest.mark.rotates(1, group="modules")
def test_a_floating_vip_is_served_where_the_provider_routes_it(make_farm: MakeFarm) -> None:
    farm = make_farm(routing=Routing.HOSTS, delivery=Delivery.EXTERNAL, clients=1)
    vips = (FLOATING, FLOATING6)
    for host in farm.lab.plan.serving:
        folder = farm.lab.plan.home(host) / "modules" / "front"
        folder.mkdir(parents=True)
        (folder / "module.toml").write_text(MODULE)
        farm.lab.api(host.name).reload()

    with described_on_failure(farm):
        wait_owner(farm, "front", "node2")
        follow(farm, "front", "node2", vips, 80, NODES)
        wait_well(farm)
        doctor = farmctl_on(farm, "node1", "doctor")
        assert doctor.returncode == 0, doctor.stdout

        farm.lab.api("node2").drain("node2", force=False)
        wait_owner(farm, "front", "node3")
        follow(farm, "front", "node3", vips, 80, NODES)
        farm.lab.api("node2").ready("node2")
        farm.wait_serving(NODES)

        farm.lab.link_down("node3")
        farm.wait("node2 takes over", lambda: owner(farm, "front", "node1") == "node2")
        follow(farm, "front", "node2", vips, 80, ["node1", "node2"])
        assert farm.lab.foreign_frames() == {}


@pytest.mark.rotates(1, group="modules")
def test_a_job_moves_between_subnets_and_the_cluster_stays_external(make_farm: MakeFarm) -> None:
    farm = make_farm(routing=Routing.SUBNETS, delivery=Delivery.EXTERNAL, balancer=False, clients=1)
    web = LabModule(farm, f'mode = "light"\n[[vip]]\naddress = "{VIP6}"\n', add=False)
    with described_on_failure(farm):
        for node in NODES:
            web.add_to(node)
        farm.wait("a node has it", lambda: bool(owner(farm, "web")), seconds=60)
        first = owner(farm, "web")
        follow(farm, "web", first, (VIP, VIP6), PORT, NODES)
        wait_well(farm)
        farm.lab.api(first).order_module("web", "stop")
        farm.wait("another node has it", lambda: owner(farm, "web") not in ("", first))
        follow(farm, "web", owner(farm, "web"), (VIP, VIP6), PORT, NODES)

        rewrite(farm, ["node1"], replaced('delivery = "external"', 'delivery = "directed"'))
        rewrite(farm, ["node1"], replaced("on_host = true\n", ""))
        with pytest.raises(FarmError) as refusal:
            farm.lab.api("node1").reload()
        assert refusal.value.finding == "delivery-crosses-router"
        assert farm.lab.foreign_frames() == {}
