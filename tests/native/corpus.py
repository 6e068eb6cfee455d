# SPDX-License-Identifier: Apache-2.0
"""Seeds for the fuzzer: the frames of the packet tests, and some from the generator."""

from __future__ import annotations

import random
import struct
from collections.abc import Iterator, Sequence
from itertools import product

from scapy.layers.inet import IP, UDP
from scapy.layers.l2 import Ether

from tests.native.packets import Generator
from tests.native.sockets import State
from tests.native.worlds import WORLDS
from tests.packet.rig import CLIENT4, CLIENT_MAC, VIRTUAL_MAC
from tests.support.packet import decision, headers, neighbours, sockets
from tests.support.packet import sessions as udp_sessions

GENERATED = 60
"""For each farm."""
BY_PORT = 2
"""The farm that has a rule for QUIC's port."""
DIRECTED = 4
HEAD_BYTES = 8


def rows() -> Iterator[list[bytes]]:
    """The frames of each row of the packet tests' tables."""
    for version in (4, 6):
        for kind in (*decision.FLAGS, "udp", "echo"):
            for port in (80, 8080):
                yield [decision.packet(kind, version, port)]
    for table in (headers.WELL_FORMED, headers.ERRORS):
        yield from ([bytes(packet)] for packet, _ in table.values())
    for lies in (headers.LYING, headers.UNKNOWN):
        yield from ([bytes(packet)] for packet in lies.values())
    yield from ([headers.chain(length)] for length in range(8))
    yield headers.pieces()
    yield [neighbours.arp()]
    yield from ([frame] for frame in neighbours.ARP_OF_OTHERS.values())
    yield from ([question] for question, _ in neighbours.ND.values())


def packed(frames: Sequence[bytes], farm: int = 0, split: int = 0, socket: int = 0, socket_at: int = 0) -> bytes:
    """An input of `fuzz.c`: which farm, how its buckets are shared out, and the state of a socket on one node."""
    head = bytes((farm, split, 0, socket, 0, 0, 0, socket_at))
    return head + b"".join(struct.pack("<H", min(len(frame), 2047)) + frame[:2047] for frame in frames)


def sessions() -> Iterator[list[bytes]]:
    """The first datagram of a UDP session, and a later one. Chance seldom makes these."""
    vip = next(vip for vip in WORLDS[BY_PORT].vips if vip.version == 4)
    ip = Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC) / IP(src=CLIENT4, dst=str(vip))
    renamed = [b"\xc3\0\0\0\1\x08" + name + bytes(60) for name in (b"made up.", b"server's")]
    for port, *payloads in (*udp_sessions.PROTOCOLS.values(), (udp_sessions.QUIC, *renamed)):
        udp = UDP(sport=41000, dport=port if port == udp_sessions.QUIC else 65535)
        yield [bytes(ip / udp / payload) for payload in payloads]


def seeds() -> Iterator[bytes]:
    """All seeds."""
    dice = random.Random(1)
    yield from (packed(frames, BY_PORT, split=1) for frames in sessions())
    for number, frames in enumerate(rows()):
        for farm in (0, DIRECTED):  # With any lease, interface and room.
            yield bytes([farm]) + dice.randbytes(HEAD_BYTES - 1) + packed(frames)[HEAD_BYTES:]
        yield packed(frames)
        yield packed(frames, split=1, socket=1 + number % 12)
    for version, flags, state, socket_at in product((4, 6), ("S", "A", "FA"), State, range(3)):
        segments = [sockets.segment(version, cport, flags) for cport in range(41000, 41004)]
        yield packed(segments * 2, split=1, socket=state, socket_at=socket_at)
    for farm, world in enumerate(WORLDS):
        generator = Generator(world, "corpus")
        for number in range(GENERATED):
            yield packed([generator.arrival().frame for _ in range(2)], farm, number % 8, number % 13)
