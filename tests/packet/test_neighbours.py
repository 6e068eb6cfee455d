# SPDX-License-Identifier: Apache-2.0
"""Who has the VIP? One node answers, with the virtual MAC in the answer and its own on the frame."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from ipaddress import IPv4Address, IPv6Address

import pytest
from scapy.layers.inet6 import (
    ICMPv6NDOptDstLLAddr,
)
from scapy.layers.l2 import ARP, Dot1AD, Dot1Q, Ether
from scapy.packet import Packet

from farmd.cluster.filter.routes import KernelRoutes
from farmd.host.frames import neighbour
from farmd.model.cluster.buckets import BUCKETS, NO_OWNERS
from tests.packet.rig import (
    CLIENT4,
    CLIENT6,
    CLIENT_MAC,
    NODE6,
    NODE_MAC,
    VIP4,
    VIP6,
    VIRTUAL_MAC,
    Rig,
    bucket_bit,
    expect,
    mac_bytes,
)
from tests.support.packet.neighbours import (
    ARP_OF_OTHERS,
    BROADCAST,
    ND,
    SOLICITED,
    arp,
    solicitation,
)

pytestmark = pytest.mark.root

OTHERS = (1 << 4096) - 1


def expect_answer(rig: Rig, question: bytes, reason: str, answer: bytes) -> None:
    told = rig.classify(question)
    assert (told.verdict, told.reason, told.rule) == ("tx", reason, 0)
    assert Ether(told.frame).show(dump=True) == Ether(answer).show(dump=True)
    assert told.frame == answer


@pytest.mark.parametrize("tags", [None, Dot1Q(vlan=5), Dot1AD(vlan=5) / Dot1Q(vlan=6)], ids=["plain", "VLAN", "QinQ"])
@pytest.mark.parametrize(
    ("sender", "to"),
    [(CLIENT4, BROADCAST), (CLIENT4, VIRTUAL_MAC), ("0.0.0.0", BROADCAST)],
    ids=["ask", "check", "probe"],
)
def test_arp(rig: Rig, sender: str, to: str, tags: Packet | None) -> None:
    question = arp(sender, to=to, tags=tags)
    reply = ARP(op=2, hwsrc=VIRTUAL_MAC, psrc=VIP4, hwdst=CLIENT_MAC, pdst=sender)
    ether = Ether(dst=CLIENT_MAC, src=NODE_MAC)
    expect_answer(rig, question, "arp-answered", bytes(ether / tags / reply if tags else ether / reply))


@pytest.mark.parametrize("sender", [CLIENT4, "0.0.0.0"])
def test_arp_is_answered_by_the_owner_of_the_askers_bucket(rig: Rig, sender: str) -> None:
    bit = bucket_bit(sender)
    question = arp(sender)

    rig.state("own", buckets=OTHERS ^ bit)
    expect(rig, question, "arp-not-owner")
    rig.state("own", groups=(1,))
    expect(rig, question, "arp-not-owner")
    rig.state("held")
    expect(rig, question, "arp-not-owner")
    for state in ("own", "own+fresh"):
        rig.state(state, buckets=bit, groups=(0,))
        assert rig.classify(question).reason == "arp-answered"


@pytest.mark.parametrize(("question", "answered"), [(arp(), "arp-answered"), (solicitation(), "nd-answered")])
def test_every_node_with_a_lease_answers_while_nobody_serves_the_first_group(rig: Rig, question, answered) -> None:
    rig.state("own", groups=(1,))
    with closing(KernelRoutes(rig.pin_dir)) as routes:
        routes.write(0, NO_OWNERS, NO_OWNERS)
        try:
            assert rig.classify(question).reason == answered
            rig.control.renew(0)
            assert rig.classify(question).reason == "drop-lease-over"
        finally:
            routes.write(0, bytes(BUCKETS), bytes(BUCKETS))


@pytest.mark.parametrize("name", ARP_OF_OTHERS)
def test_other_arp_passes(rig: Rig, name: str) -> None:
    expect(rig, ARP_OF_OTHERS[name], None)


def test_somebody_else_has_our_address(rig: Rig) -> None:
    for op in (1, 2):
        claim = arp(sender=VIP4, op=op)
        expect(rig, claim, "accept-claim")


def test_somebody_asks_from_one_of_our_addresses_for_another(rig: Rig) -> None:
    second = IPv4Address("10.77.0.101")
    rig.configure(vips=(*rig.config.vips, second))
    claim = arp(sender=VIP4, target=str(second))
    expect(rig, claim, "accept-claim")


def test_somebody_says_that_our_address_is_at_the_spare_one_of_the_farm(rig: Rig) -> None:
    """The farm does not use it now: neighbours that believe it get no answer."""
    *head, last = mac_bytes(VIRTUAL_MAC)
    claim = neighbour.announcement(bytes((*head, last ^ 1)), IPv4Address(VIP4), b"\2\0\0\0\0\1")
    expect(rig, claim, "accept-claim")


def test_our_own_farm_says_where_its_vips_are(rig: Rig) -> None:
    virtual, node = (mac_bytes(mac) for mac in (VIRTUAL_MAC, NODE_MAC))
    frame = neighbour.announcement(virtual, IPv4Address(VIP4), node)
    said = Ether(frame)
    assert (said.src, said[ARP].hwsrc, said[ARP].psrc, said[ARP].pdst) == (NODE_MAC, VIRTUAL_MAC, VIP4, VIP4)
    expect(rig, frame, "arp-announced")
    said = Ether(neighbour.advertisement(virtual, IPv6Address(VIP6), node))
    assert (said.src, said[ICMPv6NDOptDstLLAddr].lladdr) == (NODE_MAC, VIRTUAL_MAC)


def test_what_comes_from_the_virtual_mac_reaches_the_daemon_which_says_so(rig: Rig) -> None:
    """One such frame, and switches bring clients' packets to its sender. It looks like an announcement of ours."""
    frame = neighbour.announcement(mac_bytes(VIRTUAL_MAC), IPv4Address(VIP4))
    expect(rig, frame, None)


