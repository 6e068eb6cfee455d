# SPDX-License-Identifier: Apache-2.0
"""The two clocks of the daemon: BOOTTIME for every decision, UTC for people."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path

from farmd.base.errors import KernelError

CLOCK_SET = "clock.set"
"""The type of the event that this node's wall clock has jumped."""


def boot_ns() -> int:
    """Return CLOCK_BOOTTIME in nanoseconds. It is monotonic, and goes on during a suspend."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def wall_lead_s() -> float:
    """Return how far the wall clock is ahead of CLOCK_BOOTTIME. That changes only when the wall clock is set."""
    return time.time() - boot_ns() / 1e9


@cache
def boot_id() -> str:
    """Return the kernel's random id of this boot. It is read once: later there may be no free descriptor."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def suspended_ns() -> int:
    """Return how long this machine has been suspended since boot. Meanwhile the kernel's jiffies stood still."""
    return boot_ns() - time.clock_gettime_ns(time.CLOCK_MONOTONIC)


def refuse_time_namespace() -> None:
    """Raise KernelError if this process is in a time namespace that shifts CLOCK_BOOTTIME against the filter's."""
    if offset_s := _namespace_offset_s():
        cause = f"CLOCK_BOOTTIME is {offset_s} s off here, so leases would end at another time than the filter thinks"
        raise KernelError("this time namespace", cause, "Start farmd outside of it (see time_namespaces(7))")


def _namespace_offset_s() -> int:
    """Return by how many seconds this process's CLOCK_BOOTTIME differs from the kernel's, which BPF programs read."""
    try:
        lines = [line.split() for line in Path("/proc/self/timens_offsets").read_text().splitlines()]
    except OSError:
        return 0  # This kernel has no time namespaces.
    return next((int(seconds) for clock, seconds, _ in lines if clock in ("boottime", "7")), 0)


def utc_text(at: datetime | None = None, timespec: str = "milliseconds") -> str:
    """Format the time `at`, by default now, as RFC 3339 in UTC.

    `timespec` is the precision, as for `datetime.isoformat`.
    """
    moment = datetime.now(UTC) if at is None else at
    return moment.astimezone(UTC).isoformat(timespec=timespec).replace("+00:00", "Z")


def utc_of_s(at_s: float, timespec: str = "milliseconds") -> str:
    """Format the time `at_s`, in seconds since 1970, as RFC 3339 in UTC.

    `timespec` is the precision, as for `datetime.isoformat`.
    """
    return utc_text(datetime.fromtimestamp(at_s, UTC), timespec)


def utc_of_boot_ns(at_boot_ns: int) -> str:
    """Format a CLOCK_BOOTTIME instant of this boot as RFC 3339 in UTC."""
    return utc_of_s(time.time() - (boot_ns() - at_boot_ns) / 1e9)


def seconds_until(at: str, now: datetime) -> float:
    """Return the seconds from `now` until the wall clock next shows the time of day `at`, such as `03:30`."""
    hour, minute = map(int, at.split(":"))
    due = now.replace(hour=hour, minute=minute, second=0, microsecond=0)
    return ((due if due > now else due + timedelta(days=1)) - now).total_seconds()
