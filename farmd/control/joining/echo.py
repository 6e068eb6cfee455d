# SPDX-License-Identifier: Apache-2.0
"""Tests whether two servers reach each other on all ports that they need, before a server is let in."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator

from farmd.base.errors import reason
from farmd.base.findings.catalogue.founding import JOIN_PORT_TAKEN
from farmd.base.findings.catalogue.host import JOIN_TCP_CLOSED, JOIN_UDP_CLOSED

_BYTES = 1400
"""As large as a heartbeat may get."""
_TRIES = 5
_TRY_S = 0.5


@contextlib.contextmanager
def answering(address: str, port: int, api_port: int) -> Iterator[None]:
    """Echo UDP datagrams on `port` of `address`, and accept TCP connections on `api_port`, while the block lasts.

    Raises KernelError if one of the ports is in use.
    """
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as listener, socket.socket(family, socket.SOCK_STREAM) as api:
        api.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        for sock, number, kind in ((listener, port, "UDP"), (api, api_port, "TCP")):
            try:
                sock.bind((address, number))
            except OSError as error:
                option, cause = kind[0].lower(), reason(error)
                raise JOIN_PORT_TAKEN.error(protocol=kind, port=number, option=option, cause=cause) from error
        api.listen()
        listener.settimeout(_TRY_S / 5)

        def answer() -> None:
            """Send one datagram back to its sender, if one arrives in time."""
            with contextlib.suppress(TimeoutError):
                listener.sendto(*listener.recvfrom(_BYTES))

        with repeating(answer):
            yield


@contextlib.contextmanager
def repeating(step: Callable[[], None]) -> Iterator[None]:
    """Do `step` again and again in a thread, for as long as the block lasts. One step must not take long."""
    ended = threading.Event()

    def work() -> None:
        while not ended.is_set():
            step()

    thread = threading.Thread(target=work, name="joining")
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def check(own: str, address: str, port: int, api_port: int, nonce: bytes) -> None:
    """Test that the server at `address` accepts TCP on `api_port`, and echoes a UDP datagram on `port`.

    `own` is this server's source address, and `nonce` identifies the datagram. Raises Refused if either test fails.
    """
    try:
        socket.create_connection((address, api_port), _TRIES * _TRY_S, (own, 0)).close()
    except OSError as error:
        raise JOIN_TCP_CLOSED.error(port=api_port, address=address, own=own, why=reason(error)) from error
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as caller:
        caller.bind((own, 0))
        caller.settimeout(_TRY_S)
        question = nonce.ljust(_BYTES, b"\0")
        for _ in range(_TRIES):
            with contextlib.suppress(OSError):
                caller.sendto(question, (address, port))
                if caller.recv(_BYTES) == question:
                    return
    raise JOIN_UDP_CLOSED.error(size=_BYTES, port=port, address=address, own=own)
