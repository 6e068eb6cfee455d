# SPDX-License-Identifier: Apache-2.0
"""Containers on a node's macvlan or bridge are clients like any other, and still reach their host."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from farmd.config.farm.values import Delivery
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import PORT_BY_ADDRESS, VIP, VIP6
from farmd.model.network.rules import Address
from tests.lab.conftest import MakeFarm
from tests.lab.traffic import PATIENCE_S
from tests.support.lab.faults import NODES
from tests.support.lab.host import move_to_a_bridge
from tests.unit.namespaces import Namespace

pytestmark = [pytest.mark.root, pytest.mark.lab]
NUMBERS = range(33, 63)
SOURCES = {4: [f"10.77.0.{number}" for number in NUMBERS], 6: [f"fd77::{number}" for number in NUMBERS]}
SHIM = (
    "link add shim link eth0 up type macvlan mode bridge",
    "address add 10.77.0.63/32 dev shim",
    "route add 10.77.0.32/27 dev shim",
)
"""The usual way to let containers on a macvlan talk to their host: the host gets a macvlan, too."""


@pytest.fixture
def guest() -> Iterator[Namespace]:
    with Namespace() as guest:
        yield guest


def ip(farm: Farm, node: str, *commands: str) -> None:
    netns.ip_batch(farm.lab.plan.host(node).namespace, "\n".join(commands) + "\n")


def set_up(guest: Namespace) -> None:
    guest.ip("link set lan up")
    for four, six in zip(SOURCES[4], SOURCES[6], strict=True):
        guest.ip(f"address add {four}/24 dev lan")
        guest.ip(f"address add {six}/64 dev lan nodad")


def who_answers(guest: Namespace, address: Address) -> set[str]:
    """The nodes that answer the guest, which asks once from each of its addresses."""

    def ask(source: str) -> str:
        with socket.create_connection((str(address), PORT_BY_ADDRESS), PATIENCE_S, (source, 0)) as line:
            line.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return line.makefile().read().split()[-1]

    guest.ip("neigh flush all")
    return {guest.run(ask, source) for source in SOURCES[address.version]}


@pytest.mark.parametrize("delivery", [Delivery.FLOOD, Delivery.MULTICAST, Delivery.DIRECTED])
@pytest.mark.rotates(1)
def test_a_container_on_a_macvlan_is_served_from_every_address(make_farm: MakeFarm, guest, delivery: Delivery) -> None:
    farm = make_farm(delivery=delivery)
    ip(farm, "node1", f"link add link eth0 name lan netns {guest.id} type macvlan mode bridge")
    set_up(guest)

    assert who_answers(guest, VIP) == who_answers(guest, VIP6) == set(NODES)

    ip(farm, "node1", *SHIM)
    assert who_answers(guest, farm.lab.plan.host("node1").addresses[0].ip) == {"node1"}
    assert who_answers(guest, VIP) == set(NODES)

    farm.lab.api("node1").drain("node1")
    farm.wait("node1 owns nothing", lambda: farm.buckets("node1")["node1"] == 0, seconds=PATIENCE_S)
    farm.wait("the others answer", lambda: who_answers(guest, VIP) == set(NODES) - {"node1"}, seconds=PATIENCE_S)


@pytest.mark.parametrize("delivery", [Delivery.FLOOD, Delivery.MULTICAST, Delivery.DIRECTED])
@pytest.mark.rotates(1)
def test_a_guest_on_a_bridge_is_served_from_every_address(make_farm: MakeFarm, guest, delivery: Delivery) -> None:
    farm = make_farm(delivery=delivery)
    move_to_a_bridge(farm, "node1")
    ip(farm, "node1", f"link add tap0 up master br1 type veth peer name lan netns {guest.id}")
    set_up(guest)
    farm.wait_serving(NODES, seconds=PATIENCE_S)

    assert who_answers(guest, VIP) == who_answers(guest, VIP6) == set(NODES)
