# SPDX-License-Identifier: Apache-2.0
"""The question whether a gateway is there: frames as scapy reads them, and a real neighbour that answers."""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scapy.layers.inet6 import ICMPv6ND_NA, ICMPv6ND_NS, ICMPv6NDOptDstLLAddr, ICMPv6NDOptSrcLLAddr, IPv6
from scapy.layers.l2 import ARP, Ether

from farmd.base.findings.catalogue.system import RAW_SOCKETS_FORBIDDEN, ROOT_NEEDED
from farmd.config.farm.values import Delivery, Profile
from farmd.daemon.membership.gateway import GatewayMonitor
from farmd.host.frames import neighbour
from farmd.host.frames.gateway import reachable
from farmd.host.net import interfaces
from farmd.interfaces.doctor import ask_host, examine
from farmd.model.cluster.nodes import MemberState
from farmd.model.network.interfaces import InterfaceFacts
from tests.raising import raises_kind
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine
from tests.unit.namespaces import Namespace

MAC, OTHER_MAC = bytes.fromhex("02000000000a"), "02:00:00:00:00:0b"
ME4, GW4 = IPv4Address("10.1.0.1"), IPv4Address("10.1.0.254")
ME6, GW6 = IPv6Address("fd01::1"), IPv6Address("fd01::12:3456")


def test_an_arp_request_is_what_scapy_builds() -> None:
    expected = Ether(src=MAC.hex(":"), dst="ff:ff:ff:ff:ff:ff") / ARP(
        op="who-has", hwsrc=MAC.hex(":"), psrc=str(ME4), pdst=str(GW4)
    )

    assert neighbour.arp_request(MAC, ME4, GW4) == bytes(expected)
    assert ARP(neighbour.arp_request(MAC, None, GW4)[14:]).psrc == "0.0.0.0"


def test_a_solicitation_is_what_scapy_builds() -> None:
    expected = (
        Ether(src=MAC.hex(":"), dst="33:33:ff:12:34:56")
        / IPv6(src=str(ME6), dst="ff02::1:ff12:3456", hlim=255)
        / ICMPv6ND_NS(tgt=str(GW6))
        / ICMPv6NDOptSrcLLAddr(lladdr=MAC.hex(":"))
    )

    assert neighbour.solicitation(MAC, ME6, GW6) == bytes(expected)


def test_a_solicitation_without_a_source_carries_no_option() -> None:
    packet = Ether(neighbour.solicitation(MAC, None, GW6))

    assert packet[IPv6].src == "::"
    assert ICMPv6NDOptSrcLLAddr not in packet
    assert packet[ICMPv6ND_NS].tgt == str(GW6)


def arp_reply(**fields: object) -> bytes:
    reply: dict[str, Any] = {
        "op": "is-at",
        "hwsrc": OTHER_MAC,
        "psrc": str(GW4),
        "hwdst": MAC.hex(":"),
        "pdst": str(ME4),
    }
    return bytes(Ether(src=OTHER_MAC, dst=MAC.hex(":")) / ARP(**reply | fields))


def test_only_the_gateways_own_reply_is_an_answer() -> None:
    assert neighbour.is_arp_reply(arp_reply(), GW4)
    assert neighbour.is_arp_reply(arp_reply() + bytes(18), GW4)  # padded to the minimum of Ethernet
    assert not neighbour.is_arp_reply(arp_reply(op="who-has"), GW4)
    assert not neighbour.is_arp_reply(arp_reply(psrc="10.1.0.253"), GW4)
    assert not neighbour.is_arp_reply(arp_reply(hwtype=6), GW4)


def advertisement(hlim: int = 255, target: IPv6Address = GW6, checksum: int | None = None) -> bytes:
    message = ICMPv6ND_NA(tgt=str(target), R=1, S=1, cksum=checksum) / ICMPv6NDOptDstLLAddr(lladdr=OTHER_MAC)
    header = IPv6(src=str(GW6), dst=str(ME6), hlim=hlim)
    return bytes(Ether(src=OTHER_MAC, dst=MAC.hex(":")) / header / message)


