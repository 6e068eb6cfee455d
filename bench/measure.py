# SPDX-License-Identifier: Apache-2.0
"""Runs the benches behind docs/figures.md one by one on an idle machine, and rewrites the pages: `make figures`.

A bench that fails keeps its earlier result, and the run goes on. Each bench's output is in .build/figures/NAME.log.
"""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path

from bench import figures
from bench.report import RESULTS, table
from bench.suite import SUITE, SuiteEntry
from farmd.base.errors import FarmError
from farmd.lab import netns

LOGS = figures.ROOT / ".build/figures"
MOST_BUSY_PERCENT = 10
_SAMPLE_S = 3
_PROGRESS_S = 30
_CLEAN_UP_S = 120
_GRACE_S = 600
"""What a bench may take beyond twice its usual time. The first lab of whole servers builds their disk."""


class BenchOutcome(StrEnum):
    """How a bench ended."""

    MEASURED = "measured"
    MISSED = "measured, but missed a goal"
    FAILED = "FAILED"


def main() -> int:
    """Return 0 if every chosen bench has a new result."""
    names = [bench.name for bench in SUITE]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", default=names, help=f"only these of: {', '.join(names)}")
    parser.add_argument("--resume", action="store_true", help="leave out what the last run has measured")
    parser.add_argument("--wait", type=float, default=300, metavar="SECONDS", help="for an idle machine, each time")
    given = parser.parse_args()
    if unknown := set(given.names) - set(names):
        parser.error(f"there is no bench {', '.join(sorted(unknown))}; choose from {', '.join(names)}")
    chosen = [bench for bench in SUITE if bench.name in given.names]
    try:
        netns.require_tools({tool: package for bench in chosen for tool, package in bench.tools.items()})
        outcomes = measure(chosen, RESULTS, LOGS, lambda: wait_until_idle(given.wait), resumes=given.resume)
    except (FarmError, TimeoutError, KeyboardInterrupt) as error:
        print(f"{str(error) or 'Interrupted.'}\nGo on with `make figures RESUME=1`.", file=sys.stderr)
        return 1
    finally:
        figures.write()
    if BenchOutcome.FAILED in outcomes:
        print("The failed benches keep their earlier figures. Repeat them with `make figures RESUME=1`.")
        return 1
    return 0


def measure(
    benches: Sequence[SuiteEntry], results: Path, logs: Path, wait: Callable[[], None], *, resumes: bool
) -> list[BenchOutcome]:
    """Run each bench when `wait` has returned. A file NAME.done in `logs` lets a resumed run leave it out."""
    logs.mkdir(parents=True, exist_ok=True)
    for bench in () if resumes else benches:
        (logs / f"{bench.name}.done").unlink(missing_ok=True)
    due = [bench for bench in benches if not (logs / f"{bench.name}.done").exists()]
    rows = []
    for number, bench in enumerate(due):
        left_s = sum(one.usual_s for one in due[number:])
        print(f"[{number + 1}/{len(due)}] {bench.name}: about {bench.usual_s} s of the {left_s} s left", flush=True)
        wait()
        began_s = time.monotonic()
        log = logs / f"{bench.name}.log"
        outcome = _measure_one(bench, results / f"{bench.name}.json", log)
        took_s = round(time.monotonic() - began_s)
        print(f"    {outcome} after {took_s} s; see {log}", flush=True)
        if outcome is not BenchOutcome.FAILED:
            log.with_suffix(".done").touch()
        rows.append((bench.name, took_s, outcome))
    print(table(("bench", "seconds", "outcome"), rows) if rows else "Nothing is left to measure.")
    return [outcome for _, _, outcome in rows]


def _measure_one(bench: SuiteEntry, result: Path, log: Path) -> BenchOutcome:
    """A bench also exits with 1 if it has missed a goal, so only a new result shows that it has measured."""
    earlier = result.read_text() if result.exists() else ""
    status = _run(bench, log)
    if not result.exists() or result.read_text() == earlier:
        return BenchOutcome.FAILED
    result.write_text(json.dumps(json.loads(result.read_text()) | {"began_idle": True}, indent=2) + "\n")
    return BenchOutcome.MISSED if status else BenchOutcome.MEASURED


def _run(bench: SuiteEntry, log: Path) -> int:
    command = [sys.executable, "-u", "-m", *bench.command.split()]
    with log.open("wb") as output:
        # In its own process group, so that Ctrl-C reaches it only once and its clean-up is not cut short.
        process = subprocess.Popen(
            command, cwd=figures.ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0
        )
    try:
        for passed_s in range(_PROGRESS_S, 2 * bench.usual_s + _GRACE_S, _PROGRESS_S):
            with suppress(subprocess.TimeoutExpired):
                return process.wait(_PROGRESS_S)
            last_line = log.read_text(errors="replace").strip().rpartition("\n")[2]
            print(f"    {passed_s:4} s  {last_line[:100]}", flush=True)
        print("    it takes too long, and is stopped", flush=True)
        return 1
    finally:
        process.send_signal(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            process.wait(_CLEAN_UP_S)
        process.kill()
        process.wait()


def busy_percent() -> float:
    """Return how much of the next seconds the processors work, wait for a disk, or are taken by the hypervisor."""

    def ticks() -> list[int]:
        return [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]

    before = ticks()
    time.sleep(_SAMPLE_S)
    spent = [now - then for now, then in zip(ticks(), before, strict=True)]
    idle = spent[3]
    return 100 * (1 - idle / sum(spent))


def wait_until_idle(within_s: float, sample: Callable[[], float] = busy_percent) -> None:
    """Return when the machine is idle. Raises TimeoutError."""
    deadline_s = time.monotonic() + within_s
    while (percent := sample()) > MOST_BUSY_PERCENT:
        state = f"the machine is {percent:.0f}% busy, and may be {MOST_BUSY_PERCENT}% at most"
        if time.monotonic() >= deadline_s:
            raise TimeoutError(f"Not measured: {state}. Stop the other work that `top` shows.")
        print(f"    waiting: {state}", flush=True)


if __name__ == "__main__":
    sys.exit(main())
