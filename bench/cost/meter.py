# SPDX-License-Identifier: Apache-2.0
"""What measuring the traffic takes of the request rate, for `bench.balancers`.

A virtual machine's speed changes by a tenth from one second to the next. So the kernel's part is measured by switching
the meter every few milliseconds. farmd does not follow that fast: its part is the processor time that it takes more.
"""

from __future__ import annotations

import math
import os
import random
import statistics
import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from bench.cost.processor import cpu_percent
from farmd.cluster.filter.meter import TrafficMeter
from farmd.lab.lab import Lab

_PAIRS = 1000
_SLICE_S = 0.01
_SETTLE_S = 2.0
_PROCESSOR_S = 6.0


def cost_of_measuring(lab: Lab, load: Sequence[str]) -> dict[str, float]:
    """Return percentages of the rate at which the command `load` is served. The margin is two standard errors."""
    nodes = [host.name for host in lab.plan.serving]
    with ExitStack() as held:
        meters = [held.enter_context(closing(TrafficMeter(lab.plan.pins / node))) for node in nodes]
        client = held.enter_context(subprocess.Popen(lab.command("client1", load), stdout=subprocess.DEVNULL))
        held.callback(client.kill)
        held.callback(_switch, meters, is_on=True)
        used = {}
        for is_on in (False, True):
            _switch(meters, is_on=is_on)
            time.sleep(_SETTLE_S)
            used[is_on] = cpu_percent(lab, nodes, _PROCESSOR_S) / len(os.sched_getaffinity(0))
        rates: dict[bool, list[float]] = {False: [], True: []}
        for _ in range(_PAIRS):
            for is_on in random.sample((False, True), 2):
                _switch(meters, is_on=is_on)
                rates[is_on].append(_segments_per_s(client.pid))
    usual = statistics.mean(rates[False])
    losses = [100 * (off - on) / usual for off, on in zip(rates[False], rates[True], strict=True)]
    return {
        "kernel_percent": round(statistics.mean(losses), 1),
        "margin_percent": round(2 * statistics.stdev(losses) / math.sqrt(_PAIRS), 1),
        "farmd_percent": round(used[True] - used[False], 1),
    }


def _switch(meters: Sequence[TrafficMeter], *, is_on: bool) -> None:
    for meter in meters:
        meter.switch(is_on=not is_on)  # A change clears memory. This way both sides pay for that.
        meter.switch(is_on=is_on)


def _segments_per_s(pid: int) -> float:
    """Return how fast the process's host receives TCP segments, of which each answer has the same number."""

    def count() -> int:
        lines = Path(f"/proc/{pid}/net/snmp").read_text().splitlines()
        names, values = (line.split() for line in lines if line.startswith("Tcp:"))
        return int(values[names.index("InSegs")])

    before = count()
    began_s = time.monotonic()
    time.sleep(_SLICE_S)
    return (count() - before) / (time.monotonic() - began_s)
