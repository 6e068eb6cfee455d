# SPDX-License-Identifier: Apache-2.0
"""The processor time that farmd takes in a lab."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from pathlib import Path

from farmd.lab import netns
from farmd.lab.lab import Lab


def cpu_percent(lab: Lab, nodes: Iterable[str], seconds: float) -> float:
    """Return what all of farmd's processes on these nodes use of one core, from now on."""
    folders = [Path(f"/proc/{one.pid}") for node in nodes for one in netns.processes(lab.plan.host(node).namespace)]
    stats = [folder / "stat" for folder in folders if b"-m\0farmd" in (folder / "cmdline").read_bytes()]

    def ticks() -> int:
        return sum(int(field) for stat in stats for field in stat.read_text().rpartition(")")[2].split()[11:13])

    before = ticks()
    time.sleep(seconds)
    return round(100 * (ticks() - before) / os.sysconf("SC_CLK_TCK") / seconds, 2)
