# SPDX-License-Identifier: Apache-2.0
"""Reads what the filter and the egress program measure of this node's traffic (`ebpf/meter.h`)."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

from farmd.base.clock import boot_ns
from farmd.cluster.filter._libbpf import ffi, lib
from farmd.cluster.filter.hash import hash_key_struct
from farmd.cluster.filter.kernel import Map, open_pin
from farmd.cluster.filter.waiting import newest_pin_dir
from farmd.model.cluster.buckets import BITMAP_BYTES
from farmd.model.measured.traffic import DEADLINES_MS, NO_TRAFFIC, ClientWait, GroupSample, Outcomes, RuleTraffic
from farmd.model.network.rules import ClientConnection, mapped


class TrafficMeter:
    """The meter of a loaded filter. Several may be open, but only one may take samples."""

    def __init__(self, pin_dir: Path) -> None:
        """Open the meter of the filter pinned in `pin_dir`. Raises KernelError if no filter with a meter is there."""
        pins = newest_pin_dir(pin_dir)  # A filter that waits is about to replace the other one, with its maps.
        with open_pin(Map, pins / "meter") as meter:
            self._memory = meter.memory()
        self._traffic = open_pin(Map, pins / "traffic")
        self._meter = ffi.from_buffer("struct farm_meter *", self._memory, require_writable=True)
        self._groups = ffi.new("uint8_t[]", lib.FARM_GROUPS)
        self._bitmaps = ffi.new("uint8_t[]", lib.FARM_OUTCOMES * BITMAP_BYTES)
        self._cpus = int(lib.libbpf_num_possible_cpus())
        self._last: dict[int, tuple[bytes, RuleTraffic]] = {}

    def sample(self, groups: Collection[int]) -> dict[int, GroupSample]:
        """Return the outcomes of the requests in `groups` since the previous sample, whichever process took it.

        Groups in which nothing has happened are left out. The outcomes of other groups are discarded.
        """
        samples = {}
        count = lib.farm_meter_scan(self._meter, boot_ns() // 1000, self._groups)
        for group in self._groups[0:count]:
            if lib.farm_meter_take(self._meter, group, self._bitmaps) and group in groups:
                by_deadline = {
                    deadline_ms: Outcomes(self._bitmap(lib.FARM_IN_TIME + step), self._bitmap(lib.FARM_LATE + step))
                    for step, deadline_ms in enumerate(DEADLINES_MS)
                }
                by_result = Outcomes(self._bitmap(lib.FARM_SERVED), self._bitmap(lib.FARM_FAILED))
                samples[group] = GroupSample(by_deadline, by_result, self._meter.overdue[group])
        return samples

    def active_groups(self) -> set[int]:
        """Return the groups whose clients have connected or sent data since the previous call.

        Only the process that takes the samples may call this.
        """
        return set(self._groups[0 : lib.farm_meter_active(self._meter, self._groups)])

    def wait_of(self, hash_key: bytes, connection: ClientConnection) -> ClientWait:
        """Return whether the client of `connection` waits for an answer now: surely, maybe, or not.

        The result is UNKNOWN if the meter does not track the connection.
        """
        if not (wait := self._find_entry(hash_key, connection)):
            return ClientWait.UNKNOWN
        state = wait.key.state
        if state >= lib.FARM_FIRST_WAITING:
            return ClientWait.SURE
        return ClientWait.MAYBE if state >= lib.FARM_MAY_WAIT else ClientWait.NONE

    def forget(self, hash_key: bytes, connection: ClientConnection) -> None:
        """Stop measuring `connection`, so that a reset by farmd itself counts as no failure of the application."""
        if wait := self._find_entry(hash_key, connection):
            wait.key.word = 0

    def totals(self, rules: Iterable[int]) -> dict[int, RuleTraffic]:
        """Return the traffic counters of the `rules`, by rule index. Raises KernelError."""
        waiting = ffi.new("uint32_t[]", lib.FARM_RULE_ROOM)
        lib.farm_meter_waiting(self._meter, boot_ns() // 1000, waiting)
        return {rule: self._total(rule, waiting[rule]) for rule in rules}

    def switch(self, *, is_on: bool) -> None:
        """Start or stop measuring traffic. Measuring is on in new maps, and the setting lasts as long as they do."""
        lib.farm_meter_switch(self._meter, is_on)

    def close(self) -> None:
        """Release this process's handles to the meter, which goes on measuring. Safe to call twice."""
        if not self._memory.closed:
            ffi.release(self._meter)
            del self._meter  # A later call then raises, where C would read unmapped memory.
            self._memory.close()
            self._traffic.close()

    def _find_entry(self, hash_key: bytes, connection: ClientConnection) -> Any:
        """Return a C pointer to the meter's entry for `connection`; NULL if the meter does not track it."""
        client = ffi.from_buffer("struct farm_address *", mapped(connection.client))
        vip = ffi.from_buffer("struct farm_address *", mapped(connection.vip))
        key = hash_key_struct(hash_key)
        return lib.farm_meter_find(self._meter, key, client, connection.client_port, vip, connection.vip_port)

    def _bitmap(self, outcome: int) -> int:
        """Return the bitmap of the buckets that had `outcome` in the group that was sampled last."""
        return int.from_bytes(ffi.buffer(self._bitmaps + outcome * BITMAP_BYTES, BITMAP_BYTES)[:], "little")

    def _total(self, rule: int, waiting: int) -> RuleTraffic:
        """Return a rule's traffic counters summed over all CPUs. `waiting` is its number of waiting clients."""
        by_cpu = self._traffic.read(rule, ffi.sizeof("struct farm_traffic") * self._cpus)
        read, traffic = self._last.get(rule, (b"", NO_TRAFFIC))
        if read == by_cpu and traffic.waiting == waiting:  # Most rules are idle most of the time.
            return traffic
        total = lib.farm_meter_sum(by_cpu, self._cpus)
        traffic = RuleTraffic(
            connections=total.connections,
            bytes_in=total.bytes_in,
            bytes_out=total.bytes_out,
            resets=total.resets,
            errors=total.errors,
            waiting=waiting,
            answers=tuple(total.answers),
            waited_us=total.waited_us,
            statuses=total.statuses,
        )
        self._last[rule] = (by_cpu, traffic)
        return traffic
