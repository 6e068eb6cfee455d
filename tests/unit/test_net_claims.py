# SPDX-License-Identifier: Apache-2.0
"""Every frame from which a Linux neighbour learns another MAC address for a VIP is heard as a claim."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import ExitStack

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scapy.layers import inet6
from scapy.layers.l2 import ARP, Ether
from scapy.packet import Packet

from farmd.host import claims
from farmd.host.packetfilter import Instruction, attach
from tests.unit import farms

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


@pytest.mark.parametrize("case", CASES)
def test_a_claim_passes_the_sockets_filter_and_is_read(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    frame: Packet = CASES[case][0]
    config, vip = farms.config(), CASES[case][1]
    with ExitStack() as undo:

        def hear(_interface: str, protocol: int, program: Sequence[Instruction]) -> socket.socket:
            wire, ear = map(undo.enter_context, socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
            attach(ear, program)
            if protocol == frame.type:
                wire.send(bytes(frame))
            return ear

        monkeypatch.setattr(claims, "hear", hear)
        found, _ = claims.heard(claims.listen("eth0", config.vips), config, ())
    assert found == ({(vip, bytes.fromhex("02000000beef"))} if vip else set())


@given(st.sampled_from([0, 43, 58, 60]), st.binary(max_size=64))
def test_no_message_breaks_the_reader(following: int, message: bytes) -> None:
    frame = ETHER / inet6.IPv6(src="fd77::9", dst="ff02::1", hlim=255, nh=following) / message
    assert claims.read_claim(bytes(frame), (farms.VIP4, farms.VIP6)) is None
