# SPDX-License-Identifier: Apache-2.0
"""Lets the engine control what the filter does with new clients of an application that is gone."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import Any

from farmd.cluster.filter._libbpf import ffi, lib
from farmd.cluster.filter.kernel import Map, kernel_error, open_pin

_RULES = int(lib.FARM_RULE_ROOM)
_ALARM_BYTES = int(ffi.sizeof("struct farm_alarm"))
_MOST_ALARMS = 64
_WATCH, _NOTIFY, _HOLD = int(lib.FARM_GUARD_WATCH), int(lib.FARM_GUARD_TELL), int(lib.FARM_GUARD_HOLD)


class KernelGuard:
    """Tells the filter which rules' listeners to watch, and reads its alarms. Rules are given by index."""

    def __init__(self, pin_dir: Path) -> None:
        """Open the guard maps of the filter pinned in `pin_dir`. Raises KernelError if no filter is pinned there."""
        with open_pin(Map, pin_dir / "guard") as guard:
            self._memory = guard.memory()
        self._alarms = open_pin(Map, pin_dir / "alarms")
        self._out = ffi.new("char[]", _ALARM_BYTES * _MOST_ALARMS)
        self._ring: Any = lib.farm_ring_open(self._alarms.fd, _ALARM_BYTES, _MOST_ALARMS)
        if self._ring == ffi.NULL:
            raise kernel_error("alarm ring", ffi.errno, "cannot be opened")

    def watch(self, rules: Collection[int], notify: Collection[int], hold: Collection[int]) -> None:
        """Make the filter look for a listening socket at each new client of `rules`.

        If the listener is gone, the filter notifies the engine once (rules in `notify`), and drops the client instead
        of refusing it (rules in `hold`).
        """
        bits = bytearray(_RULES)
        for rule in rules:
            bits[rule] = _WATCH | _NOTIFY * (rule in notify) | _HOLD * (rule in hold)
        self._memory[:_RULES] = bytes(bits)

    def has_listened(self, rule: int) -> bool:
        """Return whether an application is known to have ever listened for `rule` on this node."""
        return bool(self._memory[_RULES + rule])

    def fileno(self) -> int:
        """Return a file descriptor that becomes readable when the filter reports a missing listener."""
        return self._alarms.fd

    def alarms(self) -> set[int]:
        """Return the indices of the rules for which new clients have found no listener since the last call."""
        count = lib.farm_ring_read(self._ring, self._out, 0)
        if count < 0:
            raise kernel_error("alarm ring", count, "cannot be read")
        raw = ffi.buffer(self._out, count * _ALARM_BYTES)
        return {
            int.from_bytes(raw[offset : offset + _ALARM_BYTES], "little") for offset in range(0, len(raw), _ALARM_BYTES)
        }

    def close(self) -> None:
        """Release this process's handles to the filter, which keeps running unchanged."""
        lib.farm_ring_close(self._ring)
        self._memory.close()
        self._alarms.close()