def test_arp_that_makes_no_sense(rig: Rig) -> None:
    answer = arp(op=2)
    expect(rig, answer, "drop-malformed")
    expect(rig, answer[:6] + b"\x01" + arp()[7:], "drop-malformed")


@pytest.mark.parametrize("name", ND)
def test_neighbour_discovery(rig: Rig, name: str) -> None:
    question, answer = ND[name]
    expect_answer(rig, question, "nd-answered", answer)


@pytest.mark.parametrize("source", [CLIENT6, "::"])
@pytest.mark.parametrize("to", [SOLICITED, VIP6])
def test_nd_is_answered_by_the_owner_of_the_askers_bucket(rig: Rig, source: str, to: str) -> None:
    bit = bucket_bit(source)
    question = solicitation(source, to)

    for state, buckets in (("own", OTHERS ^ bit), ("held", OTHERS), ("none", OTHERS)):
        rig.state(state, buckets=buckets)
        expect(rig, question, "nd-not-owner")
    rig.state("own", buckets=bit, groups=(0,))
    assert rig.classify(question).reason == "nd-answered"


@pytest.mark.parametrize(
    "frame",
    [solicitation(target=NODE6), solicitation(to=NODE6, target=NODE6), solicitation(to="ff02::1", target=NODE6)],
    ids=["same group", "unicast", "all nodes"],
)
def test_other_nd_passes(rig: Rig, frame: bytes) -> None:
    expect(rig, frame, None)


def test_nd_that_was_routed_is_not_believed(rig: Rig) -> None:
    expect(rig, solicitation(hops=254), "drop-malformed")


@pytest.mark.parametrize("ask", [arp, solicitation])
def test_nobody_answers_when_the_lease_is_over(rig: Rig, ask: Callable[[], bytes]) -> None:
    rig.control.renew(0)
    expect(rig, ask(), "drop-lease-over")
