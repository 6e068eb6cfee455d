# SPDX-License-Identifier: Apache-2.0
"""The two clocks of the daemon: BOOTTIME for every decision, UTC for people."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path

from farmd.base.errors import KernelError


def boot_ns() -> int:
    """CLOCK_BOOTTIME in nanoseconds: monotonic, and it goes on during a suspend."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


@cache
def boot_id() -> str:
    """This boot of the server. It is read once: later there may be no descriptor for it."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def suspended_ns() -> int:
    """How long this machine has been suspended since boot. Meanwhile the kernel's jiffies stood still."""
    return boot_ns() - time.clock_gettime_ns(time.CLOCK_MONOTONIC)


def refuse_time_namespace() -> None:
    """Raises KernelError if a lease would end at another time here than the filter thinks."""
    if offset_s := _namespace_offset_s():
        cause = f"CLOCK_BOOTTIME is {offset_s} s off here, so leases would end at another time than the filter thinks"
        raise KernelError("this time namespace", cause, "Start farmd outside of it (see time_namespaces(7))")


def _namespace_offset_s() -> int:
    """By how many seconds CLOCK_BOOTTIME here differs from the kernel's own, which BPF programs read."""
    try:
        lines = [line.split() for line in Path("/proc/self/timens_offsets").read_text().splitlines()]
    except OSError:
        return 0  # This kernel has no time namespaces.
    return next((int(seconds) for clock, seconds, _ in lines if clock in ("boottime", "7")), 0)


def utc_text(at: datetime | None = None, timespec: str = "milliseconds") -> str:
    """RFC 3339 in UTC, for JSON."""
    moment = datetime.now(UTC) if at is None else at
    return moment.astimezone(UTC).isoformat(timespec=timespec).replace("+00:00", "Z")


def utc_of_s(at_s: float, timespec: str = "milliseconds") -> str:
    """The UTC text of a moment in seconds since 1970."""
    return utc_text(datetime.fromtimestamp(at_s, UTC), timespec)


def utc_of_boot_ns(at_boot_ns: int) -> str:
    """The UTC text of a BOOTTIME instant of this boot."""
    return utc_of_s(time.time() - (boot_ns() - at_boot_ns) / 1e9)


def seconds_until(at: str, now: datetime) -> float:
    """Until the clock on the wall says `at` (`03:30`) again."""
    hour, minute = map(int, at.split(":"))
    due = now.replace(hour=hour, minute=minute, second=0, microsecond=0)
    return ((due if due > now else due + timedelta(days=1)) - now).total_seconds()
