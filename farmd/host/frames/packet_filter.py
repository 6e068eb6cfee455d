# SPDX-License-Identifier: Apache-2.0
"""Lets the kernel drop packets for a socket before this process sees them: a classic BPF program (linux/filter.h)."""

from __future__ import annotations

import socket
import struct
from array import array
from collections.abc import Iterator, Sequence
from contextlib import ExitStack

from farmd.base.errors import reason
from farmd.base.findings.catalogue.system import CANNOT_LISTEN_FOR_FRAMES
from farmd.base.net.packet_socket import PacketSocket

LOAD_WORD, LOAD_HALF, LOAD_BYTE, JUMP, JUMP_IF_EQUAL, RETURN = 0x20, 0x28, 0x30, 0x05, 0x15, 0x06
_SO_ATTACH_FILTER, _SO_ATTACH_REUSEPORT_CBPF = 26, 51
WHOLE = 0xFFFFFFFF

Instruction = tuple[int, int, int, int]
"""Code, instructions to skip if true, if false, and the operand."""
_DROP: Instruction = (RETURN, 0, 0, 0)

Field = tuple[int, int, int]
"""How to load it (`LOAD_...`), where it is, and the value that it must have."""


def bytes_at(start: int, value: bytes) -> list[Field]:
    """Return the fields that match a packet with the bytes `value`, of even length, at the offset `start`."""
    parts = {start + offset: value[offset : offset + 4] for offset in range(0, len(value), 4)}
    return [
        (LOAD_WORD if len(part) == 4 else LOAD_HALF, offset, int.from_bytes(part)) for offset, part in parts.items()
    ]


def accept_if(fields: Sequence[Field]) -> Iterator[Instruction]:
    """Yield BPF instructions that accept a packet with all these `fields`, and else fall through."""
    for place, (load, offset, value) in enumerate(fields):
        yield load, 0, 0, offset
        yield JUMP_IF_EQUAL, 0, 2 * (len(fields) - place - 1) + 1, value
    yield RETURN, 0, 0, WHOLE


def open_capture(interface: str, protocol: int, program: Sequence[Instruction]) -> socket.socket:
    """Open a packet socket for the frames of EtherType `protocol` on `interface` that `program` accepts.

    Raises KernelError.
    """
    with ExitStack() as undo:
        try:
            capture = undo.enter_context(PacketSocket())
            attach(capture, program)
            capture.bind((interface, protocol))
        except OSError as error:
            raise CANNOT_LISTEN_FOR_FRAMES.error(interface=interface, cause=reason(error)) from error
        undo.pop_all()
    return capture


def attach(receiver: socket.socket, program: Sequence[Instruction]) -> None:
    """Attach the BPF `program` to `receiver` as its filter. Raises OSError.

    The program returns how many bytes of a packet to keep.
    """
    _attach(receiver, _SO_ATTACH_FILTER, program)


def steer(receiver: socket.socket, program: Sequence[Instruction]) -> None:
    """Let `program` choose among the sockets that share the port of `receiver` (SO_REUSEPORT). Raises OSError.

    It sees what follows the UDP header, and returns a socket's place in the order of binding; by default 0.
    """
    _attach(receiver, _SO_ATTACH_REUSEPORT_CBPF, program)


def _attach(receiver: socket.socket, option: int, program: Sequence[Instruction]) -> None:
    """Set the socket `option` of `receiver` to the BPF `program`, with a final instruction that returns 0."""
    code = array("B", b"".join(struct.pack("=HBBI", *instruction) for instruction in (*program, _DROP)))
    receiver.setsockopt(socket.SOL_SOCKET, option, struct.pack("HP", len(code) // 8, code.buffer_info()[0]))
