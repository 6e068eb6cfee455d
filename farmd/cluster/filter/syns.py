# SPDX-License-Identifier: Apache-2.0
"""Lets the engine read and replay the SYNs that the filter keeps for buckets of other nodes."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from farmd.cluster.filter._libbpf import ffi, lib
from farmd.cluster.filter.kernel import Map, Program, open_pin
from farmd.cluster.filter.sessions import mark_half_open_elsewhere
from farmd.model.cluster.buckets import BITMAP_BYTES, bitmap_bytes
from farmd.model.network.rules import ClientConnection

_ROOM = int(lib.FARM_GROUPS) * BITMAP_BYTES


class KernelSyns:
    """Replays unanswered SYNs to this node's network stack. SYNs are numbered in the order of their arrival."""

    def __init__(self, pin_dir: Path) -> None:
        """Open the SYN buffer of the filter pinned in `pin_dir`. Raises KernelError if no filter is pinned there."""
        with open_pin(Map, pin_dir / "syns") as syns:
            self._memory = syns.memory()
        self._syns = ffi.from_buffer(self._memory, require_writable=True)
        self._programs = {name: open_pin(Program, pin_dir / name) for name in ("filter", "explain", "replay")}
        fds = {name: program.fd for name, program in self._programs.items()}
        self._fds = ffi.new("struct farm_programs *", fds)
        self._sessions = open_pin(Map, pin_dir / "sessions")

    def mark_answered_elsewhere(self, connections: Iterable[ClientConnection], now_ns: int) -> None:
        """Mark `connections` as answered by another node: their SYNs are not replayed, nor accepted again soon."""
        mark_half_open_elsewhere(self._sessions, connections, now_ns)

    def first(self, since_ns: int) -> int:
        """Return the number of the oldest buffered SYN that arrived at `since_ns` (CLOCK_BOOTTIME) or later."""
        return int(lib.farm_first_syn(self._syns, max(0, since_ns)))

    def replay(self, bitmaps: tuple[int, ...], at: int, most: int) -> tuple[int, int]:
        """Pass up to `most` buffered SYNs, from number `at` on, to this node's network stack.

        Only SYNs for the buckets in `bitmaps` (one per group) count. Returns (how many the stack took, the number to go
        on from); the latter is 0 if none is left. The filter's lease and bitmaps decide once more for each. A SYN takes
        20 to 40 us: the call answers it before it returns.
        """
        wanted = b"".join(map(bitmap_bytes, bitmaps)).ljust(_ROOM, b"\0")
        answered = ffi.new("uint32_t *")
        following = lib.farm_replay_syns(self._fds, self._syns, wanted, at, most, answered)
        return int(answered[0]), int(following)

    def close(self) -> None:
        """Release this process's handles to the filter, which keeps running unchanged."""
        ffi.release(self._syns)
        self._memory.close()
        self._sessions.close()
        for program in self._programs.values():
            program.close()
