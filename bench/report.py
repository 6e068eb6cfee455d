# SPDX-License-Identifier: Apache-2.0
"""What every bench does with its figures: a table for people, JSON for machines, and on which machine it was."""

from __future__ import annotations

import json
import math
import os
import platform
import shlex
import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from farmd import __version__
from farmd.base import programs

RESULTS = Path(__file__).parent / "results"


def percentile(values: Sequence[float], percent: float) -> float:
    """The nearest-rank percentile: the smallest value that `percent` % of all values do not exceed."""
    if not values:
        raise ValueError("no values")
    rank = max(1, math.ceil(len(values) * percent / 100))
    return sorted(values)[rank - 1]


def spread(values: Sequence[float], digits: int = 1) -> dict[str, float]:
    """Median, p99 and both ends of a series."""
    named = {"min": 0.0, "p50": 50.0, "p99": 99.0, "max": 100.0}
    return {name: round(percentile(values, percent), digits) for name, percent in named.items()}


def table(headers: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Columns as wide as they must be; numbers to the right."""
    texts = [[str(cell) for cell in row] for row in rows]
    widths = [max(len(line[column]) for line in (headers, *texts)) for column in range(len(headers))]
    right = [all(isinstance(row[column], int | float) for row in rows) for column in range(len(headers))]

    def line(cells: Sequence[str]) -> str:
        padded = (
            cell.rjust(width) if to_right else cell.ljust(width)
            for cell, width, to_right in zip(cells, widths, right, strict=True)
        )
        return "  ".join(padded).rstrip()

    return "\n".join([line(headers), *map(line, texts)])


def host_facts() -> dict[str, Any]:
    """The machine and the state of the sources that a figure belongs to."""
    return {
        "at": datetime.now(UTC).isoformat(timespec="seconds"),
        "kernel": platform.release(),
        "cpu": _cpu_model(),
        "cpus": os.cpu_count(),
        "load": [round(one, 2) for one in os.getloadavg()],
        "python": platform.python_version(),
        "version": __version__,
        "commit": _commit(),
    }


def publish(name: str, data: Mapping[str, Any]) -> Path:
    """Write `results/<name>.json` with the figures, the machine and the command; returns where."""
    RESULTS.mkdir(exist_ok=True)
    path = RESULTS / f"{name}.json"
    script = Path(sys.argv[0])
    package = "bench" if script.parent.name == "bench" else f"bench.{script.parent.name}"
    command = shlex.join(["python", "-m", f"{package}.{script.stem}", *sys.argv[1:]])
    path.write_text(json.dumps({"bench": name, "command": command, "host": host_facts(), **data}, indent=2) + "\n")
    return path


def _cpu_model() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _commit() -> str | None:
    return programs.run(["git", "describe", "--always", "--dirty"], folder=RESULTS.parent).output.strip() or None
