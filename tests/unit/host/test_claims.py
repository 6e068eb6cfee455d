# SPDX-License-Identifier: Apache-2.0
"""Every frame from which a Linux neighbour learns another MAC address for a VIP is heard as a claim."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from unittest.mock import AsyncMock, MagicMock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scapy.layers import inet6
from scapy.layers.l2 import ARP, Ether
from scapy.packet import Packet

from farmd.config.farm.values import Delivery
from farmd.daemon.network.probes import address_conflicts
from farmd.host.frames import claims, neighbour
from farmd.host.frames.packet_filter import Instruction, attach
from farmd.model.network.rules import Address
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine

RIVAL = "02:00:00:00:be:ef"
ETHER = Ether(src="02:00:00:00:00:01", dst="33:33:00:00:00:01")
FROM_VIP = ETHER / inet6.IPv6(src=str(farms.VIP6), dst="ff02::1", hlim=255)
FROM_OTHER = ETHER / inet6.IPv6(src="fd77::9", dst="ff02::1", hlim=255)
ASKS, SOURCE = inet6.ICMPv6ND_NS(tgt="fd77::201"), inet6.ICMPv6NDOptSrcLLAddr(lladdr=RIVAL)
SAYS, TARGET = inet6.ICMPv6ND_NA(tgt=str(farms.VIP6)), inet6.ICMPv6NDOptDstLLAddr(lladdr=RIVAL)
CASES = {
    "advertisement": (FROM_OTHER / SAYS / TARGET, farms.VIP6),
    "second option": (FROM_OTHER / SAYS / inet6.ICMPv6NDOptMTU() / TARGET, farms.VIP6),
    "hop-by-hop": (FROM_OTHER / inet6.IPv6ExtHdrHopByHop() / SAYS / TARGET, farms.VIP6),
    "two headers": (FROM_VIP / inet6.IPv6ExtHdrHopByHop() / inet6.IPv6ExtHdrDestOpt() / ASKS / SOURCE, farms.VIP6),
    "solicitation": (FROM_VIP / ASKS / SOURCE, farms.VIP6),
    "router solicitation": (FROM_VIP / inet6.ICMPv6ND_RS() / SOURCE, farms.VIP6),
    "IEEE 802": (
        ETHER / ARP(hwtype=6, hwlen=6, plen=4, hwsrc=bytes.fromhex("02000000beef"), psrc=str(farms.VIP4)),
        farms.VIP4,
    ),
    "solicitation without a MAC": (FROM_VIP / ASKS, None),
    "question for the VIP": (FROM_OTHER / inet6.ICMPv6ND_NS(tgt=str(farms.VIP6)) / SOURCE, None),
}


Send = Callable[[bytes], None]


@pytest.fixture
def send(monkeypatch: pytest.MonkeyPatch) -> Iterator[Send]:
    """Brings a frame to the sockets of `claims.listen`, through the kernel and their filters."""
    wires: list[tuple[int, socket.socket]] = []

    def hear(_interface: str, protocol: int, program: Sequence[Instruction]) -> socket.socket:
        wire, capture = map(undo.enter_context, socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
        attach(capture, program)
        wires.append((protocol, wire))
        return capture

    def bring(frame: bytes) -> None:
        for protocol, wire in wires:
            if protocol == int.from_bytes(frame[12:14]):
                wire.send(frame)

    with ExitStack() as undo:
        monkeypatch.setattr(claims, "open_capture", hear)
        yield bring


@pytest.mark.parametrize("case", CASES)
def test_a_claim_passes_the_sockets_filter_and_is_read(case: str, send: Send) -> None:
    config, (frame, vip) = farms.config(), CASES[case]
    captures = claims.listen("eth0", config.vips)
    send(bytes(frame))
    assert claims.heard(captures, config, ())[0] == ({(vip, bytes.fromhex("02000000beef"))} if vip else set())


@pytest.mark.parametrize("head", [FROM_OTHER, FROM_OTHER / inet6.IPv6ExtHdrHopByHop()], ids=["plain", "hop-by-hop"])
def test_advertisements_for_other_addresses_hide_no_claim(head: Packet, send: Send) -> None:
    config, noise = farms.config(), bytes(head / inet6.ICMPv6ND_NA(tgt="fd77::213") / TARGET)
    captures = claims.listen("eth0", config.vips)
    for _ in range(100):
        send(noise)
    send(bytes(FROM_OTHER / SAYS / TARGET))
    assert claims.heard(captures, config, ())[0] == {(farms.VIP6, bytes.fromhex("02000000beef"))}


@pytest.mark.parametrize("vip", [farms.VIP4, farms.VIP6], ids=str)
@pytest.mark.parametrize(("mac", "answers"), [(b"\2rival", 1), (b"\2peer1", 0), (b"\2mine1", 0)])
async def test_a_directed_farm_contradicts_strangers_only_and_also_while_it_asks_the_network(
    vip: Address, mac: bytes, answers: int, send: Send, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(address_conflicts, "peer_macs", lambda _: {b"\2peer1"})
    monkeypatch.setattr(address_conflicts, "_HEAR_S", 0.0)
    monkeypatch.setattr(address_conflicts.AddressConflicts, "first_s", 0.0)
    engine, links = FakeEngine(), [MagicMock(mac=b"\2mine1")]
    watch = address_conflicts.AddressConflicts(
        replace(farms.config(), delivery=Delivery.DIRECTED), links, engine, MagicMock()
    )
    watch.listen(["eth0"], links)
    asking, may_end = threading.Event(), threading.Event()

    def ask(*_: object) -> dict[Address, set[bytes]]:
        asking.set()
        may_end.wait(10)
        return {}

    monkeypatch.setattr(claims, "rivals", ask)
    running = asyncio.create_task(watch.run())
    await asyncio.to_thread(asking.wait, 10)
    send(neighbour.announcement(mac, vip))
    for _ in range(20):
        await asyncio.sleep(0.005)
    running.cancel()
    may_end.set()
    assert [call.args for call in engine.ask.mock_calls] == [("announce",)] * answers


async def test_a_peers_former_mac_address_is_a_rival_only_if_it_goes_on_answering(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    peers, named = {b"former"}, []
    engine = MagicMock(report=AsyncMock())
    watch = address_conflicts.AddressConflicts(
        replace(farms.config(), delivery=Delivery.DIRECTED), [], engine, MagicMock()
    )

    def ask(*_: object) -> dict[Address, set[bytes]]:
        nonlocal peers
        peers = {b"second"}
        named.append({mac for _, mac in watch.seen.now()})
        return {farms.VIP4: {b"former", b"second", b"rival!"}}

    monkeypatch.setattr(claims, "rivals", ask)
    monkeypatch.setattr(address_conflicts, "peer_macs", lambda _: peers)
    monkeypatch.setattr("farmd.host.vips.other_interfaces.close", MagicMock())
    for _ in range(3):
        await watch.poll()
    assert named == [set(), {b"rival!"}, {b"rival!", b"former"}]


@given(st.sampled_from([0, 43, 58, 60]), st.binary(max_size=64))
def test_no_message_breaks_the_reader(following: int, message: bytes) -> None:
    frame = ETHER / inet6.IPv6(src="fd77::9", dst="ff02::1", hlim=255, nh=following) / message
    assert claims.read_claim(bytes(frame), (farms.VIP4, farms.VIP6)) is None


def test_the_farms_own_mac_is_no_longer_a_rival_once_this_node_has_moved_there() -> None:
    config = farms.config()
    assert config.spare_mac
    watch = address_conflicts.AddressConflicts(config, [], MagicMock(), MagicMock())
    for mac in (config.spare_mac, b"rival!"):
        watch.seen.see((farms.VIP6, mac))
    watch.move(replace(config, virtual_mac=config.spare_mac))
    assert watch.seen.now() == ((farms.VIP6, b"rival!"),)


@pytest.mark.parametrize("waits_for", ["ask", "report"])
async def test_a_claim_that_a_move_makes_true_meanwhile_names_no_rival(
    monkeypatch: pytest.MonkeyPatch, waits_for: str
) -> None:
    config, engine = farms.config(), FakeEngine()
    assert config.spare_mac
    moved = replace(config, virtual_mac=config.spare_mac)
    watch = address_conflicts.AddressConflicts(config, [], engine, MagicMock())
    getattr(engine, waits_for).side_effect = lambda *_, **__: watch.move(moved)
    found = {(farms.VIP4, config.spare_mac), (farms.VIP4, b"rival!")}
    monkeypatch.setattr(claims, "heard", lambda *_: (found, set()))
    monkeypatch.setattr(address_conflicts, "readable", AsyncMock(side_effect=[None, EOFError]))
    monkeypatch.setattr(address_conflicts, "_MOVE_S", -1.0)  # No claim stays in doubt.
    with pytest.raises(EOFError):
        await watch._watch_claims()
    assert watch.seen.now() == ((farms.VIP4, b"rival!"),)
