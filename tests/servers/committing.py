# SPDX-License-Identifier: Apache-2.0
"""A client of PostgreSQL that writes down each commit that was acknowledged to it, and when.

    python committing.py LEDGER ADDRESS[:PORT] SOURCE...

One connection from each SOURCE inserts (client, 1), (client, 2), ... into the table t, a transaction each. Beside each
row stands when the server that acknowledged it had started: two servers never have the same.
A lost connection is made again at once, and what was under way then may be there or not. Needs no library.
"""

from __future__ import annotations

import socket
import struct
import sys
import threading
import time
from pathlib import Path
from typing import BinaryIO, TextIO

PORT = 5432
PATIENCE_S = 60.0
"""A client that hears nothing for so long hangs."""
_PAUSE_S = 0.01
_THINK_S = 0.03
"""Between two commits: what the clients take from the servers' processors, these lack for the failover."""
_STARTED = "extract(epoch FROM pg_postmaster_start_time())"


def connect(address: str, source: str, patience_s: float = PATIENCE_S) -> tuple[socket.socket, BinaryIO]:
    host, _, port = address.partition(":")
    sock = socket.create_connection((host, int(port or PORT)), timeout=patience_s, source_address=(source, 0))
    words = b"user\0postgres\0database\0postgres\0\0"
    stream = sock.makefile("rb")
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.sendall(struct.pack("!II", len(words) + 8, 196608) + words)
        read_answer(stream)
    except OSError:
        stream.close()
        sock.close()
        raise
    return sock, stream


def read_answer(stream: BinaryIO) -> str:
    """Read until the server waits for the next question; the last row's only value.

    Raises OSError if it refused the question, or is gone.
    """
    refusal, value = b"", ""
    while True:
        head = stream.read(5)
        if len(head) < 5:
            raise OSError("the server closed the connection")
        kind, length = struct.unpack("!cI", head)
        body = stream.read(length - 4)
        if kind == b"E":
            refusal = body
            if b"FATAL" in body:
                raise OSError(body)
        if kind == b"D":
            value = body[6:].decode()  # behind the number of values and this one's length
        if kind == b"Z":
            if refusal:
                raise OSError(refusal)
            return value


def ask(sock: socket.socket, stream: BinaryIO, text: str) -> str:
    """Return the last row's only value. Raises OSError."""
    question = text.encode() + b"\0"
    sock.sendall(b"Q" + struct.pack("!I", len(question) + 4) + question)
    return read_answer(stream)


def commit_rows(client: int, address: str, source: str, ledger: TextIO) -> None:
    """For ever."""
    number = 0
    while True:
        try:
            sock, stream = connect(address, source)
            with sock:
                while True:
                    number += 1
                    server = ask(sock, stream, f"INSERT INTO t VALUES ({client}, {number}) RETURNING {_STARTED}")
                    ledger.write(f"{time.monotonic_ns()} {client} {number} {server}\n")
                    time.sleep(_THINK_S)
        except OSError as error:
            ledger.write(f"{time.monotonic_ns()} {client} lost {str(error)[:60]!r}\n")
            time.sleep(_PAUSE_S)


def main() -> None:
    path, address, *sources = sys.argv[1:]
    with Path(path).open("a", buffering=1) as ledger:
        threads = [
            threading.Thread(target=commit_rows, args=(client, address, source, ledger))
            for client, source in enumerate(sources)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()


if __name__ == "__main__":
    main()
