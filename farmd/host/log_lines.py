# SPDX-License-Identifier: Apache-2.0
"""Finds the client and the status in a line of an access log. Pure.

Clients choose the user name, the request and the headers. Servers escape quotes and line ends in those, so a status is
known by its place: after the first quoted field, after HAProxy's timers, or at the top level of a JSON object.
"""

from __future__ import annotations

import json
import re
import socket

_COMMON = re.compile(
    r"([^ ]+) ([^ ]+) "  # The client and "-", or the virtual host and the client.
    r'(?:(?:- )?"" )?'  # Apache writes an empty user name so.
    r'[^"]*"(?<=\] ")[^"]*" ([0-9]{3})(?: |$)'
)
_HAPROXY = re.compile(
    r"([^ ]+):[0-9]+ \[[^ ]+\] [^ ]+ [^ ]+/[^ ]+ "  # The client, the time, the frontend, and the server.
    r"(?:[-+]?[0-9]+/){4}[-+]?[0-9]+ ([0-9]{3}) "
)
_SYSLOG = re.compile(
    r"(?:<[0-9]+>)?(?:"
    r"(?:[A-Z][a-z]{2} [ 0-9][0-9] [0-9:]{8}|[0-9]{4}-[^ ]+) (?:[^ ]+ )?[\w.@-]+(?:\[[0-9]+\])?: +"
    r"|1 (?:[^ ]+ ){5}- "  # RFC 5424
    r")|<[0-9]+>"
)
"""What syslog puts before a message: a priority, or the time, the host and the program."""
_JSON = json.JSONDecoder(strict=False)
_CLIENT_KEYS = ("client_ip", "remote_ip", "remote_addr")
_MAPPED = bytes(10) + b"\xff\xff"
_LOOPBACK6 = bytes(15) + b"\x01"
_AROUND = " \t\r\0\xef\xbb\xbf"
"""Spaces, the hole that copytruncate may leave, and a byte order mark."""


def parse_line(line: str) -> tuple[bytes, int] | None:
    """Parse an access log `line`, decoded as Latin-1, into the client's packed IP address and the HTTP status.

    The common format, HAProxy's and JSON are understood, also behind a syslog header. Returns None for any other line.
    """
    line = line.strip(_AROUND)
    if header := _SYSLOG.match(line):
        line = line[header.end() :]
    try:
        client, status = _json_fields(line) if line.startswith("{") else _text_fields(line)
        return _packed(client), int(status)
    except (ValueError, OSError, RecursionError):
        return None


def is_loopback(address: bytes) -> bool:
    """Return whether the packed `address` is in 127.0.0.0/8, or is ::1."""
    return address[0] == 127 if len(address) == 4 else address == _LOOPBACK6


def _text_fields(line: str) -> tuple[str, str]:
    """Return the client and status of a log `line` in HAProxy's or the common format. Raises ValueError."""
    if match := _HAPROXY.match(line):
        return match[1], match[2]
    if "\\" in line:
        line = line.replace("\\\\", "_").replace('\\"', "_")
    if (match := _COMMON.match(line)) is None:
        raise ValueError("not the common log format")
    first, second, status = match.groups()
    return (first if second == "-" else second).rpartition(",")[2], status  # Traefik writes X-Forwarded-For there.


def _json_fields(line: str) -> tuple[str, str]:
    """Return the client and status of a JSON log `line`, as nginx, Caddy or Traefik write it. Raises ValueError."""
    if "\\" in line:
        line = line.replace("\\x", "\\u00")  # Without escape=json, nginx writes \x22.
    entry, _ = _JSON.raw_decode(line)
    if "DownstreamStatus" in entry:  # Traefik
        clients = str(entry.get("ClientHost") or entry.get("ClientAddr"))
        return clients.rpartition(",")[2].strip(), str(entry["DownstreamStatus"])
    request = entry.get("request")
    for table in (entry, request) if isinstance(request, dict) else (entry,):
        for key in _CLIENT_KEYS:
            if client := table.get(key):
                return str(client), str(entry.get("status"))
    raise ValueError("no client")


def _packed(client: str) -> bytes:
    """Return the packed IP address of `client`, which may have a port or a zone. Raises OSError or ValueError."""
    if client == "unix:":  # nginx's name for a client on a Unix socket.
        return _LOOPBACK6
    if client.count(":") < 2:
        return socket.inet_pton(socket.AF_INET, client.partition(":")[0])
    host = client.removeprefix("[").partition("]")[0].partition("%")[0]
    return socket.inet_pton(socket.AF_INET6, host).removeprefix(_MAPPED)
