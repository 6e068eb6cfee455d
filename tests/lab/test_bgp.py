# SPDX-License-Identifier: Apache-2.0
"""VIPs that the nodes announce by BGP, to a real FRR router with BFD and ECMP. node3 has BIRD, the others FRR."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import ip_address

import pytest

from farmd.config.farm.values import Delivery
from farmd.lab.connections import Connections
from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from farmd.lab.plan import PORT_BY_CONNECTION, VIP, Routing
from tests.lab import reloads
from tests.lab.conftest import MakeFarm
from tests.lab.floating import described_on_failure, farmctl_on, owner, shell
from tests.lab.routers import DAEMONS, NODES_AS, ROUTER, ROUTER_AS, Routers
from tests.lab.traffic import PATIENCE_S, curl

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = set(DAEMONS)
FAR, FAR6, FLOATING = ip_address("198.51.100.1"), ip_address("2001:db8:100::1"), ip_address("198.51.100.2")
"""VIPs outside of the nodes' subnets."""
PORTS = (PORT_BY_CONNECTION,)


@dataclass
class Site:
    farm: Farm
    routers: Routers
    vips: tuple

    def wait_routed(self, nodes: set[str], *vips: object) -> float:
        def is_so() -> bool:
            return all(self.routers.next_hops(vip) == nodes for vip in vips or self.vips)

        return self.farm.wait(f"the router sends to {sorted(nodes)}", is_so, seconds=PATIENCE_S)

    def codes(self, node: str) -> set[str]:
        return {problem["code"] for problem in self.farm.status(node)["problems"]}

    def wait_codes(self, node: str, *codes: str) -> None:
        self.farm.wait(f"{node} reports {codes}", lambda: self.codes(node) == set(codes), seconds=2 * PATIENCE_S)

    def wait_well(self) -> None:
        self.farm.wait_serving(NODES, seconds=2 * PATIENCE_S)
        self.wait_routed(NODES)
        sessions = len(NODES) * len(self.vips)
        self.farm.wait("BFD is up", lambda: self.routers.bfd_sessions_up() == sessions)

    def answering(self, vip: object, count: int = 30) -> set[str]:
        url = f"http://{f'[{vip}]' if ':' in str(vip) else vip}:{PORT_BY_CONNECTION}/"
        status, text = curl(self.farm, "client1", f"{url}[1-{count}]", "--no-globoff", "-H", "Connection: close")
        assert (status, len(text.split())) == (0, count), text
        return set(text.split())

    def wait_answered(self, connections: Connections) -> None:
        now_s = time.monotonic()
        self.farm.wait("each connection is answered", lambda: not connections.unanswered_since(now_s))

    def isolate(self, node: str) -> None:
        """It loses its lease, and still reaches the router."""
        for other in NODES - {node}:
            self.farm.lab.cut(node, other)
            self.farm.lab.cut(other, node)

    def stays_routed(self, seconds: float) -> None:
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s:
            assert [self.routers.next_hops(vip) for vip in self.vips] == [NODES] * len(self.vips)
            time.sleep(0.1)


def turn_bgp_on(farm: Farm, routers: Routers, vips: tuple) -> None:
    more = "".join(
        f'\n[[vip]]\naddress = "{vip}"\n\n[[rule]]\nname = "far{vip.version}"\nvip = "{vip}"\nprotocol = "tcp"\n'
        f'port = {PORT_BY_CONNECTION}\naffinity = "client-ip-port"\n'
        for vip in vips
    )
    before = farm.status("node1")["config_hash"]
    for node in NODES:
        socket = f'[node]\nrouting_socket = "{routers.socket_of(node)}"\n'
        reloads.rewrite(farm, [node], reloads.replaced("[node]\n", socket))
    reloads.rewrite(farm, NODES, lambda text: text.replace("[farm]\n", "[farm]\nbgp = true\n") + more)
    reloads.reload(farm, NODES)
    reloads.wait_in_force(farm, NODES, before)


@contextmanager
def with_routers(farm: Farm) -> Iterator[Routers]:
    routers = Routers(farm)
    try:
        with described(farm, routers):
            routers.start()
            yield routers
    finally:
        routers.clean_up()


@contextmanager
def described(farm: Farm, routers: Routers) -> Iterator[None]:
    with described_on_failure(farm):
        try:
            yield
        except BaseException:
            routers.describe()
            raise


