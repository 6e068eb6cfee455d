# SPDX-License-Identifier: Apache-2.0
"""Sessions of moved buckets that live on this node without a socket. The filter notes UDP sessions by itself
(`ebpf/sessions.h`). It is told of TCP connections that NAT passes on, and of probes (`ebpf/probe.h`)."""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import reduce
from ipaddress import IPv6Address
from operator import xor
from pathlib import Path

from farmd.cluster.filter._libbpf import ffi, lib
from farmd.cluster.filter.kernel import Map, kernel_error, open_pin
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.network.rules import PROTOCOL_NUMBER, ClientConnection, Protocol, mapped

_MOST = int(lib.FARM_SESSIONS)
_LASTS_NS = int(lib.FARM_SESSION_S) * 10**9
PROBE_PORTS = range(int(lib.FARM_PROBE_PORT), 1 << 16)
"""The source ports of probes. They are above the ports that Linux gives to its own clients."""

ANYBODY = IPv6Address(0)
"""An entry with this client and port 0 says that NAT serves a VIP and port: the filter then notes new ones itself."""


def sessions_since(pin_dir: Path, since_ns: int) -> list[tuple[int, int]]:
    """Return (group, bucket) for each UDP or NAT session that the filter saw at `since_ns` or later.

    The time is CLOCK_BOOTTIME.

    Raises KernelError if no filter is pinned in `pin_dir`.
    """
    places = ffi.new("uint32_t[]", _MOST)
    with open_pin(Map, pin_dir / "sessions") as pinned:
        count = lib.farm_sessions_since(pinned.fd, max(0, since_ns), places)
    if count < 0:
        raise kernel_error("UDP sessions", count, "cannot be counted")
    return [divmod(place, BUCKETS) for place in ffi.unpack(places, count)] if count else []


def record_nat_connections(
    pin_dir: Path,
    here: Mapping[ClientConnection, tuple[int, int]],
    ended: Mapping[ClientConnection, tuple[int, int]],
    now_ns: int,
    known: Container[ClientConnection] = (),
    half_open: Container[ClientConnection] = (),
) -> list[ClientConnection]:
    """Tell the filter which TCP connections NAT passes on at this node (`here`), and which have `ended`.

    Both map a connection to its (group, bucket). Returns the connections that are dead, because their clients talk to
    another node. Only two kinds can be: the `known` ones of the last call, and the `half_open` ones, whose SYN may be
    forged. Any other has just had its handshake on this node. Raises KernelError.
    """
    dead = []
    with open_pin(Map, pin_dir / "sessions") as pinned:
        for sessions, state in ((here, lib.FARM_HERE), (ended, 0)):
            for connection, (group, bucket) in sessions.items():
                key = _session_key(connection)
                seen, syn = _look_up_session(pinned.fd, key, now_ns)
                if not state and seen in (lib.FARM_SYN_HERE, lib.FARM_ELSEWHERE):
                    continue  # This may be about a SYN that came after the connections were listed.
                if seen == lib.FARM_ELSEWHERE and (connection in known or connection in half_open):
                    dead.append(connection)
                    continue
                value = {"seen_ns": now_ns, "place": group * BUCKETS + bucket, "here": state}
                if seen == lib.FARM_SYN_ELSEWHERE or (seen == lib.FARM_SYN_HERE and connection in half_open):
                    value |= {"here": seen, "syn": syn}  # The client's next segment decides.
                if lib.bpf_map_update_elem(pinned.fd, key, ffi.new("struct farm_session *", value), 0) < 0:
                    raise kernel_error("connections that NAT passes on", ffi.errno, "cannot be noted")
    return dead


def mark_half_open_elsewhere(sessions: Map, connections: Iterable[ClientConnection], now_ns: int) -> None:
    """Note in the filter's map `sessions` that another node has answered the SYNs of `connections`.

    The filter then drops these connections for a while.

    Errors are ignored.
    """
    value = ffi.new("struct farm_session *", {"seen_ns": now_ns, "place": lib.FARM_HALF_OPEN_PLACE})
    for connection in connections:
        lib.bpf_map_update_elem(sessions.fd, _session_key(connection), value, 0)


@contextmanager
def admitting(pin_dir: Path, probes: Collection[tuple[Protocol, ClientConnection]], now_ns: int) -> Iterator[None]:
    """Make the filter accept `probes` within the `with` block, whoever owns their buckets. Raises KernelError."""
    keys = [_session_key(connection, protocol) for protocol, connection in probes]
    value = ffi.new("struct farm_session *", {"seen_ns": now_ns, "place": lib.FARM_PROBE_PLACE})
    with open_pin(Map, pin_dir / "sessions") as pinned:
        try:
            if any(lib.bpf_map_update_elem(pinned.fd, key, value, 0) < 0 for key in keys):
                raise kernel_error("probes", ffi.errno, "cannot be noted")
            yield
        finally:
            for key in keys:
                lib.bpf_map_delete_elem(pinned.fd, key)


def _look_up_session(fd: int, key: object, now_ns: int) -> tuple[int, int]:
    """Return where the filter believes a connection to be (`enum farm_whereabouts`), and its last SYN's number.

    Returns (0, 0) if the sessions map `fd` has no current entry for `key`.
    """
    session = ffi.new("struct farm_session *")
    is_known = lib.bpf_map_lookup_elem(fd, key, session) == 0 and now_ns - session.seen_ns < _LASTS_NS
    return (session.here, session.syn) if is_known else (0, 0)


def _session_key(ends: ClientConnection, protocol: Protocol = Protocol.TCP) -> object:
    folded = reduce(xor, struct.unpack("=8H", mapped(ends.vip)))  # as find_session() in ebpf/sessions.h does
    key = ffi.new("struct farm_session_ends *", {"vip": folded, "protocol": PROTOCOL_NUMBER[protocol]})
    ffi.memmove(ffi.addressof(key, "client"), mapped(ends.client), 16)
    key.client_port, key.vip_port = socket.htons(ends.client_port), socket.htons(ends.vip_port)
    return key
