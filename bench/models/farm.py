# SPDX-License-Identifier: Apache-2.0
"""The simulator's long form: fault storms by the thousand, mutants, takeover times; a table and a JSON file.

    python -m bench.models.farm --seeds 20000 --jobs 2 --mutants

Every seed is a farm of its own (2 to 7 nodes, with or without a witness, both timings) that forms, suffers and must
heal. Each seed is ridden four times. In `storms` farm.toml stays as it is, and one seed in sixteen runs over the real
wire. In `failing` every command may fail besides. In `reforms` the servers get differing files, and members and voters
change. In `heirs` engines hand over besides. A safety figure means nothing without the availability beside it, nor
without mutants that are caught: both are printed. The exit code is 0 only if nothing was violated, all farms healed and
every mutant was caught.
"""

from __future__ import annotations

import gc
import json
import math
import multiprocessing
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from enum import StrEnum
from functools import partial
from itertools import chain
from typing import Any, TypeVar

from bench.models.hunting import Catch, all_caught, catches, first_catch, hunt_all, options_for, short
from bench.report import RESULTS, publish, spread, table
from farmd.config.farm.values import Timing
from tests.sim import failing, reform, reform_mutants, successors
from tests.sim.forgotten import (
    forgotten_by_successors,
    forgotten_clients,
    forgotten_promise,
    forgotten_roll,
    forgotten_view,
    forgotten_voters,
    parted_voters,
    returned_share,
)
from tests.sim.mutants import Mutant, mutated
from tests.sim.storm import Outcome, ride
from tests.sim.takeover import Loss, takeover_ns
from tests.sim.world import SIM_FAST, SIM_TIMING

Result = TypeVar("Result")

HOUR_NS = 3_600_000_000_000
MS_NS = 1_000_000
TIMINGS: dict[str, Timing] = {"100/500": SIM_TIMING, "50/300": SIM_FAST}
HISTORIES: dict[str, Callable[[int], Outcome]] = {
    "storms": ride,
    "failing": failing.ride,
    "reforms": reform.ride,
    "heirs": successors.ride,
}
_AIMED_AT_REFORMS = {
    reform_mutants.Mutant.NO_DISK: forgotten_roll,
    reform_mutants.Mutant.ONE_LIST: parted_voters,
    reform_mutants.Mutant.OLD_LIST: forgotten_voters,
    reform_mutants.Mutant.NO_RESET: forgotten_clients,
}
"""Mutants with histories of their own, which by chance are rare."""
_COLLECT_EVERY = 50


def _tidily(history: Callable[[int], Result], seed: int) -> Result:
    if seed % _COLLECT_EVERY == 0:
        gc.collect()
    return history(seed)


def _rides(kind: str, first: int, count: int, jobs: int) -> Iterator[Outcome]:
    seeds = range(first, first + count)
    with multiprocessing.get_context("spawn").Pool(jobs, gc.disable) as pool:
        yield from pool.imap(partial(_tidily, HISTORIES[kind]), seeds, chunksize=10)


def storms(kind: str, first: int, count: int, jobs: int, seconds: float) -> dict[str, object]:
    """Ride `count` seeds of one kind of history, or as many as `seconds` allow, and sum them up."""
    outcomes: list[Outcome] = []
    began = time.monotonic()
    for outcome in _rides(kind, first, count, jobs):
        outcomes.append(outcome)
        took_s = time.monotonic() - began
        if outcome.violation or outcome.stuck:
            print(f"{kind}, seed {outcome.seed}: {outcome.violation or outcome.stuck}", file=sys.stderr, flush=True)
        if len(outcomes) % 1000 == 0:
            print(f"{kind}: {len(outcomes)} of {count} seeds, {took_s:.0f} s", file=sys.stderr, flush=True)
        if took_s > seconds:
            break
    healed = sorted(outcome.healed_ns / MS_NS for outcome in outcomes if not outcome.stuck)
    return {
        "first_seed": first,
        "seeds": len(outcomes),
        "seeds_over_the_real_wire": sum(outcome.farm.wire for outcome in outcomes),
        "simulated_hours": round(sum(outcome.simulated_ns for outcome in outcomes) / HOUR_NS, 2),
        "violations": sorted(outcome.seed for outcome in outcomes if outcome.violation),
        "not_healed": sorted(outcome.seed for outcome in outcomes if outcome.stuck),
        "availability_calm": round(statistics.fmean(outcome.calm for outcome in outcomes), 5),
        "availability_storm": round(statistics.fmean(outcome.storm for outcome in outcomes), 4),
        "healed_ms_p50": round(statistics.median(healed)),
        "healed_ms_max": round(healed[-1]),
        "views_per_seed": round(statistics.fmean(outcome.views for outcome in outcomes), 1),
        "wall_seconds": round(time.monotonic() - began),
    }