@pytest.fixture(scope="module")
def subnet(module_farm: MakeFarm) -> Iterator[Site]:
    """Nodes in one subnet. They begin to use BGP while they serve, which resets no connection."""
    farm = module_farm(delivery=Delivery.DIRECTED)
    with with_routers(farm) as routers:
        site = Site(farm, routers, (FAR, FAR6))
        with Connections(farm.lab.plan, 30) as connections:
            turn_bgp_on(farm, routers, site.vips)
            site.wait_well()
            site.wait_answered(connections)
            assert connections.tally().whole
        yield site


@pytest.fixture
def site(subnet: Site) -> Site:
    subnet.farm.lab.heal()
    with described(subnet.farm, subnet.routers):
        subnet.wait_well()
    return subnet


def passed_on(farm: Farm, node: str) -> int:
    return sum(one["packets"] for one in farm.lab.api(node).counters().data["counters"] if "to-owner" in one["reason"])


def test_traffic_enters_through_every_node(site: Site) -> None:
    def shown(node: str) -> list[tuple[bool, bool]]:
        return [(one["announced"], one["exported"]) for one in site.farm.status(node)["bgp"]]

    with described(site.farm, site.routers):
        for vip in site.vips:
            before = {node: passed_on(site.farm, node) for node in NODES}
            assert site.answering(vip, 100) == NODES
            assert {node for node in NODES if passed_on(site.farm, node) > before[node]} == NODES
        for node in NODES:
            site.wait_codes(node)
            site.farm.wait(f"{node} shows its routes", lambda node=node: shown(node) == [(True, True)] * 4)
        doctor = farmctl_on(site.farm, "node1", "doctor")
        assert doctor.returncode == 0, doctor.stdout


@pytest.mark.rotates(2, group="faults")
def test_a_join_and_a_drain_reset_none_of_1000_connections(site: Site) -> None:
    farm = site.farm
    with described(farm, site.routers):
        farm.lab.api("node3").leave()
        site.wait_routed(NODES - {"node3"})
        farm.wait("node3 is clean", lambda: "farmd-" not in shell(farm, "node3", "ip link"))
        farm.wait("its farmd has ended", lambda: "daemon" not in farm.lab.status().hosts[2].summary)
        with Connections(farm.lab.plan, 1000, period_s=1.0, ports=PORTS, vip=FAR) as connections:
            farm.lab.start("node3")
            site.wait_well()
            site.wait_answered(connections)
            farm.lab.api("node1").drain("node2")
            site.wait_routed(NODES - {"node2"})
            site.wait_answered(connections)
            assert connections.tally().open_by_node["node2"] > 300
            assert site.answering(FAR) == NODES - {"node2"}
            farm.lab.api("node1").ready("node2")
            site.wait_routed(NODES)
            site.wait_answered(connections)
            tally = connections.tally()
        assert (tally.open, tally.lost, tally.strays) == (1000, 0, 0)


@pytest.mark.rotates(2, group="faults")
def test_a_pulled_cable_costs_only_that_nodes_connections(site: Site) -> None:
    with described(site.farm, site.routers), Connections(site.farm.lab.plan, 90, ports=PORTS, vip=FAR) as connections:
        site.farm.lab.link_down("node3")
        print(f"withdrawn after {site.wait_routed(NODES - {'node3'}):.1f} s")
        site.wait_answered(connections)
        assert connections.tally().lost_except("node3") == 0
        assert site.answering(FAR6) == NODES - {"node3"}


@pytest.mark.rotates(2, group="faults")
def test_a_restart_or_a_hang_of_farmd_withdraws_nothing_until_the_lease_ends(site: Site) -> None:
    lab = site.farm.lab
    with described(site.farm, site.routers):
        for node in NODES:
            site.wait_codes(node)
        updates = site.routers.updates_received()
        lab.stop("node1")
        lab.kill_daemon("node3")
        lab.freeze("node2", [ProcessRole.DAEMON])
        try:
            site.stays_routed(8)  # Longer than an announcement lasts by itself.
            lab.start("node1")
            lab.start("node3")
            site.farm.wait("they are back", lambda: all(site.farm.status(node)["bgp"] for node in ("node1", "node3")))
            site.stays_routed(1)
            assert site.routers.updates_received() == updates
            site.isolate("node2")
            print(f"withdrawn after {site.wait_routed(NODES - {'node2'}):.1f} s")
            assert site.answering(FAR) == NODES - {"node2"}
        finally:
            lab.thaw("node2", [ProcessRole.DAEMON])


