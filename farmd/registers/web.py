# SPDX-License-Identifier: Apache-2.0
"""Requests to a store that speaks HTTP. They get through while the name servers are slow or away."""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Mapping
from concurrent import futures
from dataclasses import dataclass

from farmd.base.net import tls
from farmd.base.net.blocking_http import HttpEndpoint
from farmd.registers.store import ANSWER_S

_MOST_BYTES = 1 << 16
_LOOK_UP_S = 0.2
"""How long a request waits for the name servers if it knows earlier addresses. glibc gives a silent one 5 s."""


@dataclass(frozen=True, slots=True)
class StoreAnswer:
    """A store's HTTP answer."""

    status: int
    etag: str
    body: bytes


class HostAddresses:
    """The addresses of one host: those that the name servers give in time, or else the last ones that they gave."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._known: list[str] = []
        self._worked = ""
        self._look_up: futures.Future[None] | None = None

    def connect(self, port: int, timeout_s: float) -> socket.socket:
        """Connect to `port` at the address that worked last, or else at the first that answers. Raises OSError."""
        failure = OSError(f"{self._host} has no address")
        for address in sorted(self._addresses(), key=lambda candidate: candidate != self._worked):
            try:
                sock = socket.create_connection((address, port), timeout_s)
            except OSError as error:
                failure = error
            else:
                self._worked = address
                return sock
        raise failure

    def _addresses(self) -> list[str]:
        """Start a new DNS lookup, and return the host's addresses: the last known ones if the lookup is slow.

        Without known addresses it waits for the lookup, and raises its OSError.
        """
        if (look_up := self._look_up) is None or look_up.done():
            look_up = self._look_up = futures.Future()
            threading.Thread(target=self._resolve, args=(look_up,), daemon=True).start()
            futures.wait([look_up], _LOOK_UP_S)
        if not self._known:
            look_up.result()
        return self._known

    def _resolve(self, result: futures.Future[None]) -> None:
        """Look the host up in a thread, store its addresses, and complete `result`, with the error if there is one."""
        try:
            address_infos = socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            result.set_exception(error if isinstance(error, OSError) else OSError(f"{self._host} is not a host name"))
        else:
            self._known = [str(info[4][0]) for info in address_infos]
            result.set_result(None)


_HOSTS: dict[str, HostAddresses] = {}
"""Shared by all stores of this process, so that a store that is opened anew knows the addresses, too."""


def _connect(where: tuple[str, int], timeout_s: float) -> socket.socket:
    """Connect to the host and port `where`, using the host's remembered addresses if DNS is slow."""
    host, port = where
    return _HOSTS.setdefault(host, HostAddresses(host)).connect(port, timeout_s)


class StoreClient:
    """Makes one connection for each request. Of `credentials` it uses the paths `ca`, `certificate` and `key`."""

    def __init__(self, credentials: Mapping[str, str], *, is_encrypted: bool) -> None:
        self._credentials, self._is_encrypted = credentials, is_encrypted
        self._tls: ssl.SSLContext | None = None

    def request(
        self, host: str, method: str, path: str, headers: Mapping[str, str], body: bytes, timeout_s: float = ANSWER_S
    ) -> StoreAnswer:
        """Make one HTTP request to `host`, written `HOST[:PORT]`, and return status, ETag and body. Raises OSError."""
        try:
            server = HttpEndpoint(host, None, timeout_s, self._context() if self._is_encrypted else None, _connect)
            answer, data = server.request(method, path, headers, body, _MOST_BYTES)
            if answer.length:  # The connection has ended early, or this is no register.
                raise OSError(f"{answer.length} bytes of its answer are missing")
            return StoreAnswer(answer.status, answer.getheader("ETag", ""), data)
        except OSError:
            if self._credentials.keys() & {"ca", "certificate"}:
                self._tls = None  # The files may have been renewed.
            raise

    def _context(self) -> ssl.SSLContext:
        if (context := self._tls) is None:
            files = {name: self._credentials.get(name) for name in ("ca", "certificate", "key")}
            try:
                context = self._tls = tls.outside(*files.values())
            except OSError as error:
                named = ", ".join(filter(None, files.values()))
                raise OSError(f"{named} cannot be loaded: {error.strerror or error}") from error
        return context
