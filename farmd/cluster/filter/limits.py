# SPDX-License-Identifier: Apache-2.0
"""Writes the filter's limits for each client, and reads what clients have used (`ebpf/client_limits.h`)."""

from __future__ import annotations

import struct
import time
import zlib
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from ipaddress import IPv6Address
from typing import Any

from farmd.cluster.filter._libbpf import ffi, lib
from farmd.cluster.filter.kernel import Map
from farmd.cluster.filter.lists import change_list, replace_list
from farmd.model.network.networks import client_network, network_text, pack_network
from farmd.model.refusals import LimitData, LimitedClientData, LimitedRules

_SHOWN_CLIENTS = 10
_EXCESS = struct.Struct(f"={ffi.offsetof('struct farm_client', 'limit')}xII")


class KernelLimits:
    """Access to the per-client connection limits of a loaded filter. Its methods raise KernelError."""

    def __init__(self, limits: Map, exempt: Map) -> None:
        self._limits = limits
        self._exempt = exempt

    def write(self, wanted: Sequence[LimitedRules], generations: Collection[int], active: int) -> None:
        """Write the per-client limits `wanted`, and their exempt networks, for these `generations` of tables.

        `active` is the generation in use. If it lacks one of the limits, the counts of all clients are reset.
        """
        by_rule = ffi.new("struct farm_client_limit[]", lib.FARM_RULE_ROOM)
        for limited in wanted:
            limits = limited.limits
            interval_ns = limits.connections_per_second and 10**9 // limits.connections_per_second
            for rule in limited.rules:
                by_rule[rule] = (_id_of(limited), limits.connections, interval_ns, limits.dry_run)
            write_list = replace_list if active in generations else change_list
            write_list(self._exempt, _id_of(limited), set(map(pack_network, limits.exempt)))
        with self._memory() as kernel:
            if wanted and not set(map(_id_of, wanted)) <= {limit.id for limit in kernel.by_rule[active]}:
                # While a limit was off, connections that it had counted have ended unseen.
                for table in map(ffi.buffer, (kernel.tracked, kernel.clients)):
                    table[:] = bytes(len(table))
            for generation in generations:
                ffi.memmove(kernel.by_rule[generation], by_rule, ffi.sizeof(by_rule))

    def count_excess(self, limited: LimitedRules) -> int:
        """Return how many connection attempts have exceeded the limits of `limited`. Much cheaper than `read`."""
        with self._memory() as kernel:
            return sum(kernel.excess[rule].connections + kernel.excess[rule].rate for rule in limited.rules)

    def read(self, wanted: Sequence[LimitedRules]) -> list[LimitData]:
        """Return how often each limit in `wanted` was exceeded, and the clients that exceeded it most."""
        reports = []
        with self._memory() as kernel:
            offenders: dict[int, list[tuple[int, int]]] = {}
            clients = ffi.buffer(kernel.clients)[:] if wanted else b""
            for slot, (limit_id, attempts) in enumerate(_EXCESS.iter_unpack(clients)):
                if attempts:
                    offenders.setdefault(limit_id, []).append((attempts, slot))
            for limited in wanted:
                worst = sorted(offenders.get(_id_of(limited), ()), reverse=True)[:_SHOWN_CLIENTS]
                reports.append(
                    LimitData(
                        name=limited.name,
                        dry_run=limited.limits.dry_run,
                        over_connections=sum(kernel.excess[rule].connections for rule in limited.rules),
                        over_connections_per_second=sum(kernel.excess[rule].rate for rule in limited.rules),
                        clients=[_client_data(kernel.clients[slot]) for _, slot in worst],
                    )
                )
        return reports

    @contextmanager
    def _memory(self) -> Iterator[Any]:
        with self._limits.memory() as memory, ffi.from_buffer("struct farm_limits *", memory) as kernel:
            yield kernel


def _id_of(limited: LimitedRules) -> int:
    """Return the filter's id for a limit. It comes from the name, so that counts outlast new rule indices."""
    return zlib.crc32(limited.name.encode()) >> 2 | 1 << 30


def _client_data(client: Any) -> LimitedClientData:
    period = time.monotonic_ns() >> (lib.FARM_TICK_SHIFT + lib.FARM_PERIOD_SHIFT)
    word = client.address.to_bytes(8, "little")
    address = IPv6Address(bytes(8) + word if word.startswith(b"\0\0\xff\xff") else word + bytes(8))
    return LimitedClientData(
        client=network_text(client_network(str(address))),
        connections=sum(counted & 0xFFFFFFFF for counted in client.open if period - (counted >> 32) <= 1),
        attempts=client.excess,
    )
