# SPDX-License-Identifier: Apache-2.0
"""What the engine changes in the filter: the bitmaps of every group, and the lease."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from farmd.filter._libbpf import ffi, lib
from farmd.filter.kernel import Map, Program, open_pin
from farmd.model.bitmaps import Bitmaps
from farmd.model.buckets import BITMAP_BYTES, BUCKETS, bitmap_bytes
from farmd.model.nodes import NodeId

CLOCK_MONOTONIC_COARSE = 6
"""Linux's clock that advances once a tick, so its resolution is a tick's length; Python's `time` does not name it."""

_STATES = tuple(int(state) for state in (lib.FARM_OWN, lib.FARM_HELD, lib.FARM_FRESH, lib.FARM_BEREFT))


class KernelBitmaps:
    """Bitmaps and lease of the filter."""

    def __init__(self, pin_dir: Path) -> None:
        """Raises KernelError if no filter is pinned there."""
        with open_pin(Map, pin_dir / "planes") as bitmaps:
            self._memory = bitmaps.memory()
        self._words = ffi.from_buffer("uint64_t[]", self._memory, require_writable=True)
        self._renew = open_pin(Program, pin_dir / "renew")
        self._sends_on = False
        self._tick_ns = round(time.clock_getres(CLOCK_MONOTONIC_COARSE) * 1e9)

    def write(self, group: int, bitmaps: Bitmaps) -> None:
        """Make `bitmaps` those of `group`. Each bucket changes in one step, but not all buckets in the same moment."""
        _put(self._words + _place(group).start // 8, bitmaps, self._sends_on)

    def send_on(self) -> None:
        """From now on, a packet that reached only this node is sent on to the owner of its bucket."""
        self._sends_on = True
        for group in range(int(lib.FARM_GROUPS)):
            self.write(group, self.read(group))

    def read(self, group: int) -> Bitmaps:
        """The bitmaps that the filter has."""
        return decode(self._memory[_place(group)])

    def renew(self, deadline_boot_ns: int) -> None:
        """Serve until `deadline_boot_ns` (CLOCK_BOOTTIME), and not an instant longer; 0 closes at once."""
        self._call(lib.FARM_LEASE_WRITE, deadline_boot_ns)

    def lease_left_ns(self) -> int:
        """How long the filter will go on accepting; 0 or less when the lease is over."""
        return self._call(lib.FARM_LEASE_READ, 0)

    def close(self) -> None:
        """Let go of the filter, which goes on as it is."""
        ffi.release(self._words)
        self._memory.close()
        self._renew.close()

    def _call(self, verb: int, deadline_ns: int) -> int:
        call = ffi.new("struct farm_lease_call *", {"deadline_ns": deadline_ns, "tick_ns": self._tick_ns, "verb": verb})
        self._renew.run_syscall(call)
        return int(call.left_ns)


def _place(group: int) -> slice:
    if not 0 <= group < int(lib.FARM_GROUPS):
        raise ValueError(f"there is no group {group}")
    return slice(group * BUCKETS, (group + 1) * BUCKETS)


def _put(at: Any, bitmaps: Bitmaps, directed: bool) -> None:
    """In C, because a takeover waits for it."""
    each = (bitmap_bytes(bitmap) for bitmap in (bitmaps.own, bitmaps.held, bitmaps.fresh, bitmaps.bereft))
    lib.farm_write_bitmaps(at, *each, directed)


def bitmap_of(owners: bytes, node: NodeId) -> int:
    """The fast twin of `farmd.model.buckets.bitmap_of`: a takeover waits for it."""
    if len(owners) != BUCKETS:
        raise ValueError(f"an owner map has {BUCKETS} bytes, not {len(owners)}")
    bitmap = bytearray(BITMAP_BYTES)
    lib.farm_bitmap_of(ffi.from_buffer("uint8_t[]", bitmap, require_writable=True), owners, node)
    return int.from_bytes(bitmap, "little")


def decode(state: bytes) -> Bitmaps:
    """What the filter holds, as bitmaps: the inverse of `_put`."""
    return Bitmaps(*(_gather(state, bit) for bit in _STATES))


def _gather(state: bytes, bit: int) -> int:
    digits = state[::-1].translate(bytes(ord("1") if value & bit else ord("0") for value in range(256)))
    return int(digits, 2)
