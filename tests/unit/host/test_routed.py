# SPDX-License-Identifier: Apache-2.0
"""Rented servers in network namespaces: a router brings the VIP to its owner, and they share a private network."""

import socket
import time
from dataclasses import replace
from ipaddress import ip_address

import pytest

from farmd.config.farm.values import Delivery
from farmd.daemon.network.fence import client_interfaces
from farmd.host.firewall import cards
from farmd.host.vips import local_routes
from farmd.model.network.rules import Affinity, Protocol, Rule
from tests.unit import farms
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root
VIPS = (ip_address("198.51.100.7"), ip_address("2001:db8:7::1"))


@pytest.fixture
def standby():
    with Namespace() as router, Namespace() as owner, Namespace() as standby:
        router.shell("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")
        owner.wire("private", standby, "private")
        for number, server in ((1, owner), (2, standby)):
            router.wire(f"port{number}", server, "eth0")
            server.shell("sysctl -qw net.ipv4.conf.all.arp_announce=2")
            server.ip(f"addr add 192.0.2.{number}/24 dev private")
            owns = (f"203.0.113.{number}", f"2001:db8:{number}::1")
            for vip, own, gateway in zip(VIPS, owns, ("172.31.1.1", "fe80::1"), strict=True):
                router.ip(f"addr add {gateway} dev port{number}")
                router.ip(f"route add {own} dev port{number}")
                server.ip(f"addr add {own} dev eth0")
                server.ip(f"route add default via {gateway} dev eth0 onlink")
                server.ip(f"addr add {vip} dev lo")
                if server is owner:
                    router.ip(f"route add {vip} via {own} dev port1")
        with owner.run(socket.create_server, ("::", 5432), family=socket.AF_INET6, dualstack_ipv6=True):
            yield standby


@pytest.mark.parametrize("member_card", ["eth0", "private"])
@pytest.mark.parametrize("on_eth0", [(), (f"{VIPS[0]}/32", f"{VIPS[1]}/64")], ids=["on lo", "on eth0 too"])
def test_a_program_on_the_standby_reaches_the_owner(standby, member_card, on_eth0):
    for address in on_eth0:
        standby.ip(f"addr add {address} dev eth0")
    # The kernel adds an IPv6 address's local route a moment later. Until then the address counts as a neighbour's.
    while on_eth0 and not standby.ip(f"-6 route show table local {VIPS[1]} dev eth0"):
        time.sleep(0.01)
    rules = [Rule(1, "db", vip, Protocol.TCP, 5432, Affinity.CLIENT_IP, 0) for vip in VIPS]
    for _ in range(2):  # The second time, farmd's own rules are there.
        standby.run(local_routes.follow, rules, local_routes.WayOut([member_card], (), None))
        for vip in VIPS:
            with standby.run(socket.create_connection, (str(vip), 5432), 10) as connection:
                assert connection.getsockname()[0] in ("203.0.113.2", "2001:db8:2::1")


def test_the_public_interface_is_fenced_and_is_opened_only_for_a_vip_that_belongs_to_it(standby):
    config = replace(farms.config(), delivery=Delivery.EXTERNAL, interfaces=("private",), vips=VIPS)
    fenced = standby.run(lambda: set(map(socket.if_indextoname, client_interfaces(config))))
    assert fenced == {"eth0", "private"}
    assert standby.run(cards.of_clients, config, VIPS)[VIPS[0]] == ["private"]
    standby.ip(f"addr add {VIPS[0]} dev eth0")
    assert standby.run(cards.of_clients, config, VIPS)[VIPS[0]] == ["private", "eth0"]
