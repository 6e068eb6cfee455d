# SPDX-License-Identifier: Apache-2.0
"""Counts this node's TCP sockets by the state of their buckets, in C (`cext/census.h`)."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from farmd.cluster.filter._libbpf import ffi, lib
from farmd.host.net import sockets
from farmd.model.cluster.bitmaps import CLOSED, Bitmaps
from farmd.model.cluster.buckets import BITMAP_BYTES, bitmap_bytes
from farmd.model.network.rules import MAX_GROUPS, NO_RULE, Address, Affinity, Protocol, Rule, mapped

_ALL_GROUPS_BYTES = MAX_GROUPS * BITMAP_BYTES


@dataclass(frozen=True, slots=True)
class SocketCount:
    """How many sockets are in buckets that this node owns, holds, or does not accept."""

    own: int
    held: int
    unclaimed: int
    used: tuple[int, ...]
    """By group, the bitmap of the buckets that have a socket."""


class SocketCounter:
    """Counts the sockets of some rules.

    A socket in TIME-WAIT does not count: its client can only repeat its FIN, and a reset then does no harm.
    Nor does the socket by which a program here calls a VIP: its packets do not pass the filter.
    A socket that the application has closed, and whose client has all data, only marks its bucket as used. The kernel
    keeps it for a minute if the client leaves its end open, as browsers do, and no drain should wait for that.
    """

    def __init__(self, rules: Iterable[Rule], hash_key: bytes) -> None:
        """Prepare to count the sockets of the TCP rules among `rules`. `hash_key` hashes their clients to buckets."""
        tcp = [rule for rule in rules if rule.protocol is Protocol.TCP]
        tcp.sort(key=lambda rule: (mapped(rule.vip), rule.port))
        self._rules = ffi.new("struct farm_census_rule[]", [_census_rule_fields(rule) for rule in tcp])
        self._hash = ffi.new("struct farm_hash *")
        lib.farm_prepare_hash(ffi.from_buffer("uint64_t[2]", hash_key), self._hash)

    def count(self, bitmaps: Sequence[Bitmaps]) -> SocketCount:
        """Count the TCP sockets by the state of their buckets in `bitmaps`, one per group. Raises KernelError.

        `sockets.connections` says what a count may miss.
        """
        own = _joined(group_bitmaps.own for group_bitmaps in bitmaps)
        held = _joined(group_bitmaps.held for group_bitmaps in bitmaps)
        used = ffi.new("uint8_t[]", _ALL_GROUPS_BYTES)
        census = ffi.new("struct farm_census *", [self._hash, self._rules, len(self._rules), own, held, used])
        with sockets.open_dump() as fd:
            if code := -lib.farm_count_sockets(fd, census):
                raise OSError(code, os.strerror(code))
        groups = (ffi.buffer(used + group * BITMAP_BYTES, BITMAP_BYTES)[:] for group in range(len(bitmaps)))
        buckets = tuple(int.from_bytes(group, "little") for group in groups)
        return SocketCount(census.in_own, census.in_held, census.unclaimed, buckets)


class PortCounter:
    """Counts the sockets at some local addresses and ports, whatever their buckets."""

    def __init__(self, ports: Mapping[Address, Iterable[range]]) -> None:
        rules = []
        for address, ranges in ports.items():
            first_uncovered = 0
            for port_range in sorted(ranges, key=lambda span: span.start):
                if rest := range(max(first_uncovered, port_range.start), port_range.stop):  # Rules must not overlap.
                    rules.append(Rule(1, "", address, Protocol.TCP, rest[0], Affinity.CLIENT_IP, 0, rest[-1]))
                    first_uncovered = rest.stop
        self._counter = SocketCounter(rules, bytes(16))

    def count(self) -> int:
        """Return the current number of TCP sockets at the addresses and ports. Raises KernelError."""
        return self._counter.count([CLOSED]).unclaimed


def _census_rule_fields(rule: Rule) -> dict[str, object]:
    return {
        "vip": list(mapped(rule.vip)),
        "first_port": rule.ports[0],
        "last_port": rule.ports[-1],
        "group": rule.group,
        "by_port": rule.affinity is Affinity.CLIENT_IP_PORT,
        "by_network": rule.affinity is Affinity.CLIENT_NETWORK,
        "skips_own": rule.index == NO_RULE,
    }


def _joined(bitmaps: Iterable[int]) -> Any:
    """Concatenate one bitmap per group into a C buffer, padded with zeros for all possible groups."""
    return ffi.from_buffer("uint8_t[]", b"".join(map(bitmap_bytes, bitmaps)).ljust(_ALL_GROUPS_BYTES, b"\0"))
