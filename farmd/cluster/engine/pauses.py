# SPDX-License-Identifier: Apache-2.0
"""Notices that a hypervisor has paused this virtual machine, although its clock has missed the pause.

When QEMU resumes a guest, it sets `kvm-clock` back to the moment of the pause. So CLOCK_BOOTTIME and jiffies miss the
pause, and the lease would go on. The processor's time-stamp counter has run on meanwhile, and its lead is the pause.

KVM also sets a flag for the guest's kernel, but that only calms its watchdogs. When a guest is migrated, or saved and
restored, the counter is set back, too: then only the other nodes' heartbeats tell.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from statistics import median

from farmd.base.clock import boot_ns

_SOURCES = Path("/sys/devices/system/clocksource/clocksource0/available_clocksource")
_SHORTEST_NS = 20_000_000
"""Of a pause that counts, and of the time over which the counter's rate is measured."""
_CLOCK_ERROR = 0.01
_RATES, _LEAST_RATES = 9, 3


class PauseWatch:
    """Detects pauses by comparing the clock with the processor's cycle counter, whose rate it learns."""

    def __init__(self, cycles: Callable[[], int], clock_ns: Callable[[], int] = boot_ns) -> None:
        self._cycles, self._clock_ns = cycles, clock_ns
        self._since_ns, self._since_cycles = clock_ns(), cycles()
        self._rates: deque[float] = deque(maxlen=_RATES)
        self._cycles_per_ns = 0.0
        """The median of the last rates: a pause spoils only one of them, and another host's rate soon wins."""

    def missed_ns(self) -> int:
        """Return how long the virtual machine was paused since the last call without the clock noticing; else 0."""
        # This process may be interrupted between two readings. In this order that never looks like a pause.
        before_ns, cycles, after_ns = self._clock_ns(), self._cycles(), self._clock_ns()
        passed_ns, counted = after_ns - self._since_ns, cycles - self._since_cycles
        if counted <= 0:
            return 0  # This processor's counter is behind another one's.
        lead_ns = round(counted / self._cycles_per_ns) - passed_ns if self._cycles_per_ns else 0
        is_pause = lead_ns > _SHORTEST_NS + passed_ns * _CLOCK_ERROR
        if passed_ns >= _SHORTEST_NS:
            self._rates.append(counted / passed_ns)
            self._cycles_per_ns = median(self._rates) if len(self._rates) >= _LEAST_RATES else 0.0
        if is_pause or passed_ns >= _SHORTEST_NS:
            self._since_ns, self._since_cycles = before_ns, cycles
        return lead_ns if is_pause else 0


def watch_pauses() -> Callable[[], int]:
    """Return a function that tells how much time the clock has missed; it always gives 0 except on a KVM guest.

    The kernel of such a guest may switch to `kvm-clock` at any time.
    """
    with suppress(OSError):
        if "kvm-clock" in _SOURCES.read_text().split():
            from farmd.cluster.filter._libbpf import lib

            return PauseWatch(lib.farm_cycles).missed_ns
    return lambda: 0
