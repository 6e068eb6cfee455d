# SPDX-License-Identifier: Apache-2.0
"""Has the kernel drop datagrams that come from no member, before they cost the engine anything.

A classic BPF program on the socket, which needs no privilege, looks at the source address in the IP header. In a flood
from members' addresses it looks at our sequence number instead: unauthenticated clients cannot tell which one comes
next.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from ipaddress import ip_address

from farmd.cluster.engine.net.wire import Frame
from farmd.host.frames.packet_filter import (
    JUMP_IF_EQUAL,
    LOAD_BYTE,
    LOAD_HALF,
    LOAD_WORD,
    RETURN,
    WHOLE,
    Field,
    Instruction,
    accept_if,
    attach,
    steer,
)

_NETWORK_HEADER = 0x100000000 - 0x100000
"""SKF_NET_OFF: offsets from here count from the beginning of the IP header."""
_SOURCE_AT = {4: 12, 6: 8}
_PORT_AT = {socket.AF_INET: 20 + 2, socket.AF_INET6: 2}
"""The offset of the destination port in a raw socket: only IPv4 brings its header. Engines send no IP options."""
_NUMBER_AT = 8 + 24
"""The offset of the sequence number's lower half: behind the UDP header, in `farmd.cluster.engine.net.wire.HEADER`."""
_FRAME_AT = 5


def accept_only(own: socket.socket, sources: Iterable[str]) -> None:
    """Attach a socket filter to `own` that admits only datagrams from the addresses `sources`."""
    attach(own, _match_sources(own, sources))


def accept_unknown_sources(raw: socket.socket, sources: Iterable[str], port: int) -> None:
    """Attach a filter to the raw UDP socket `raw` that admits only datagrams for `port` that are not from `sources`."""
    program = [
        (RETURN, 0, 0, 0) if instruction[0] == RETURN else instruction for instruction in _match_sources(raw, sources)
    ]
    attach(raw, [*program, *accept_if([(LOAD_HALF, _PORT_AT[raw.family], port)])])


def _match_sources(own: socket.socket, sources: Iterable[str]) -> list[Instruction]:
    """Return classic BPF instructions that accept a packet from one of `sources` in the family of the socket `own`."""
    version = 6 if own.family == socket.AF_INET6 else 4
    program: list[Instruction] = []
    for address in map(ip_address, sources):
        if address.version == version:
            program += accept_if(_words(_NETWORK_HEADER + _SOURCE_AT[version], address.packed))
    return program


def accept_numbered(own: socket.socket, numbers: Iterable[int]) -> None:
    """Attach a socket filter to `own` that admits only datagrams with one of these sequence `numbers`."""
    program: list[Instruction] = [(LOAD_WORD, 0, 0, _NUMBER_AT)]
    for number in numbers:
        program += (JUMP_IF_EQUAL, 0, 1, number & 0xFFFFFFFF), (RETURN, 0, 0, WHOLE)
    attach(own, program)


def set_routine_apart(own: socket.socket) -> None:
    """Have the kernel steer routine datagrams to the second socket on the port of `own`, and others to the first.

    A routine datagram (`Frame.ROUTINE`) is one for which the engine need not wake.
    """
    steer(own, [(LOAD_BYTE, 0, 0, _FRAME_AT), (JUMP_IF_EQUAL, 0, 1, Frame.ROUTINE), (RETURN, 0, 0, 1)])


def _words(at: int, packed: bytes) -> list[Field]:
    """Return the comparisons that match the bytes `packed` at the packet offset `at`, one per 32-bit word."""
    return [(LOAD_WORD, at + 4 * place, word) for place, (word,) in enumerate(struct.iter_unpack(">I", packed))]
