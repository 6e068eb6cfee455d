# SPDX-License-Identifier: Apache-2.0
"""Lets the engine write each group's bucket bitmaps and the lease into the kernel filter."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from farmd.cluster.filter._libbpf import ffi, lib
from farmd.cluster.filter.kernel import Map, Program, open_pin
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.buckets import BITMAP_BYTES, BUCKETS, bitmap_bytes
from farmd.model.cluster.nodes import NodeId

CLOCK_MONOTONIC_COARSE = 6
"""Linux's clock that advances once a tick, so its resolution is a tick's length; Python's `time` does not name it."""

_STATES = tuple(int(state) for state in (lib.FARM_OWN, lib.FARM_HELD, lib.FARM_FRESH, lib.FARM_BEREFT))


class KernelBitmaps:
    """Access to the bucket bitmaps and the lease of a pinned filter."""

    def __init__(self, pin_dir: Path) -> None:
        """Open the bitmaps of the filter pinned in `pin_dir`. Raises KernelError if no filter is pinned there."""
        with open_pin(Map, pin_dir / "planes") as bitmaps:
            self._memory = bitmaps.memory()
        self._words = ffi.from_buffer("uint64_t[]", self._memory, require_writable=True)
        self._renew = open_pin(Program, pin_dir / "renew")
        self._sends_on = False
        self._tick_ns = round(time.clock_getres(CLOCK_MONOTONIC_COARSE) * 1e9)

    def write(self, group: int, bitmaps: Bitmaps) -> None:
        """Write the bucket bitmaps of `group` into the filter. Each bucket changes atomically, but not all at once."""
        _write_bitmaps(self._words + _group_slice(group).start // 8, bitmaps, self._sends_on)

    def enable_forwarding(self) -> None:
        """Make the filter forward a packet that reached only this node to the owner of the packet's bucket."""
        self._sends_on = True
        for group in range(int(lib.FARM_GROUPS)):
            self.write(group, self.read(group))

    def read(self, group: int) -> Bitmaps:
        """Return the bucket bitmaps that the filter currently has for `group`."""
        return decode(self._memory[_group_slice(group)])

    def renew(self, deadline_boot_ns: int) -> None:
        """Renew the lease: the filter accepts packets until `deadline_boot_ns` (CLOCK_BOOTTIME). 0 ends it at once."""
        self._run_lease_program(lib.FARM_LEASE_WRITE, deadline_boot_ns)

    def lease_left_ns(self) -> int:
        """Return how long the filter will go on accepting packets; 0 or less if the lease has expired."""
        return self._run_lease_program(lib.FARM_LEASE_READ, 0)

    def close(self) -> None:
        """Release this process's handles to the filter, which keeps running unchanged."""
        ffi.release(self._words)
        self._memory.close()
        self._renew.close()

    def _run_lease_program(self, verb: int, deadline_ns: int) -> int:
        """Run the BPF program that reads or writes the lease, and return the nanoseconds left of the lease.

        `verb` is FARM_LEASE_READ or FARM_LEASE_WRITE, and `deadline_ns` the deadline to write (CLOCK_BOOTTIME).
        """
        call = ffi.new("struct farm_lease_call *", {"deadline_ns": deadline_ns, "tick_ns": self._tick_ns, "verb": verb})
        self._renew.run_syscall(call)
        return int(call.left_ns)


def _group_slice(group: int) -> slice:
    """Return the byte range of `group` in the bitmaps map. Raises ValueError if the number is out of range."""
    if not 0 <= group < int(lib.FARM_GROUPS):
        raise ValueError(f"there is no group {group}")
    return slice(group * BUCKETS, (group + 1) * BUCKETS)


def _write_bitmaps(at: Any, bitmaps: Bitmaps, directed: bool) -> None:
    """Write one group's `bitmaps` to the C pointer `at`. Done in C, because a takeover waits for it.

    With `directed`, the filter forwards packets of other nodes' buckets to their owners.
    """
    packed_bitmaps = (bitmap_bytes(bitmap) for bitmap in (bitmaps.own, bitmaps.held, bitmaps.fresh, bitmaps.bereft))
    lib.farm_write_bitmaps(at, *packed_bitmaps, directed)


def bitmap_of(owners: bytes, node: NodeId) -> int:
    """Return the bitmap of the buckets that `node` owns in the owner map `owners`.

    A faster C version of `farmd.model.cluster.buckets.bitmap_of`, because a takeover waits for it.
    """
    if len(owners) != BUCKETS:
        raise ValueError(f"an owner map has {BUCKETS} bytes, not {len(owners)}")
    bitmap = bytearray(BITMAP_BYTES)
    lib.farm_bitmap_of(ffi.from_buffer("uint8_t[]", bitmap, require_writable=True), owners, node)
    return int.from_bytes(bitmap, "little")


def decode(state: bytes) -> Bitmaps:
    """Convert the filter's state of a group, one byte per bucket, to bitmaps. The inverse of `_write_bitmaps`."""
    return Bitmaps(*(_buckets_with_bit(state, bit) for bit in _STATES))


def _buckets_with_bit(state: bytes, bit: int) -> int:
    digits = state[::-1].translate(bytes(ord("1") if value & bit else ord("0") for value in range(256)))
    return int(digits, 2)
