# SPDX-License-Identifier: Apache-2.0
"""Computes the arrival time of a datagram that has waited in its socket. The answer may be late, never early.

A promise counts from that time, so an early one could end before the lease that rests on it. The kernel stamps
datagrams by CLOCK_REALTIME. That runs at the rate of CLOCK_BOOTTIME, but it can be set, and then a stamp says nothing.
Two signs tell of that. The distance between the clocks shows a single step at once.
A timer that the kernel cancels at each step (timerfd_create(2)) also shows a step that was undone before we looked.
"""

from __future__ import annotations

import os
import select
import struct
import time
from collections.abc import Callable
from contextlib import suppress

from farmd.base import libc
from farmd.base.clock import boot_ns

_TOLERANCE_NS = 100_000
"""A smaller step may go unnoticed for a moment. So every arrival is taken to be this much later."""
_DOUBT_NS = 10_000_000_000
"""No stamp counts for so long after a step. No datagram waits that long: after a stall the engine drops them all."""
_ABSOLUTE_AND_CANCELLED_ON_SET = 1 | 2
_FAR_S = 1 << 33


class ClockSteps:
    """Notices that CLOCK_REALTIME was set."""

    def __init__(self) -> None:
        """Arm a timer that the kernel cancels when the clock is set. If that fails, `has_stepped`
        always returns True.
        """
        self._timer, self._poll = -1, select.poll()
        with suppress(OSError):
            self._timer = libc.call("timerfd_create", time.CLOCK_REALTIME, os.O_NONBLOCK | os.O_CLOEXEC)
            self._poll.register(self._timer, select.POLLIN)
        self._is_armed = self._arm()

    def has_stepped(self) -> bool:
        """Return whether CLOCK_REALTIME may have been set since the last call."""
        if self._is_armed and not self._poll.poll(0):
            return False
        with suppress(OSError):  # ECANCELED
            os.read(self._timer, 8)
        self._is_armed = self._arm()
        return True

    def close(self) -> None:
        """Close the timer. From then on `has_stepped` always returns True."""
        if self._timer >= 0:
            os.close(self._timer)
        self._timer, self._is_armed = -1, False

    def _arm(self) -> bool:
        """Arm the timer that the kernel cancels when the clock is set. Returns False if that fails."""
        with suppress(OSError, struct.error):
            libc.call(
                "timerfd_settime", self._timer, _ABSOLUTE_AND_CANCELLED_ON_SET, struct.pack("4l", 0, 0, _FAR_S, 0), None
            )
            return True
        return False


class ArrivalClock:
    """Converts the kernel's receive timestamps from CLOCK_REALTIME to CLOCK_BOOTTIME."""

    def __init__(
        self,
        has_stepped: Callable[[], bool],
        real_ns: Callable[[], int] = time.time_ns,
        now_ns: Callable[[], int] = boot_ns,
    ) -> None:
        """Measure the offset between the clocks `real_ns` (CLOCK_REALTIME) and `now_ns` (CLOCK_BOOTTIME).

        `has_stepped` says whether CLOCK_REALTIME may have been set since it was last asked.
        """
        self._has_stepped, self._real_ns, self._now_ns = has_stepped, real_ns, now_ns
        self._lead_ns = self._least_ns = max(self._measure_ns() for _ in range(3))
        self._trusted_from_ns = 0
        self.is_trusted = True
        """Whether stamps counted at the last `poll`."""

    def poll(self) -> None:
        """Measure the offset between the two clocks, and distrust timestamps for a while if CLOCK_REALTIME was set.

        Call this after datagrams were taken from their socket, and before `arrived_ns`.
        """
        lead_ns = self._measure_ns()
        if self._has_stepped() or lead_ns > self._lead_ns + _TOLERANCE_NS:
            self._lead_ns = max(self._measure_ns() for _ in range(3))
            self._trusted_from_ns, self.is_trusted = self._now_ns() + _DOUBT_NS, False
        elif not self.is_trusted:
            self.is_trusted = self._now_ns() >= self._trusted_from_ns
        self._least_ns = min(self._lead_ns, lead_ns)  # After a step back, a stamp may be of the clock as it is now.

    def arrived_ns(self, stamp_ns: int, now_ns: int) -> int:
        """Return the latest time (CLOCK_BOOTTIME) at which a datagram with the kernel timestamp `stamp_ns` arrived.

        Returns `now_ns` if it has no timestamp (0), or timestamps are not trusted at present.
        """
        return min(now_ns, stamp_ns - self._least_ns + _TOLERANCE_NS) if stamp_ns and self.is_trusted else now_ns

    def _measure_ns(self) -> int:
        """Return how far CLOCK_REALTIME is ahead of CLOCK_BOOTTIME.

        The clocks are read in this order so that an interruption makes the result too small, and arrivals late.
        """
        return self._real_ns() - self._now_ns()
