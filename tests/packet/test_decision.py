# SPDX-License-Identifier: Apache-2.0
"""The decision table: every kind of packet in every state of its bucket, IPv4 and IPv6, by both affinities."""

from __future__ import annotations

from dataclasses import replace

import pytest
from scapy.layers.inet import IP, TCP, UDP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Ether
from scapy.packet import Raw

from tests.packet.rig import (
    CLIENT4,
    CLIENT6,
    CLIENT_MAC,
    KEY,
    NODE4,
    NODE6,
    VIP4,
    VIP6,
    VIRTUAL_MAC,
    Rig,
    bucket_bit,
    expect,
    with_mac,
)
from tests.support.packet.decision import (
    CPORT,
    RULE,
    packet,
    rows,
    to_vip,
)

pytestmark = pytest.mark.root

TABLE = """
packet      own         own+fresh           held               none
syn         accept-own  accept-fresh-new    drop-held-new      drop-not-owner
syn+ecn     accept-own  accept-fresh-new    drop-held-new      drop-not-owner
syn+data    accept-own  accept-fresh-new    drop-held-new      drop-not-owner
ack         accept-own  drop-fresh-unknown  drop-held-unknown  drop-not-owner
data        accept-own  drop-fresh-unknown  drop-held-unknown  drop-not-owner
fin         accept-own  drop-fresh-unknown  drop-held-unknown  drop-not-owner
rst         accept-own  drop-fresh-unknown  drop-held-unknown  drop-not-owner
syn+ack     accept-own  drop-fresh-unknown  drop-held-unknown  drop-not-owner
syn+fin     accept-own  drop-fresh-unknown  drop-held-unknown  drop-not-owner
syn+rst     accept-own  drop-fresh-unknown  drop-held-unknown  drop-not-owner
null        accept-own  drop-fresh-unknown  drop-held-unknown  drop-not-owner
udp         accept-own  accept-fresh-new    drop-held-new      drop-not-owner
echo        accept-own  accept-fresh-new    drop-held-new      drop-not-owner
"""
"""No socket exists in these tests; with sockets: test_sockets.py."""


@pytest.mark.parametrize("port", [80, 8080])
@pytest.mark.parametrize(("kind", "state", "reason"), rows(TABLE))
def test_decision(rig: Rig, kind: str, state: str, reason: str, version: int, port: int, detour: bool) -> None:
    rig.state(state)
    frame = packet(kind, version, port, detour=detour)
    rule = RULE[{"udp": 53, "echo": 0}.get(kind, port), version]

    expect(rig, frame, reason, rule)


@pytest.mark.parametrize("kind", ["syn", "ack", "udp", "echo"])
def test_nothing_for_a_vip_passes_when_the_lease_is_over(rig: Rig, kind: str, version: int, detour: bool) -> None:
    rig.control.renew(0)
    frame = packet(kind, version, detour=detour)

    expect(rig, frame, "drop-lease-over")


@pytest.mark.parametrize("port", [1, 79, 81, 443, 65535])
def test_without_a_rule(rig: Rig, port: int, version: int, detour: bool) -> None:
    frame = packet("syn", version, port, detour=detour)
    expect(rig, frame, "drop-no-rule")

    rig.configure(drop_without_rule=False)
    expect(rig, frame, "accept-own")
    rig.state("own", groups=(1,))  # without a rule, group 0 decides
    expect(rig, frame, "drop-not-owner")


@pytest.mark.parametrize("protocol", [2, 33, 47, 50, 132])
def test_other_protocols_have_no_rule(rig: Rig, protocol: int, version: int) -> None:
    ip = IP(src=CLIENT4, dst=VIP4, proto=protocol) if version == 4 else IPv6(src=CLIENT6, dst=VIP6, nh=protocol)
    frame = bytes(Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC) / ip / Raw(bytes(24)))

    expect(rig, frame, "drop-no-rule")


def test_rules_of_the_other_protocol_do_not_count(rig: Rig) -> None:
    frame = bytes(to_vip(4, UDP(sport=CPORT, dport=80)))

    expect(rig, frame, "drop-no-rule")


@pytest.mark.parametrize(
    ("kind", "port", "version", "group", "hashed_port"),
    [
        ("syn", 80, 4, 0, 0),
        ("syn", 80, 6, 0, 0),
        ("syn", 8080, 4, 1, CPORT),
        ("syn", 8080, 6, 1, CPORT),
        ("udp", 53, 4, 0, 0),
        ("udp", 53, 6, 1, CPORT),
        ("echo", 0, 4, 0, 0),
        ("echo", 0, 6, 0, 0),
    ],
)
def test_the_bucket_is_the_oracles(
    rig: Rig, kind: str, port: int, version: int, group: int, hashed_port: int, detour: bool
) -> None:
    frame = packet(kind, version, port, detour=detour)
    bit = bucket_bit(CLIENT4 if version == 4 else CLIENT6, hashed_port)
    rule = RULE[port, version]

    rig.state("own", buckets=bit, groups=(group,))
    expect(rig, frame, "accept-own", rule)
    rig.state("own", buckets=((1 << 4096) - 1) ^ bit, groups=(group,))
    expect(rig, frame, "drop-not-owner", rule)
    rig.state("own", groups=(1 - group,))
    expect(rig, frame, "drop-not-owner", rule)


@pytest.mark.parametrize("kind", ["syn", "data", "udp", "echo"])
def test_other_traffic_passes_untouched(rig: Rig, kind: str, version: int) -> None:
    rig.control.renew(0)  # even without a lease
    frame = packet(kind, version)
    own = bytes.fromhex(frame.hex().replace(_packed(version, True), _packed(version, False)))
    assert own != frame

    expect(rig, own, None)


def _packed(version: int, vip: bool) -> str:
    if version == 4:
        return bytes(map(int, (VIP4 if vip else NODE4).split("."))).hex()
    return bytes(IPv6(dst=VIP6 if vip else NODE6))[24:40].hex()


def test_an_unknown_interface_is_told(rig: Rig) -> None:
    rig.run(rig.filter.configure, replace(rig.config, interfaces=()), KEY, [])
    frame = packet("syn", 4)

    expect(rig, frame, "drop-no-interface")


def test_the_node_never_hears_itself(rig: Rig) -> None:
    for ip in (IP(src=VIP4, dst=VIP4), IPv6(src=VIP6, dst=VIP6)):
        frame = bytes(Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC) / ip / TCP(sport=1, dport=80, flags="S"))
        expect(rig, frame, "drop-malformed")


def test_whatever_mac_it_came_for(rig: Rig) -> None:
    for destination in (VIRTUAL_MAC, "02:00:00:00:00:99", "ff:ff:ff:ff:ff:ff"):
        expect(rig, with_mac(packet("syn", 4), destination=destination), "accept-own", 1)
