# SPDX-License-Identifier: Apache-2.0
"""Runs the slow tests in one go, and reports every failure and each file's duration: `make test-long`."""

from __future__ import annotations

import argparse
import io
import os
import random
import re
import signal
import sys
import time
from contextlib import redirect_stdout
from pathlib import Path

import pytest

from tests.long import FOLDERS, changed, durations
from tests.long.ledger import Ledger, current_commit
from tests.long.running import Job, Planner, report, run


def _shard(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"{text!r} is no shard. Write I/N with I from 1 to N, such as 2/8")
    return int(found[1]), int(found[2])


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.long", description=__doc__)
    parser.add_argument("paths", nargs="*")
    parser.add_argument("--seed", type=int, help="repeat the run of this seed")
    parser.add_argument("--whole", action="store_true", help="run all files, and every case of each fault matrix")
    parser.add_argument("--resume", action="store_true", help="leave out the files that have passed on this commit")
    parser.add_argument("--quick", action="append", default=[], metavar="PATH", help="`make test` runs this already")
    parser.add_argument("--changed", action="store_true", help="run the tests of what differs from the upstream main")
    parser.add_argument("--base", metavar="COMMIT", help="run the tests of what differs from this commit")
    parser.add_argument("--shard", type=_shard, metavar="I/N", help="run one of N parts of about equal duration")
    parser.add_argument("--record", action="store_true", help="record the durations, if all tests pass")
    parser.add_argument("--list", action="store_true", help="print the files, and run none")
    parser.add_argument("--logs", type=Path, default=Path(".build/long"), metavar="FOLDER")
    options = parser.parse_args()
    options.changed |= options.base is not None
    if options.changed and options.paths:
        parser.error("--changed picks the files itself. Leave it out, or the paths")
    if options.shard and options.seed is None and not options.whole:
        parser.error("shards with seeds of their own would miss tests. Give all the same --seed, or --whole")
    if options.shard and options.record:
        parser.error(
            "--record would change the split for the next shard. Run `python -m tests.long.durations` after all"
        )
    return options


def _collect(paths: list[str], quick: list[str], edited: set[str], turn: int | None) -> list[Job]:
    """Return the jobs below `paths`, with the cases of each fault matrix that `turn` picks; with None, all cases.

    Exits if the tests cannot be collected.
    """
    planner = Planner(quick, whole=edited)
    rotation = [] if turn is None else [f"--rotate={turn}"]
    with redirect_stdout(io.StringIO()) as listing:  # It has a line for each file.
        status = pytest.main(["--collect-only", "-qq", *rotation, *paths], plugins=[planner])
    if status:
        print(listing.getvalue())
        sys.exit(status)
    return list(planner.jobs.values())


def _rotated(options: argparse.Namespace, paths: list[str], edited: set[str]) -> list[Job]:
    """Return the jobs of the seed's part, and those of the files that are edited or named in the options."""
    wanted = edited | {os.path.relpath(path.partition("::")[0]) for path in options.paths}
    # The parts must be the same for all seeds, so they are cut by the cases of one turn.
    jobs = _collect(paths, options.quick, edited, 0)
    parts = durations.parts([job for job in jobs if job.file not in wanted], durations.read(durations.RECORDED))
    # A matrix goes on only when its part comes again, or some cases would never come.
    turn, number = divmod(options.seed, len(parts))
    resting = {job.name for part in parts if part is not parts[number] for job in part}
    print(f"Part {number + 1} of {len(parts)}: {len(resting)} of {len(jobs)} files rest, and some cases of the others")
    print("--whole (WHOLE=1) runs all")
    return [job for job in _collect(paths, options.quick, edited, turn) if job.name not in resting]


def _plan(options: argparse.Namespace) -> list[Job]:
    """Return the jobs of this run."""
    paths = options.paths or [f"tests/{name}" for name in FOLDERS]
    edited: set[str] = set()
    if options.changed:
        paths, edited = changed.choose(Path.cwd(), options.base)
        if not paths:
            return []
    jobs = _collect(paths, options.quick, edited, None) if options.whole else _rotated(options, paths, edited)
    if options.shard:
        number, count = options.shard
        return durations.split(jobs, count, durations.read(durations.RECORDED))[number - 1]
    return jobs


def main() -> int:
    options = _options()
    began_s = time.monotonic()
    commit = current_commit()
    if options.resume and not commit:
        sys.exit("--resume needs a git clone, to know that the code is the same. Run without it")
    ledger = Ledger(options.logs, commit)
    if options.seed is None and options.resume:
        options.seed = ledger.last_seed()
    if options.seed is None:
        options.seed = random.randrange(1000, 1 << 32)
    print(f"SEED={options.seed}", flush=True)
    os.environ.update(FARMD_MIRROR_SEED=str(options.seed), FARMD_CHECKSUM_LONG="1")
    jobs = _plan(options)
    outcomes = []
    waiting = []
    for job in jobs:
        if options.resume and (earlier := ledger.earlier_pass(job, options.seed)):
            outcomes.append(earlier)
        else:
            waiting.append(job)
    if options.resume:
        print(f"{len(outcomes)} of {len(jobs)} files have passed on this commit with this seed")
    if options.list:
        for job in waiting:
            print(f"{len(job.tests):4} tests  {job.name}")
        return 0
    options.logs.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    # The longest first, so that no long file runs alone at the end.
    recorded = durations.read(durations.RECORDED)
    waiting.sort(key=lambda job: -durations.expected_s(job, recorded))
    outcomes += run(waiting, options.logs, lambda outcome: ledger.add(outcome, options.seed))

    report(outcomes)
    measured = durations.measured(outcomes)
    durations.write(options.logs / durations.RECORDED.name, measured)
    failed = sum(len(outcome.failures) for outcome in outcomes)
    is_green = not failed and len(outcomes) == len(jobs)
    if options.record and is_green:  # New records change the parts, and --resume needs the same ones.
        durations.record(measured)
    minutes = (time.monotonic() - began_s) / 60
    print(f"\n{len(outcomes)} of {len(jobs)} files in {minutes:.0f} minutes, SEED={options.seed}")
    print(f"{sum(outcome.passed for outcome in outcomes)} passed, {failed} failed")
    return int(not is_green)


if __name__ == "__main__":
    sys.exit(main())
