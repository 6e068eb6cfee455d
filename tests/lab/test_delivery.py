# SPDX-License-Identifier: Apache-2.0
"""Deliveries `multicast` and `directed`: the farm serves, moves and survives there as it does with flooding."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Any

import pytest

from farmd.cluster.engine.kernel.announcer import ROUNDS_S
from farmd.config.farm.values import AttachMode, Delivery
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from farmd.lab.observer import Observer
from farmd.lab.plan import PORT_BY_ADDRESS, PORT_BY_CONNECTION, VIP, VIP6
from farmd.model.network.rules import Address
from tests.lab.conftest import MakeFarm, farms
from tests.lab.traffic import PATIENCE_S, curl, traffic
from tests.promises import assert_clean
from tests.support.lab.delivery import (
    change_in_order,
    counted,
    make_neighbour,
    url_of,
)
from tests.support.lab.faults import NODES, come_back, part_pid, survive

pytestmark = [pytest.mark.root, pytest.mark.lab]

DIRECTED: dict[str, Any] = {"delivery": Delivery.DIRECTED, "strict_switch": True}
SHAPES: dict[str, dict[str, Any]] = {
    "multicast": {"delivery": Delivery.MULTICAST},
    "directed": DIRECTED,
    "directed, native": DIRECTED | {"attach_mode": AttachMode.NATIVE},
}


@pytest.fixture(scope="module", params=list(SHAPES))
def farm(request: pytest.FixtureRequest) -> Iterator[Farm]:
    """One farm of each shape; each test leaves it whole."""
    with farms() as make:
        made = make(**SHAPES[request.param])
        yield made
        assert not made.lab.plan.strict_switch or made.lab.foreign_frames() == {}


@pytest.fixture
def directed(make_farm: MakeFarm) -> Iterator[Farm]:
    made = make_farm(**DIRECTED)
    yield made
    assert made.lab.foreign_frames() == {}


def neighbour(farm: Farm, client: str, vip: Address) -> str | None:
    """Which node a client's kernel believes `vip` to be at."""
    words = farm.lab.exec(client, ["ip", "neigh", "show", "to", str(vip)]).stdout.split()
    if "lladdr" not in words:
        return None
    return farm.lab.plan.node_of_mac(bytes.fromhex(words[words.index("lladdr") + 1].replace(":", "")))


def test_the_farm_serves(farm: Farm) -> None:
    plan = farm.lab.plan
    assert farm.status("node1")["delivery"] == plan.delivery
    mode = AttachMode.TC if plan.attach_mode is AttachMode.AUTO else plan.attach_mode
    assert [one["mode"] for one in farm.status("node1")["filter"]] == [mode]
    for vip in (VIP, VIP6):
        servers = set()
        with Observer(plan) as observer:
            for host in plan.client_hosts:
                for address in (one.ip for one in host.addresses if one.version == vip.version):
                    url = url_of(vip, PORT_BY_ADDRESS)
                    answers = {curl(farm, host.name, url, "--interface", str(address)) for _ in range(2)}
                    explained = farm.lab.api("node1").explain(str(address), vip=str(vip), vport=PORT_BY_ADDRESS).data
                    assert answers == {(0, explained["owner"])}
                    assert explained["proof"] is not None
                    assert explained["proof"]["agrees"], explained
                    servers.add(explained["owner"])
            assert servers == set(NODES)
            assert {curl(farm, "client1", url_of(vip, PORT_BY_CONNECTION))[1] for _ in range(30)} == set(NODES)
            assert_clean(observer.observation())
    if plan.delivery is Delivery.DIRECTED:
        assert sum(counted(farm, node, "sent-to-owner") for node in NODES) > 0
        for node in NODES:
            assert counted(farm, node, "drop-hop-limit") == counted(farm, node, "drop-mac-unknown") == 0


@pytest.mark.rotates(1)
def test_a_killed_daemon_under_load_is_noticed_by_nobody(farm: Farm) -> None:
    with traffic(farm) as running:
        before, view = running.tally(), farm.status("node1")["view"]
        began = time.time_ns()
        farm.lab.kill_daemon("node2")
        farm.wait("the daemon has ended", lambda: part_pid(farm, "node2", ProcessRole.DAEMON) is None)
        farm.lab.start("node2")
        farm.wait("node2 serves", lambda: farm.serves("node2"), seconds=PATIENCE_S)
        time.sleep(1)
        assert farm.status("node1")["view"] == view
        running.assert_all_answered(began)
        assert running.tally().since(before).whole


@pytest.mark.rotates(1)
def test_planned_changes_reset_nothing(farm: Farm) -> None:
    change_in_order(farm)


@pytest.mark.rotates(1)
def test_link_loss(farm: Farm) -> None:
    with traffic(farm) as running:
        survive(running, "node3", farm.lab.link_down)
        come_back(running, "node3", farm.lab.link_up)


