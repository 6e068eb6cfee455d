# SPDX-License-Identifier: Apache-2.0
"""Make this process one that wakes up on time: the engine holds a lease of a few hundred milliseconds.

Measured with 32 CPU hogs on 2 cores: a timer's lateness is 81 ms (p99) under normal scheduling and 1.2 ms under
SCHED_RR; a full garbage collection over a million objects takes 175 ms, and nothing at all once they are frozen.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Callable
from contextlib import suppress

from farmd.base.errors import reason
from farmd.base.findings.catalogue.engine import ENGINE_OVERLOADED, MEMORY_NOT_LOCKED, NO_PRIORITY, NO_REAL_TIME
from farmd.base.findings.finding import Finding
from farmd.host.realtime import lock_memory, run_first, run_in_turn, wanted_ns

_POLL_NS = 1_000_000_000
_MOST_PERCENT = 50
"""Twice the share that a flood can take (`farmd.cluster.engine.net.receiver`)."""
_IN_TURN_NS = 2_000_000_000
_WARN_NS = 30_000_000_000


def go_realtime() -> tuple[Finding, ...]:
    """Give this process real-time priority and locked memory, and return a finding for each thing that is refused.

    None of it is needed for safety (a late engine only keeps its own node from serving), so a refusal is a warning, not
    an error.
    """
    refused = []
    if why := run_first():
        refused.append(NO_REAL_TIME(cause=why))
        try:
            os.setpriority(os.PRIO_PROCESS, 0, -20)
        except OSError as error:
            refused.append(NO_PRIORITY(cause=reason(error)))
    if why := lock_memory():
        refused.append(MEMORY_NOT_LOCKED(cause=why))
    gc.collect()
    gc.freeze()
    return tuple(refused)


class OverloadGuard:
    """Keeps an overloaded engine from starving its server, by giving up real-time priority for two seconds.

    Waiting for a processor counts as running. With this priority an engine waits only if processes like it fill all
    processors, as many engines on one machine can.
    """

    def __init__(self, now_ns: int, emit: Callable[[str], None]) -> None:
        """Start watching the engine's demand for the processor. `emit` gets the warning's text when
        an overload begins.
        """
        self._emit = emit
        self._since_ns, self._wanted_ns = now_ns, wanted_ns()
        self._next_ns = now_ns
        self._is_in_turn = False
        self._last_warning: tuple[Finding, int] | None = None

    def poll(self, now_ns: int) -> None:
        """Measure the engine's demand for the processor; drop real-time priority if it is too high, and regain it
        later.

        Call this whenever the engine wakes. The first call only starts the count, because a start is expensive.
        """
        if now_ns < self._next_ns:
            return
        before_ns, self._wanted_ns = self._wanted_ns, wanted_ns()
        percent = 100 * (self._wanted_ns - before_ns) // (now_ns - self._since_ns) if self._is_counting else 0
        self._since_ns, self._next_ns = now_ns, now_ns + _POLL_NS
        if self._is_in_turn:
            self._is_in_turn = bool(run_first())
        elif percent > _MOST_PERCENT and os.sched_getscheduler(0) == os.SCHED_RR:
            with suppress(OSError):
                run_in_turn()
                self._is_in_turn, self._next_ns = True, now_ns + _IN_TURN_NS
            finding = ENGINE_OVERLOADED()
            if not self.warnings(now_ns):
                self._emit(str(finding))
            self._last_warning = finding, now_ns

    def warnings(self, now_ns: int) -> tuple[Finding, ...]:
        """Return the warning that the engine is overloaded, if it was within the last `_WARN_NS`."""
        return (
            (self._last_warning[0],)
            if self._last_warning is not None and now_ns - self._last_warning[1] < _WARN_NS
            else ()
        )

    @property
    def _is_counting(self) -> bool:
        """Whether a first `poll` has started the measurement."""
        return self._next_ns > self._since_ns
