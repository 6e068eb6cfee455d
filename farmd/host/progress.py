# SPDX-License-Identifier: Apache-2.0
"""Tells a slow start from one that hangs: a program that starts uses the processor, however busy the server is."""

from __future__ import annotations

QUIET_S = 30.0
"""A start hangs if it has done next to no work for this long."""
LONGEST_S = 600.0
"""Work that goes on for this long is an endless loop."""
_LEAST_NS = 100_000_000


class StartProgress:
    """Judges one start by the processor time that it uses. Pure: the caller passes the time in."""

    def __init__(self, now_s: float) -> None:
        self._began_s = self._evaluated_s = now_s
        self._used_ns = 0

    def is_due(self, now_s: float) -> bool:
        """Return whether it is time to measure the start's processor time again, and to call `goes_on`."""
        return now_s - self._evaluated_s >= QUIET_S

    def goes_on(self, now_s: float, used_ns: int) -> bool:
        """Record a measurement at `now_s`, and return whether the starting program deserves more time.

        `used_ns` is all its processor time so far. True means that it has used at least 0.1 s since the last call, and
        has been starting for less than `LONGEST_S`.
        """
        has_worked = abs(used_ns - self._used_ns) >= _LEAST_NS  # A unit that has restarted counts from zero.
        self._evaluated_s, self._used_ns = now_s, used_ns
        return has_worked and now_s - self._began_s < LONGEST_S

    def verdict(self) -> str:
        """Return why the start was given up, as the cause of an error."""
        waited_s = self._evaluated_s - self._began_s
        doing = "is still busy" if waited_s >= LONGEST_S else f"has done no work for {QUIET_S:g} s"
        return f"it does not answer after {waited_s:.0f} s, and {doing}"
