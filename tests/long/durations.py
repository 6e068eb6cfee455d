# SPDX-License-Identifier: Apache-2.0
"""How long each job has taken, and parts and shards of equal duration.

`python -m tests.long.durations FILE...` records the `durations.json` that runs have left beside their logs.
"""

from __future__ import annotations

import argparse
import json
import math
from pathlib import Path

from tests.long.running import LABS_AT_ONCE, Job, Outcome

RECORDED = Path(__file__).with_name("durations.json")
PART_S = 3600
"""The longest that a rotated run should take on two cores."""
LAB_TEST_S = 30
OTHER_TEST_S = 5
"""Both are guesses, for the tests of a job without a record."""

Durations = dict[str, dict[str, int]]
"""By a job's name: its `seconds`, and how many `tests` ran in them."""


def read(file: Path) -> Durations:
    return json.loads(file.read_text())


def write(file: Path, durations: Durations) -> None:
    """Write one job a line, so that a diff is easy to read."""
    lines = [f" {json.dumps(name)}: {json.dumps(durations[name])}" for name in sorted(durations)]
    file.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def measured(outcomes: list[Outcome]) -> Durations:
    """Return the durations of the jobs that have passed. A failure ends early, or waits for a deadline."""
    return {
        outcome.job.name: {"seconds": max(1, round(outcome.seconds)), "tests": len(outcome.job.tests)}
        for outcome in outcomes
        if not outcome.failures
    }


def record(durations: Durations, file: Path = RECORDED) -> None:
    """Replace the records of these jobs, and keep those of the others."""
    write(file, read(file) | durations)


def expected_s(job: Job, durations: Durations) -> float:
    """Return how long a job will take. The rotation may give it more or fewer tests than its record had."""
    if known := durations.get(job.name):
        return known["seconds"] / known["tests"] * len(job.tests)
    return (LAB_TEST_S if job.builds_lab else OTHER_TEST_S) * len(job.tests)


def load_s(job: Job, durations: Durations) -> float:
    """Return how long a job keeps a place for a lab busy. A job that runs alone takes all places."""
    return expected_s(job, durations) * (LABS_AT_ONCE if job.is_alone else 1)


def parts(jobs: list[Job], durations: Durations) -> list[list[Job]]:
    """Split `jobs` into as few parts of equal duration as keep each within `PART_S`."""
    run_s = sum(load_s(job, durations) for job in jobs) / LABS_AT_ONCE
    return split(jobs, max(1, math.ceil(run_s / PART_S)), durations)


def split(jobs: list[Job], count: int, durations: Durations) -> list[list[Job]]:
    """Give each job, the longest first, to the shard that has the least so far."""
    shards: list[list[Job]] = [[] for _ in range(count)]
    loads_s = [0.0] * count
    for job in sorted(jobs, key=lambda job: (-load_s(job, durations), job.name)):
        lightest = loads_s.index(min(loads_s))
        shards[lightest].append(job)
        loads_s[lightest] += load_s(job, durations)
    return shards


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="+", type=Path, metavar="FILE")
    for path in parser.parse_args().files:
        try:
            record(read(path))
        except (OSError, ValueError) as error:
            parser.error(f"{path}: {error}. Name the durations.json in the logs of a run")
