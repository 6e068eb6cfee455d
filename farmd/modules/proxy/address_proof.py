# SPDX-License-Identifier: Apache-2.0
"""Asks a web server's sites as the proxy would, and reads in their logs which client they saw. All of it blocks."""

from __future__ import annotations

import os
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import IPv6Address
from pathlib import Path

from farmd.base.net.blocking_http import HttpEndpoint
from farmd.config.module.proxying import forwarded_headers
from farmd.config.webserver.outline import SiteLog, VirtualHost

_MOST_SITES = 10
_ANSWER_S = 3.0
_PAUSES_S = (0.2, 0.5, 1.0, 3.0)
"""A line is written after its answer, and just after a reload an old worker may still take the request."""
_MOST_LOG_BYTES = 64 << 20


class AddressProof:
    """The sites that one proxied port of this node leads to."""

    def __init__(self, sites: Sequence[VirtualHost], address: str, port: int, scheme: str) -> None:
        """Select those of a web server's `sites` that listen on `port`.

        `address` is this node's own, to which the test requests go. `scheme` is `http` or `https`, as visitors use it.
        """
        self.sites = [site for site in sites if any(listener.port in (0, port) for listener in site.listeners)]
        self._asked_sites = [site for site in self.sites if site.name][:_MOST_SITES] or self.sites[:1]
        self._address = address
        self._port = port
        self._scheme = scheme

    def looping_sites(self) -> set[str]:
        """Request the page / of each site, and return the names of the sites that redirect it to itself."""
        looping = set()
        for site in self._asked_sites:
            if self._ask(site, _made_up_client()) == f"{self._scheme}://{self._host_of(site)}/":
                looping.add(self._host_of(site))
        return looping

    def has_logs(self) -> bool:
        """Return whether any site logs every request to a file."""
        return any(_full_logs(site) for site in self._asked_sites)

    def unproven_log(self, flush_logs: Callable[[], None]) -> str:
        """Test whether the sites log the client's address that a proxy forwards, by requests for made-up clients.

        Return the path of a log that never shows the address, or "" if all sites with a log show it. `flush_logs` makes
        the web server write its buffered lines. The retries block for some seconds.
        """
        unproven = [site for site in self._asked_sites if _full_logs(site)]
        for pause_s in _PAUSES_S:
            ends = {log.target: _size_of(log) for site in unproven for log in site.logs + site.part_logs}
            clients = [_made_up_client() for _ in unproven]
            for site, client in zip(unproven, clients, strict=True):
                self._ask(site, client)
            if pause_s != _PAUSES_S[0]:
                flush_logs()
            time.sleep(pause_s)
            logged = b"".join(_written_since(path, end) for path, end in ends.items())
            unproven = [site for site, client in zip(unproven, clients, strict=True) if not _is_in(logged, client)]
            if not unproven:
                return ""
        return _full_logs(unproven[0])[0].target

    def _host_of(self, site: VirtualHost) -> str:
        """Return the Host header for `site`: its name, or else this node's address."""
        return site.name or (f"[{self._address}]" if ":" in self._address else self._address)

    def _ask(self, site: VirtualHost, client: IPv6Address) -> str:
        """Request the page / of `site` as a proxy would for `client`, and return the answer's Location header.

        Return "" if there is no such header, or no answer.
        """
        # With leading zeros, so that a log which only repeats the header does not have the address's short form.
        headers = forwarded_headers(client.exploded, self._scheme)
        headers |= {"Host": self._host_of(site), "User-Agent": "farmd"}
        connect = partial(socket.create_connection, source_address=(self._address, 0))
        server = HttpEndpoint(self._address, self._port, _ANSWER_S, connect=connect)
        with suppress(OSError):
            answer, _ = server.request("GET", "/", headers, most_bytes=0)
            return answer.getheader("Location", "")
        return ""


def _made_up_client() -> IPv6Address:
    """Return a random address of 2001:db8::/32, which is reserved for documentation."""
    return IPv6Address(bytes.fromhex("20010db8") + secrets.token_bytes(12))


def _is_in(logged: bytes, client: IPv6Address) -> bool:
    return client.compressed.encode() in logged


def _full_logs(site: VirtualHost) -> list[SiteLog]:
    """Return the access logs of `site` that are plain files and get every request."""
    return [log for log in site.logs if _is_file(log.target) and not (log.is_conditional or log.is_compressed)]


def _is_file(target: str) -> bool:
    path = Path(target)
    return path.is_absolute() and not path.is_relative_to("/dev") and os.path.isfile(path)


def _size_of(log: SiteLog) -> int:
    """Return the size of the file of `log` in bytes; 0 if it cannot be read."""
    with suppress(OSError, ValueError):
        return os.path.getsize(log.target)
    return 0


def _written_since(path: str, end: int) -> bytes:
    """Return the bytes of the log `path` from the offset `end` on; b"" if it cannot be read."""
    if _is_file(path):  # Opening a FIFO would disturb its reader.
        with suppress(OSError), open(path, "rb") as log:
            log.seek(end)
            return log.read(_MOST_LOG_BYTES)
    return b""