def test_only_a_valid_advertisement_is_an_answer() -> None:
    assert neighbour.is_advertisement(advertisement(), GW6)
    assert not neighbour.is_advertisement(advertisement(hlim=254), GW6)
    assert not neighbour.is_advertisement(advertisement(target=ME6), GW6)
    assert not neighbour.is_advertisement(advertisement(checksum=1), GW6)
    assert not neighbour.is_advertisement(neighbour.solicitation(MAC, ME6, GW6), GW6)


@given(st.binary(max_size=120), st.integers(0, 120))
def test_any_bytes_are_read_without_an_error(noise: bytes, cut: int) -> None:
    for frame in (noise, arp_reply()[:cut], advertisement()[:cut], advertisement()[:cut] + noise):
        neighbour.is_arp_reply(frame, GW4)
        neighbour.is_advertisement(frame, GW6)


@pytest.fixture(scope="module")
def wire() -> Iterator[tuple[Namespace, Namespace, InterfaceFacts]]:
    with Namespace() as node, Namespace() as gateway:
        node.wire("eth0", gateway, "eth0")
        node.ip(f"address add {ME4}/24 dev eth0")
        node.ip(f"address add {ME6}/64 dev eth0 nodad")
        gateway.ip(f"address add {GW4}/24 dev eth0")
        gateway.ip(f"address add {GW6}/64 dev eth0 nodad")
        (facts,) = node.run(interfaces.facts, ["eth0"])
        yield node, gateway, facts


Wire = tuple[Namespace, Namespace, InterfaceFacts]


@pytest.mark.root
@pytest.mark.parametrize("source", [None, ME4, ME6])
@pytest.mark.parametrize("gateway", [GW4, GW6])
def test_a_gateway_that_is_there_answers_at_once(
    wire: Wire, gateway: IPv4Address | IPv6Address, source: IPv4Address | IPv6Address | None
) -> None:
    node, _, facts = wire
    before = time.monotonic()

    assert node.run(asyncio.run, reachable(gateway, facts, 6.0, source))

    assert time.monotonic() - before < 5


@pytest.mark.root
@pytest.mark.parametrize("nobody", ["10.1.0.77", "fd01::77"])
def test_a_gateway_that_is_not_there_does_not(wire: Wire, nobody: str) -> None:
    node, _, facts = wire

    assert not node.run(asyncio.run, reachable(ip_address(nobody), facts, 0.09, ME4))


@pytest.mark.root
def test_an_interface_that_is_down_reaches_nothing(wire: Wire) -> None:
    node, _, facts = wire
    node.ip("link set eth0 down")
    try:
        assert not node.run(asyncio.run, reachable(GW4, facts, 0.09, ME4))
    finally:
        node.ip("link set eth0 up")


@pytest.mark.root
def test_who_has_no_address_reaches_nothing(wire: Wire) -> None:
    """The gateway would answer all the same, and clients would get nothing."""
    node, _, facts = wire
    assert not node.run(asyncio.run, reachable(GW4, facts, 0.09, IPv4Address("10.1.0.2")))


@pytest.mark.root
@pytest.mark.parametrize("gateway", [GW4, GW6])
def test_who_steals_our_mac_address_does_not_get_all_answers(gateway: IPv4Address | IPv6Address) -> None:
    """The switch brings frames for it to another port."""
    with Namespace() as node, Namespace() as router, Namespace() as switch:
        switch.ip("link add br0 type bridge")
        for number, host in enumerate((node, router)):
            host.wire("eth0", switch, f"port{number}")
        switch.ip("link add thief type veth peer name nobody")
        for port in ("port0", "port1", "thief"):
            switch.ip(f"link set {port} master br0 up")
        switch.ip("link set br0 up")
        for host, four, six in ((node, ME4, ME6), (router, GW4, GW6)):
            host.ip(f"address add {four}/24 dev eth0")
            host.ip(f"address add {six}/64 dev eth0 nodad")
        (facts,) = node.run(interfaces.facts, ["eth0"])
        switch.shell(f"bridge fdb replace {facts.mac.hex(':')} dev thief master static sticky")
        ask = functools.partial(reachable, gateway, facts, 0.6, ME4 if gateway == GW4 else ME6)
        assert node.run(asyncio.run, ask(bytes.fromhex("02fa00000001")))
        assert not node.run(asyncio.run, ask())


