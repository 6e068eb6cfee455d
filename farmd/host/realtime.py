# SPDX-License-Identifier: Apache-2.0
"""Makes this process one that wakes up on time. Each function returns why the kernel refuses; "" if it does not."""

from __future__ import annotations

import os
import time

from farmd.base import libc
from farmd.base.errors import reason
from farmd.base.files.handles import scoped

_MCL_CURRENT, _MCL_FUTURE = 1, 2
_PRIORITY = 10
"""Above ordinary tasks, below the kernel's own real-time threads (50)."""


def run_first() -> str:
    """Give this process real-time priority (SCHED_RR). Return why the kernel refuses, or ""."""
    try:
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(_PRIORITY))
    except OSError as error:
        return reason(error)
    return ""


def run_in_turn() -> None:
    """Give this process ordinary scheduling and the nice value 0. Raises OSError."""
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    os.setpriority(os.PRIO_PROCESS, 0, 0)  # An inherited nice value would starve the others, or this process.


def wanted_ns() -> int:
    """Return the nanoseconds for which this thread has run, plus those it has waited for a processor.

    Not every kernel counts the waiting.
    """
    try:
        with scoped(os.open("/proc/thread-self/schedstat", os.O_RDONLY)) as file:
            waited_ns = int(os.read(file, 128).split()[1])
    except OSError:
        waited_ns = 0
    return time.thread_time_ns() + waited_ns


def lock_memory() -> str:
    """Lock all of this process's memory, also future memory, out of swap. Return why the kernel refuses, or ""."""
    try:
        libc.call("mlockall", _MCL_CURRENT | _MCL_FUTURE)
    except OSError as error:
        return reason(error)
    return ""