@pytest.mark.parametrize("node", ["node1", "node3"])
@pytest.mark.rotates(2, group="faults")
def test_the_kernel_withdraws_a_node_on_which_farmd_and_the_engine_hang(site: Site, node: str) -> None:
    with described(site.farm, site.routers):
        site.farm.lab.freeze(node)
        try:
            print(f"withdrawn after {site.wait_routed(NODES - {node}):.1f} s")
            site.farm.wait("BFD is up all the same", lambda: site.routers.bfd_sessions_up() == 6)
            assert site.answering(FAR) == NODES - {node}
        finally:
            site.farm.lab.thaw(node)


@pytest.mark.rotates(2, group="faults")
def test_status_tells_what_the_routing_daemon_does_wrong(site: Site) -> None:
    routers = site.routers

    def configure(name: str, number: int, *lines: str) -> None:
        routers.vtysh(name, "configure", f"router bgp {number}", *lines)

    with described(site.farm, routers):
        configure("node1", NODES_AS, "address-family ipv6 unicast", "no redistribute connected")
        configure(ROUTER, ROUTER_AS, "neighbor 10.77.0.12 shutdown", "neighbor fd77::12 shutdown")
        configure(ROUTER, ROUTER_AS, "neighbor fd77::13 shutdown")
        site.wait_codes("node1", "bgp-not-exported")
        site.wait_codes("node2", "bgp-no-session")
        site.wait_codes("node3", "bgp-session-down", "bgp-not-exported")
        for node in NODES:
            routers.kill_on(node)
        configure(ROUTER, ROUTER_AS, *(f"no neighbor {one} shutdown" for one in ("10.77.0.12", "fd77::12", "fd77::13")))
        for node in NODES:
            site.wait_codes(node, "bgp-daemon-down")
        for node in NODES:
            routers.start_on(node)
        site.wait_well()
        for node in NODES:
            site.wait_codes(node)
        site.farm.lab.api("node1").drain("node1")  # This FRR found the VIPs at its start.
        site.wait_routed(NODES - {"node1"})
        site.farm.lab.api("node1").ready("node1")


def test_turning_bgp_off_puts_the_vips_back_on_lo(site: Site) -> None:
    farm = site.farm
    with described(farm, site.routers), Connections(farm.lab.plan, 30, ports=PORTS, vip=FAR) as connections:
        reloads.rewrite(farm, ["node1"], reloads.replaced("bgp = true\n", ""))
        reloads.reload(farm, ["node1"])
        site.wait_routed(NODES - {"node1"})
        farm.wait("its devices are gone", lambda: "farmd-" not in shell(farm, "node1", "ip link"))
        assert f"{VIP}/32" in shell(farm, "node1", "ip address show lo")
        site.wait_answered(connections)
        assert connections.tally().whole


@pytest.mark.rotates(2, group="faults")
def test_without_a_common_subnet_health_and_ownership_decide(make_farm: MakeFarm) -> None:
    farm = make_farm(delivery=Delivery.EXTERNAL, routing=Routing.SUBNETS, balancer=False, clients=1)
    lab = farm.lab
    with with_routers(farm) as routers:
        site = Site(farm, routers, (FAR,))
        for node in NODES:
            module = reloads.file_of(farm, node, "modules/front/module.toml")
            module.parent.mkdir(parents=True)
            module.write_text(f'mode = "light"\nfloating = true\n\n[[vip]]\naddress = "{FLOATING}"\n')
        turn_bgp_on(farm, routers, site.vips)
        site.wait_well()
        assert site.answering(FAR, 60) == NODES
        farm.wait("the module has an owner", lambda: bool(owner(farm, "front")))
        first = owner(farm, "front")
        site.wait_routed({first}, FLOATING)
        assert site.answering(FLOATING) == {first}

        with Connections(lab.plan, 30, period_s=3600, ports=PORTS, vip=FAR) as idle:
            stranded = idle.tally().open_by_node[first]
            lab.api(first).drain(first)
            site.wait_routed(NODES - {first})
            farm.wait("its idle clients are told", lambda: idle.tally().resets == {first: stranded})
        farm.wait("the module has moved", lambda: owner(farm, "front") not in ("", first))
        second = owner(farm, "front")
        site.wait_routed({second}, FLOATING)
        lab.api(first).ready(first)
        lab.kill_application(second)
        site.wait_routed(NODES - {second})
        lab.start(second)
        site.wait_routed(NODES)

        lab.freeze(second, [ProcessRole.DAEMON])
        site.isolate(second)
        site.wait_routed(NODES - {second})
        farm.wait("it has moved again", lambda: owner(farm, "front", first) not in ("", second))
        site.wait_routed({owner(farm, "front", first)}, FLOATING)
        assert site.answering(FLOATING) == {owner(farm, "front", first)}
