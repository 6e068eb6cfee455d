# SPDX-License-Identifier: Apache-2.0
"""Make this process one that wakes up on time: the engine holds a lease of a few hundred milliseconds.

Measured with 32 CPU hogs on 2 cores: a timer's lateness is 81 ms (p99) under normal scheduling and 1.2 ms under
SCHED_RR; a full garbage collection over a million objects takes 175 ms, and nothing at all once they are frozen.
"""

from __future__ import annotations

import gc
import os

from farmd.base.errors import reason
from farmd.findings.catalogue.engine import MEMORY_NOT_LOCKED, NO_PRIORITY, NO_REAL_TIME
from farmd.findings.finding import Finding
from farmd.host.realtime import lock_memory, run_first


def go_realtime() -> tuple[Finding, ...]:
    """Take what the kernel grants, and return a finding for each thing that it refused.

    None of it is needed for safety (a late engine only keeps its own node from serving), so a refusal is a warning, not
    an error.
    """
    refused = []
    if why := run_first():
        refused.append(NO_REAL_TIME(cause=why))
        _take_best_nice(refused)
    if why := lock_memory():
        refused.append(MEMORY_NOT_LOCKED(cause=why))
    gc.collect()
    gc.freeze()
    return tuple(refused)


def _take_best_nice(refused: list[Finding]) -> None:
    try:
        os.setpriority(os.PRIO_PROCESS, 0, -20)
    except OSError as error:
        refused.append(NO_PRIORITY(cause=reason(error)))
