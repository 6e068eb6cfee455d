# SPDX-License-Identifier: Apache-2.0
"""Mutual TLS 1.3 between the two nodes of a mirror, for threads that block."""

from __future__ import annotations

import contextlib
import select
import socket
import ssl
import threading
from collections.abc import Iterator

from farmd.base.errors import PeerError, reason
from farmd.base.findings.catalogue.agent import MIRROR_TLS_FAILED, MIRROR_TLS_TIMED_OUT
from farmd.cluster.node_tls.keys import Keys, check_name

_CHUNK = 256 * 1024
_HANDSHAKE_S = 5.0
_LAST_BYTES_S = 5.0
"""How long the peer has to take the last bytes, after the checksum engine has ended."""


@contextlib.contextmanager
def secured(sock: socket.socket, keys: Keys | None, peer: str, *, server: bool) -> Iterator[socket.socket]:
    """Yield the socket to use with a peer: `sock` wrapped in mutual TLS if there are `keys`, else `sock` itself.

    `peer` is the name that the peer's certificate must have, and `server` says whether this side accepted the
    connection. The socket is for one thread only, and is closed at the end.
    """
    with sock if keys is None else _shake_hands(sock, keys, peer, server=server) as connection:
        connection.settimeout(None)
        yield connection


@contextlib.contextmanager
def pumped(sock: socket.socket, keys: Keys, peer: str, *, server: bool) -> Iterator[socket.socket]:
    """Yield a plain socket for the checksum engine, whose bytes a thread relays over mutual TLS on `sock`.

    `peer` is the name that the peer's certificate must have, and `server` says whether this side accepted the
    connection. Raises FarmError if the handshake fails.
    """
    with _shake_hands(sock, keys, peer, server=server) as tls, _in_plain(tls) as plain:
        yield plain


@contextlib.contextmanager
def _in_plain(tls: ssl.SSLSocket) -> Iterator[socket.socket]:
    """Yield a plain socket whose bytes a thread relays both ways over the established connection `tls`."""
    caller_end, pump_end = socket.socketpair()
    pump = threading.Thread(target=_pump, args=(pump_end, tls), name="mirror-tls")
    pump.start()
    with pump_end:
        try:
            yield caller_end
        finally:
            caller_end.close()
            pump.join(_LAST_BYTES_S)
            if pump.is_alive():
                # Not `tls.shutdown`: that first switches TLS off, and the pump could send plain text.
                with contextlib.suppress(OSError):
                    socket.socket.shutdown(tls, socket.SHUT_RDWR)
                pump.join()


def _shake_hands(sock: socket.socket, keys: Keys, peer: str, *, server: bool) -> ssl.SSLSocket:
    """Do a mutual TLS handshake on `sock`, verify that the certificate names `peer`, and return the TLS socket.

    `server` says whether this side accepted the connection. Raises FarmError if the handshake fails or times out, or
    the name is wrong.
    """
    sock.settimeout(_HANDSHAKE_S)
    context = keys.server() if server else keys.client()
    try:
        tls = context.wrap_socket(sock, server_side=server, server_hostname=None if server else peer)
    except TimeoutError as error:
        raise MIRROR_TLS_TIMED_OUT.error(within_s=_HANDSHAKE_S) from error
    except (OSError, ssl.SSLError) as error:
        raise MIRROR_TLS_FAILED.error(cause=reason(error)) from error
    try:
        check_name(tls, peer)
    except PeerError:
        tls.close()
        raise
    return tls


def _pump(plain: socket.socket, tls: ssl.SSLSocket) -> None:
    """Copy bytes between `plain` and `tls` in both directions, until either ends.

    One thread does both: two threads must not share a TLS connection.
    """
    plain.setblocking(False)
    tls.setblocking(False)
    out, into = b"", b""  # from plain to TLS, from TLS to plain
    with contextlib.suppress(OSError):
        while True:
            poll = select.poll()  # not select(): it refuses descriptors above 1023, and a receiver may have those
            for end, to_send, received in ((tls, out, into), (plain, into, out)):
                if wanted := (select.POLLOUT if to_send else 0) | (0 if received else select.POLLIN):
                    poll.register(end, wanted)
            poll.poll(0 if tls.pending() and not into else 60_000)
            if not out:
                with contextlib.suppress(BlockingIOError):
                    out = plain.recv(_CHUNK)
                    if not out:
                        _send_close_notify(tls)
                        return
            if out:
                with contextlib.suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
                    out = out[tls.send(out) :]
            if not into:
                with contextlib.suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
                    into = tls.recv(_CHUNK)
                    if not into:
                        plain.shutdown(socket.SHUT_WR)
                        return
            if into:
                with contextlib.suppress(BlockingIOError):
                    into = into[plain.send(into) :]
    with contextlib.suppress(OSError):  # The connection broke: the checksum engine must not wait for it.
        plain.shutdown(socket.SHUT_RDWR)


def _send_close_notify(tls: ssl.SSLSocket) -> None:
    """Send TLS's close_notify on `tls`, without waiting for the peer's answer.

    OpenSSL 3 answers a bare end with an alert. If that cannot be sent, Python 3.13 raises BrokenPipeError in the read.
    """
    poll = select.poll()
    poll.register(tls, select.POLLOUT)
    with contextlib.suppress(ssl.SSLWantReadError):
        while poll.poll():
            with contextlib.suppress(ssl.SSLWantWriteError):
                tls.unwrap()
                return