def outlast_announcements(farm: Farm, vip: Address) -> None:
    """Leave client1 believing that `vip` is at node2. It follows each announcement of a farm that has just begun."""

    def stays_with_node2() -> bool:
        make_neighbour(farm, "client1", vip, "node2")
        time.sleep(ROUNDS_S[-1])
        answered = curl(farm, "client1", url_of(vip, PORT_BY_CONNECTION))[0] == 0
        return answered and neighbour(farm, "client1", vip) == "node2"

    farm.wait("the first announcements are over", stays_with_node2)


@pytest.mark.parametrize("vip", [VIP, VIP6], ids=["ARP", "ND"])
@pytest.mark.rotates(2, group="directed")
def test_neighbours_of_a_dead_node_learn_a_living_one(directed: Farm, vip: Address) -> None:
    farm = directed
    outlast_announcements(farm, vip)
    before = counted(farm, "node1", "arp-announced")
    farm.lab.link_down("node2")
    farm.wait("client1 knows node3", lambda: neighbour(farm, "client1", vip) == "node3", seconds=PATIENCE_S)
    assert curl(farm, "client1", url_of(vip, PORT_BY_CONNECTION))[0] == 0
    farm.wait("node1 heard node3's announcement", lambda: counted(farm, "node1", "arp-announced") > before)
    assert counted(farm, "node1", "accept-claim") == 0


def prober(farm: Farm, vip: Address) -> Address:
    """Whom client1 asks as. A probe without a packet to send comes from its link-local address, in IPv6."""
    scope = "global" if vip.version == 4 else "link"
    command = ["ip", "-j", f"-{vip.version}", "addr", "show", "dev", "eth0", "scope", scope]
    shown = json.loads(farm.lab.exec("client1", command).stdout)
    return ip_address(next(info["local"] for one in shown for info in one.get("addr_info", ()) if "local" in info))


@pytest.mark.parametrize("vip", [VIP, VIP6], ids=["ARP", "ND"])
@pytest.mark.rotates(2, group="directed")
def test_a_neighbour_that_asks_one_node_is_told_the_owner(directed: Farm, vip: Address) -> None:
    """Linux asks the node that it knows, and no other, whether the VIP is still there."""
    farm = directed
    outlast_announcements(farm, vip)  # One that came after the answer would replace it for good.
    answered = "arp-answered" if vip.version == 4 else "nd-answered"
    before = {node: counted(farm, node, answered) for node in NODES}
    source = prober(farm, vip)
    owner = farm.lab.api("node1").explain(str(source)).data["owner"]
    stranger = next(node for node in NODES if node != owner)
    mac = farm.lab.plan.host(stranger).links[0].mac_text
    probe = ["ip", "neigh", "replace", str(vip), "lladdr", mac, "dev", "eth0", "nud", "probe"]
    assert farm.lab.exec("client1", probe).returncode == 0

    def knows_the_owner() -> bool:
        if neighbour(farm, "client1", vip) is None:  # nobody answered in time; nothing but the probe makes it ask
            assert farm.lab.exec("client1", probe).returncode == 0
        return neighbour(farm, "client1", vip) == owner

    farm.wait("client1 knows the owner", knows_the_owner, seconds=PATIENCE_S)
    assert counted(farm, stranger, answered) > before[stranger]


@pytest.mark.rotates(2, group="directed")
def test_a_node_without_a_lease_sends_on_and_serves_nothing(directed: Farm) -> None:
    farm = directed
    for vip in (VIP, VIP6):
        make_neighbour(farm, "client1", vip, "node1")
    with Observer(farm.lab.plan) as observer:
        farm.lab.kill("node1")
        farm.wait_serving(["node2", "node3"], seconds=PATIENCE_S)
        time.sleep(2.5)  # past the announcements
        for vip in (VIP, VIP6):
            make_neighbour(farm, "client1", vip, "node1")
            killed = time.time_ns()
            served = set()
            for _ in range(30):  # Each client of node1's own buckets waits in vain.
                served.add(curl(farm, "client1", url_of(vip, PORT_BY_CONNECTION), "-m", "0.3")[1])
            make_neighbour(farm, "client1", vip, "node1")
            assert served - {""} == {"node2", "node3"}
            assert set(observer.observation(killed).by_node) <= {"node2", "node3"}
        assert_clean(observer.observation())


@pytest.mark.rotates(2, group="directed")
def test_the_strict_switch_floods_nothing_and_drops_foreign_addresses(make_farm: MakeFarm) -> None:
    farm = make_farm(nodes=1, clients=1, **DIRECTED)
    plan = farm.lab.plan
    assert curl(farm, "client1", url_of(VIP, PORT_BY_ADDRESS)) == (0, "node1")
    assert farm.lab.exec("client1", ["ip", "link", "set", "eth0", "address", "02:00:00:00:77:77"]).returncode == 0
    assert curl(farm, "client1", url_of(VIP, PORT_BY_ADDRESS), "-m", "1")[0] != 0
    assert set(farm.lab.foreign_frames()) == {"client1"}
    shown = netns.tool(netns.enter(plan.switch, ["bridge", "-d", "link"]), subject=plan.switch)
    assert shown.count(" flood off ") == len(plan.hosts), shown
