# SPDX-License-Identifier: Apache-2.0
"""A container on a macvlan of the service interface is served like any client, also if the filter is in the driver."""

import socket
from contextlib import closing
from dataclasses import replace

import pytest

from farmd.cluster.filter.routes import KernelRoutes
from farmd.config.farm.values import AttachMode, Delivery
from farmd.model.cluster.buckets import BUCKETS
from tests.packet.rig import CLIENT_MAC, NODE4, NODE6, NODE_MAC, VIP4, VIP6, VIRTUAL_MAC, Rig, mac_bytes
from tests.support.packet.guests import (
    connection,
    family,
    is_served,
    talks,
)
from tests.unit.namespaces import Namespace

pytestmark = pytest.mark.root
GUEST4, GUEST6 = "10.77.0.51", "fd77::51"
ETH_P_IP = 0x0800
each_vip = pytest.mark.parametrize("vip", [VIP4, VIP6])


@pytest.fixture(scope="module", params=[AttachMode.TC, AttachMode.GENERIC, AttachMode.NATIVE])
def node(request):
    with Rig("guests") as rig:
        rig.config = replace(rig.config, attach_mode=request.param)
        rig.attach().close()
        rig.node.ip(f"addr add {VIP4}/32 dev lo scope host")
        rig.node.ip(f"addr add {VIP6}/128 dev lo nodad")
        rig.node.ip(f"addr add {NODE4}/24 dev eth0")
        rig.node.ip(f"addr add {NODE6}/64 dev eth0 nodad")
        rig.node.shell("sysctl net.ipv4.conf.all.arp_ignore=3 net.ipv4.conf.all.arp_announce=2")
        yield rig


@pytest.fixture
def guest(node: Rig):
    """A new one for each test: neither side knows the other's MAC address."""
    node.reset()
    node.node.ip("neigh flush all")
    with Namespace() as guest:
        node.node.ip(f"link add link eth0 name mv0 netns {guest.id} type macvlan mode bridge")
        guest.ip("link set mv0 up")
        guest.ip(f"addr add {GUEST4}/24 dev mv0")
        guest.ip(f"addr add {GUEST6}/64 dev mv0 nodad")
        yield guest
        guest.ip("link del mv0")


def next_on_the_wire(node: Rig, guest: Namespace) -> str:
    """To which MAC address the cable carries a guest's datagram for the VIP."""
    with (
        node.client.run(socket.socket, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_IP)) as wire,
        guest.run(socket.socket, type=socket.SOCK_DGRAM) as client,
    ):
        wire.settimeout(20)
        client.sendto(b"for another node", (VIP4, 53))
        while not (frame := wire.recv(2000)).endswith(b"for another node"):
            pass
        return frame[:6].hex(":")


@each_vip
def test_a_guest_is_served_by_its_own_host(node: Rig, guest: Namespace, vip: str) -> None:
    with connection(node, guest, vip) as (server, client):
        assert talks(server, client)
    assert VIRTUAL_MAC in guest.ip(f"neigh show {vip}")


@each_vip
@pytest.mark.parametrize("size", [1, 4000])
def test_a_guests_datagram_is_answered(node: Rig, guest: Namespace, vip: str, size: int) -> None:
    with (
        node.run(socket.socket, family(vip), socket.SOCK_DGRAM) as server,
        guest.run(socket.socket, family(vip), socket.SOCK_DGRAM) as client,
    ):
        server.bind((vip, 53))
        server.settimeout(20)
        client.settimeout(20)
        client.sendto(b"?" * size, (vip, 53))
        server.sendto(*server.recvfrom(size))
        assert client.recv(size) == b"?" * size


@pytest.mark.parametrize("why", ["lease", "none", "held"])
def test_what_the_host_may_not_serve_goes_to_the_other_nodes(node: Rig, guest: Namespace, why: str) -> None:
    with connection(node, guest, VIP4):
        node.hold_lease(-1) if why == "lease" else node.state(why)

    assert not is_served(node, guest, VIP4)
    assert next_on_the_wire(node, guest) == VIRTUAL_MAC


@each_vip
@pytest.mark.parametrize("state", ["held", "own+fresh"])
def test_a_guests_connection_outlives_a_move_of_its_bucket(node: Rig, guest: Namespace, vip: str, state: str) -> None:
    with connection(node, guest, vip) as (server, client):
        node.state(state)
        assert talks(server, client)


def test_a_guest_gains_no_other_way_into_its_host(node: Rig, guest: Namespace) -> None:
    with connection(node, guest, VIP4):
        assert not is_served(node, guest, VIP4, 22), "no rule has this port"
        assert not is_served(node, guest, NODE4)


def test_what_a_guest_sends_to_its_router_goes_there(node: Rig, guest: Namespace) -> None:
    guest.ip(f"neigh add {VIP4} lladdr {CLIENT_MAC} dev mv0")

    assert next_on_the_wire(node, guest) == CLIENT_MAC


def test_in_a_directed_farm_a_guest_reaches_whichever_node_owns_its_bucket(node: Rig, guest: Namespace) -> None:
    other, others_mac = node.config.me.id + 1, "02:00:00:00:00:12"
    node.configure(delivery=Delivery.DIRECTED)
    with closing(KernelRoutes(node.pin_dir)) as routes:
        routes.write(0, bytes([other]) * BUCKETS, b"\xff" * BUCKETS)
        routes.write_mac(0, other, mac_bytes(others_mac))
    with connection(node, guest, VIP4) as (server, client):
        assert talks(server, client)
    assert NODE_MAC in guest.ip(f"neigh show {VIP4}")

    node.state("none")

    assert next_on_the_wire(node, guest) == others_mac
