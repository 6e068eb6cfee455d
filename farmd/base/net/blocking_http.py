# SPDX-License-Identifier: Apache-2.0
"""Makes one HTTP request, for code that may block."""

from __future__ import annotations

import http.client
import socket
import ssl
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import IO


class UnixHttpConnection(http.client.HTTPConnection):
    """An HTTP connection to the Unix socket `path`."""

    def __init__(self, path: str, timeout_s: float | None) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        """Connect to the socket. Raises OSError."""
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


@dataclass(frozen=True, slots=True)
class HttpEndpoint:
    """An HTTP server to send requests to. `host` may end in a port. Without `tls` nothing is encrypted."""

    host: str
    port: int | None
    timeout_s: float
    tls: ssl.SSLContext | None = None
    connect: Callable[[tuple[str, int], float], socket.socket] = socket.create_connection

    def request(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes | IO[bytes] = b"",
        most_bytes: int | None = None,
    ) -> tuple[http.client.HTTPResponse, bytes]:
        """Make one HTTP request, and return the response and its body, cut at `most_bytes`.

        A file as `body` needs `Content-Length` among the `headers`. Raises OSError, also for a non-HTTP answer.
        """
        try:
            with closing(self._open()) as connection:
                connection.request(method, target, body or None, dict(headers))
                with connection.getresponse() as answer:
                    return answer, answer.read(most_bytes)
        except http.client.HTTPException as error:
            raise OSError(str(error) or type(error).__name__) from error

    def _open(self) -> http.client.HTTPConnection:
        where = (self.host, self.port)
        connection = (
            http.client.HTTPSConnection(*where, context=self.tls) if self.tls else http.client.HTTPConnection(*where)
        )
        sock = self.connect((connection.host, connection.port), self.timeout_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sock = self.tls.wrap_socket(sock, server_hostname=connection.host) if self.tls else sock
        return connection
