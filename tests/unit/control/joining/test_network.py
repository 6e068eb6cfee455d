# SPDX-License-Identifier: Apache-2.0
"""What `init`, `join` and `apply` make of the networks that providers and offices have."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address

import pytest

from farmd.base.errors import FarmError
from farmd.config.farm.values import Delivery, Profile
from farmd.control.joining import farm_text, network
from farmd.control.joining.farm_text import NewMember
from farmd.daemon.changes.host_rules import routed_nodes
from farmd.host.vips import local_routes
from farmd.model.network.rules import Affinity, Protocol, Rule
from tests.unit.control.joining.ports import ports
from tests.unit.farms import parse
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root

OWN, OWN6, FAR_VIP = "192.0.2.2", "2001:db8:1::2", "198.51.100.7"
OFFICE = (f"address add {OWN}/24", "route add default via 192.0.2.1")
SINGLE = (f"address add {OWN}/32", "route add default via 172.31.1.1 onlink")
IPV6 = (f"address add {OWN6}/64", "route add default via fe80::1")
RENTED = {
    "a /32 with an on-link gateway": SINGLE,
    "point to point": (f"address add {OWN} peer 192.0.2.1", "route add default via 192.0.2.1"),
    "a /26 by way of the gateway": (
        f"address add {OWN}/26 noprefixroute",
        "route add 192.0.2.1",
        "route add 192.0.2.0/26 via 192.0.2.1",
        "route add default via 192.0.2.1",
    ),
    "a private network": (f"address add {OWN}/32", "route add 192.0.2.1", "route add 192.0.2.0/24 via 192.0.2.1"),
}


class Server:
    def __init__(self, space: Namespace) -> None:
        self.space = space

    def has(self, *commands: str) -> Server:
        for command in commands:
            self.space.ip(f"{command} dev eth0")
        return self

    def first(self, vip=None, address=None, delivery=None) -> tuple[str, Delivery | None]:
        found = self.space.run(network.of_first, vip and ip_address(vip), address and ip_address(address), delivery)
        return str(found.address), found.delivery

    def refusal(self, *arguments, **named) -> str:
        with pytest.raises(FarmError) as refused:
            self.first(*arguments, **named)
        return refused.value.finding


@pytest.fixture
def server() -> Iterator[Server]:
    with Namespace() as here, Namespace() as router:
        here.wire("eth0", router, "port")
        yield Server(here)


@pytest.mark.parametrize("kind", RENTED)
def test_a_rented_server_gets_external_and_nothing_else(server: Server, kind: str) -> None:
    server.has(*RENTED[kind])
    for vip in (None, FAR_VIP, "192.0.2.9"):
        assert server.first(vip) == (OWN, Delivery.EXTERNAL)
    assert server.refusal(delivery=Delivery.DIRECTED) == "delivery-crosses-router"
    assert server.refusal(OWN) == "address-unusable"


def test_an_ipv6_network_of_its_own_does_not_make_a_rented_server_a_neighbour(server: Server) -> None:
    server.has(*SINGLE, *IPV6)
    assert server.first("2001:db8:1::100") == (OWN6, Delivery.EXTERNAL)
    assert server.first("2001:db8:2::1") == (OWN, Delivery.EXTERNAL)
    assert server.first(address=OWN6) == (OWN6, Delivery.EXTERNAL)


def test_a_server_with_neighbours_leaves_the_choice_to_the_switch_unless_the_vip_is_far(server: Server) -> None:
    server.has(*OFFICE)
    assert server.first() == server.first("192.0.2.100") == (OWN, None)
    assert server.first(FAR_VIP) == (OWN, Delivery.EXTERNAL)
    assert server.first(FAR_VIP, delivery=Delivery.DIRECTED) == (OWN, Delivery.DIRECTED)
    assert server.first("192.0.2.100", delivery=Delivery.EXTERNAL) == (OWN, Delivery.EXTERNAL)
    assert server.refusal("192.0.2.255") == server.refusal(address="192.0.2.3") == "address-unusable"


def test_a_vip_that_the_server_has_is_keepaliveds_beside_it_and_a_providers_elsewhere(server: Server) -> None:
    server.has(*OFFICE, "address add 192.0.2.100/24", f"address add {FAR_VIP}/32")
    assert server.first() == (OWN, None)
    assert server.refusal("192.0.2.100") == "address-unusable"
    assert server.space.run(network.of_first, ip_address(FAR_VIP), None, None).has_vip


def test_without_a_default_route_a_person_chooses_among_several_addresses(server: Server) -> None:
    assert server.has(f"address add {OWN}/24").first() == (OWN, None)
    assert server.has("address add 10.0.0.2/24").refusal() == "own-address-unknown"
    assert server.first(address="10.0.0.2") == ("10.0.0.2", None)


def test_a_new_server_joins_with_the_address_that_the_member_sees(server: Server) -> None:
    server.has(*OFFICE, "address add 10.0.0.2/24")
    for member, own, is_far in (("10.0.0.9", "10.0.0.2", False), (FAR_VIP, OWN, True)):
        assert server.space.run(network.address_for, ip_address(member)) == ip_address(own)
        assert server.space.run(network.is_behind_router, ip_address(member)) is is_far


@pytest.mark.parametrize(("other", "codes"), [("192.0.2.3", []), ("203.0.113.3", ["delivery-crosses-router"])])
def test_nodes_with_a_router_between_them_stay_external(server: Server, other: str, codes: list[str]) -> None:
    text = farm_text.first("web", NewMember("node1", 0, OWN), None, (), None)
    text = farm_text.with_member(text, NewMember("node2", 1, other))
    now, wanted = (parse(farm_text.with_delivery(text, one)) for one in (Delivery.EXTERNAL, Delivery.DIRECTED))
    assert server.has(*OFFICE).space.run(lambda: [one.finding for one in routed_nodes(wanted, now)]) == codes


def test_the_first_file_may_have_no_vip_or_one_that_is_routed_here() -> None:
    me, vip = NewMember("node1", 0, OWN6), ip_address(FAR_VIP)
    assert parse(farm_text.first("web", me, None, (), None)).vips == ()
    for on_host in (False, True):
        text = farm_text.first("web", me, vip, ports("80"), None, on_host=on_host)
        config = parse(farm_text.with_health_on_ipv6(farm_text.with_delivery(text, Delivery.EXTERNAL)))
        assert (config.host_vips, config.health.address.version) == ((vip,) * on_host, 6)


def test_two_nodes_without_a_common_gateway_never_both_serve() -> None:
    text = farm_text.first("web", NewMember("node1", 0, OWN), None, (), ip_address("192.0.2.1"))
    text = farm_text.with_member(text, NewMember("node2", 1, FAR_VIP))
    assert parse(text).profile is Profile.AVAILABLE
    config = parse(farm_text.without_gateway(text))
    assert (config.profile, config.gateway) == (Profile.EXCLUSIVE, None)


@pytest.mark.parametrize(
    ("has", "vip", "router"),
    [
        (SINGLE, FAR_VIP, "172.31.1.1"),
        (IPV6, "2001:db8:2::1", "fe80::1"),
        (OFFICE, "192.0.2.100", None),
        (IPV6, "2001:db8:1::100", None),
        (IPV6[:1], "2001:db8:2::1", None),
    ],
)
def test_local_programs_reach_a_vip_elsewhere_by_way_of_its_router(server: Server, has, vip: str, router) -> None:
    server.has(*has).space.ip(f"address add {vip} dev lo")
    rule = Rule(1, "db", ip_address(vip), Protocol.TCP, 5432, Affinity.CLIENT_IP, 0)
    for _ in range(2):  # The second time, farmd's own rules are there.
        server.space.run(local_routes.follow, [rule], local_routes.WayOut(["eth0"], (), None))
        words = server.space.ip(f"route get {vip} ipproto 6 dport 5432").split()
        assert (words[words.index("via") + 1] if "via" in words else None) == router
        assert words[words.index("dev") + 1] == "eth0"