@pytest.mark.root
@pytest.mark.parametrize("source", [None, ME4, ME6])
def test_a_router_that_tests_its_ipv6_address_keeps_it(source: IPv4Address | IPv6Address | None) -> None:
    with Namespace() as node, Namespace() as router:
        node.wire("eth0", router, "eth0")
        node.ip(f"address add {ME4}/24 dev eth0")
        node.ip(f"address add {ME6}/64 dev eth0 nodad")
        router.shell("sysctl -qw net.ipv6.conf.eth0.accept_dad=1 net.ipv6.conf.eth0.dad_transmits=100")
        router.ip(f"address add {GW6}/64 dev eth0")
        (facts,) = node.run(interfaces.facts, ["eth0"])

        for shared_mac in (None, bytes.fromhex("02fa00000001")):
            assert not node.run(asyncio.run, reachable(GW6, facts, 0.09, source, shared_mac))

        assert "tentative" in router.ip("address show dev eth0")
        assert "dadfailed" not in router.ip("address show dev eth0")


async def test_raw_sockets_that_are_refused_are_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError

    monkeypatch.setattr("farmd.base.net.packet_socket.PacketSocket.__init__", refuse)
    with raises_kind(RAW_SOCKETS_FORBIDDEN):
        await reachable(GW4, InterfaceFacts("eth0", 2, MAC, "", "", 1500), 0.1)


TYPO = IPv4Address("10.1.0.245")
AVAILABLE = replace(farms.config(profile=Profile.AVAILABLE), me=replace(farms.config().me, addresses=(ME4,)))


@pytest.mark.root
def test_status_names_a_gateway_while_it_does_not_answer(wire: Wire) -> None:
    node, router, facts = wire
    engine, well = FakeEngine(), farms.report(farms.view())
    dark = replace(well, deadline_ns=0, peers=(well.peers[0], replace(well.peers[1], state=MemberState.FAILED)))
    watch = GatewayMonitor(TYPO, lambda: facts, AVAILABLE, engine, AsyncMock())

    def shown_after(questions: int) -> list[str]:
        for _ in range(questions):
            node.run(asyncio.run, watch.poll())
        return [f"{one['severity']}: {one['text']}" for one in asyncio.run(watch.show()).problems]

    silent = "the gateway 10.1.0.245 does not answer on eth0"
    engine.report.return_value = well
    assert shown_after(1) == []
    assert shown_after(2) == [f"warning: {silent}: if the other node fails, node1 stops serving, too"]
    engine.report.return_value = dark
    assert shown_after(1) == [f"error: node1 does not go on without the other node, because {silent}"]
    router.ip(f"address add {TYPO}/24 dev eth0")
    try:
        assert shown_after(2) == []
    finally:
        router.ip(f"address del {TYPO}/24 dev eth0")


@pytest.mark.root
@pytest.mark.parametrize(("gateway", "level"), [(GW4, "ok"), (TYPO, "warn")])
def test_the_doctor_asks_the_gateway(wire: Wire, gateway: IPv4Address, level: str) -> None:
    with (
        patch.object(ask_host, "ask", side_effect=ROOT_NEEDED.error(subject="BPF")),  # It would load the filter.
        patch.object(ask_host, "try_engine_rights"),  # It forks.
    ):
        findings = wire[0].run(lambda: list(examine.examine(replace(AVAILABLE, gateway=gateway))))

    assert [one.level.value for one in findings if one.check == "gateway"] == [level]


@pytest.mark.root
def test_the_gateway_is_asked_from_the_mac_address_that_the_interface_has_now(wire: Wire) -> None:
    node, _, facts = wire
    engine = FakeEngine()
    engine.ask.side_effect = [None] * 4 + [EOFError]
    watch = GatewayMonitor(GW4, lambda: facts, replace(AVAILABLE, delivery=Delivery.DIRECTED), engine, AsyncMock())
    node.ip("link set eth0 address 02:fa:00:01:00:77")
    (facts,) = node.run(interfaces.facts, ["eth0"])
    with patch("farmd.host.frames.gateway.reachable", wraps=reachable) as asked, pytest.raises(EOFError):
        node.run(asyncio.run, watch.run())
    assert {call.args[1].mac.hex(":") for call in asked.call_args_list} == {"02:fa:00:01:00:77"}
    assert any(call.kwargs["reachable"] for call in engine.ask.call_args_list)