def takeovers(runs: int) -> dict[str, dict[str, float]]:
    """How long buckets stay dark when a node is lost, by timing and kind of loss, over `runs` seeds each."""
    figures: dict[str, dict[str, float]] = {}
    for label, timing in TIMINGS.items():
        for loss in Loss:
            times = [
                takeover_ns(seed, timing, loss, nodes := 3 + 2 * (seed % 2), seed // 2 % nodes) / MS_NS
                for seed in range(runs)
            ]
            figures[f"{label} {loss}"] = {"runs": runs, **spread(times)}
    return figures


def caught(seed: int, mutant: Mutant) -> str | None:
    """How `seed` exposes `mutant`, if it does. Some have histories of their own, which by chance are rare."""
    if mutant is Mutant.NO_TWO_WAY:
        try:
            takeover_ns(seed, SIM_TIMING, Loss.DEAF, 3, seed % 3)
        except AssertionError as problem:
            return str(problem)
        return None
    if mutant is Mutant.BALLOT_REUSE:
        return forgotten_view(seed)
    if mutant is Mutant.NO_RESTART_WAIT:
        return forgotten_promise(seed)
    if mutant is Mutant.EXTEND_BEFORE_START:
        return returned_share(seed)
    return ride(seed).violation


def caught_in_successors(seed: int, mutant: successors.Mutant) -> str | None:
    """As `caught`, for a safeguard of the hand-over."""
    return forgotten_by_successors(seed) if mutant is successors.Mutant.NO_PROMISES else successors.ride(seed).violation


def caught_in_reforms(seed: int, mutant: reform_mutants.Mutant) -> str | None:
    """As `caught`, for a safeguard of changing files and voters."""
    return _AIMED_AT_REFORMS[mutant](seed) if mutant in _AIMED_AT_REFORMS else reform.ride(seed).violation


HUNTS: dict[type[StrEnum], tuple[Callable[..., Any], Callable[..., str | None]]] = {
    Mutant: (mutated, caught),
    failing.Mutant: (failing.mutated, lambda seed, _: failing.ride(seed).violation),
    reform_mutants.Mutant: (reform_mutants.mutated, caught_in_reforms),
    successors.Mutant: (successors.mutated, caught_in_successors),
}
"""For each kind of mutant: what puts it in force, and what exposes it."""


def hunt(mutant: StrEnum, limit: int) -> Catch:
    """The first seed below `limit` that exposes a mutant."""
    in_force, exposes = HUNTS[type(mutant)]
    gc.disable()
    with in_force(mutant):
        return first_catch(limit, partial(_tidily, lambda seed: exposes(seed, mutant)))


def show(results: dict[str, Any]) -> None:
    """The tables for people."""
    for kind in HISTORIES:
        if kind in results:
            print(table((kind, ""), [(name, short(value)) for name, value in results[kind].items()]), end="\n\n")
    if "takeover" in results:
        rows = [(name, *row.values()) for name, row in results["takeover"].items()]
        print(table(("takeover, ms", "runs", "min", "p50", "p99", "max"), rows), end="\n\n")
    if "mutants" in results:
        print(catches(results["mutants"]))


def passed(results: dict[str, Any]) -> bool:
    """Nothing violated, everything healed, every mutant caught."""
    failed = any(results[kind]["violations"] or results[kind]["not_healed"] for kind in HISTORIES if kind in results)
    return not failed and all_caught(results.get("mutants", {}))


def main() -> int:
    """Run what was asked for; parts that were not asked for keep their figures in the JSON file."""
    parser = options_for(__doc__, seeds=20_000)
    parser.add_argument("--minutes", type=float, default=math.inf, help="ride each kind for no longer than this")
    parser.add_argument("--takeovers", type=int, default=200, help="runs for each kind of loss (0: none)")
    parser.add_argument("--limit", type=int, default=5_000, help="seeds to hunt a mutant with")
    parser.add_argument("--name", default="simulate", help="of the JSON file")
    options = parser.parse_args()
    known = RESULTS / f"{options.name}.json"
    results: dict[str, Any] = json.loads(known.read_text()) if known.exists() else {}
    if options.takeovers:
        results["takeover"] = takeovers(options.takeovers)
    if options.seeds:
        for kind in HISTORIES:
            results[kind] = storms(kind, options.first, options.seeds, options.jobs, options.minutes * 60)
    if options.mutants:
        results["mutants"] = hunt_all(chain(*HUNTS), hunt, options.limit, options.jobs)
    parts = (*HISTORIES, "takeover", "mutants")
    path = publish(options.name, {name: results[name] for name in parts if name in results})
    show(results)
    print(f"\nwritten to {path}")
    return 0 if passed(results) else 1


if __name__ == "__main__":
    sys.exit(main())
