# SPDX-License-Identifier: Apache-2.0
"""Keeps an NFS 4 file handle, as a mounted client does. libnfs' tools look each file up anew. See RFC 7530 and 5531."""

from __future__ import annotations

import socket
import struct

_GETFH, _LOOKUP, _PUTFH, _PUTROOTFH, _READ = 10, 15, 22, 24, 25


def _opaque(data: bytes) -> bytes:
    return struct.pack("!I", len(data)) + data + b"\0" * (-len(data) % 4)


def _last_result(address: str, operations: list[tuple[int, bytes]]) -> bytes:
    """One COMPOUND, as root. Only its last operation may return more than a status."""
    credentials = struct.pack("!I", 1) + _opaque(bytes(20))
    call = (
        struct.pack("!6I", 1, 0, 2, 100003, 4, 1) + credentials + bytes(8) + struct.pack("!3I", 0, 0, len(operations))
    )
    call += b"".join(struct.pack("!I", number) + arguments for number, arguments in operations)
    with socket.create_connection((address, 2049), 10) as server, server.makefile("rb") as answers:
        server.sendall(struct.pack("!I", 1 << 31 | len(call)) + call)
        answer = answers.read(int.from_bytes(answers.read(4)) & ~(1 << 31))
    (status,) = struct.unpack_from("!I", answer, 24)
    assert status == 0, f"NFS error {status}"
    return answer[36 + 8 * len(operations) :]


def handle_of(address: str, path: str) -> bytes:
    lookups = [(_LOOKUP, _opaque(name.encode())) for name in path.strip("/").split("/")]
    result = _last_result(address, [(_PUTROOTFH, b""), *lookups, (_GETFH, b"")])
    return result[4 : 4 + int.from_bytes(result[:4])]


def read(address: str, handle: bytes) -> bytes:
    """The beginning of a file."""
    result = _last_result(address, [(_PUTFH, _opaque(handle)), (_READ, bytes(16) + struct.pack("!QI", 0, 100))])
    return result[8 : 8 + int.from_bytes(result[4:8])]
