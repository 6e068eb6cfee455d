# SPDX-License-Identifier: Apache-2.0
"""The mirror's model in its long form: random histories by the thousand, and every mutant; a table and a JSON file.

    python -m bench.models.mirror --seeds 40000 --jobs 2 --mutants

Every seed is a pair of real mirror nodes that forms, suffers three storms of crashes, power losses, cuts, false
suspicions and orders, and must serve in sync again after each. A safety figure means nothing without the availability
beside it, nor without mutants that are caught: both are printed. The exit code is 0 only if nothing was violated, every
pair recovered and every mutant was caught.
"""

from __future__ import annotations

import json
import multiprocessing
import statistics
import sys
import time
from collections import Counter
from functools import partial
from typing import Any

from bench.models.hunting import Catch, all_caught, catches, first_catch, hunt_all, options_for, short
from bench.report import RESULTS, publish, table
from tests.sim.mirror.mutants import ModelFault, Mutant, mutated
from tests.sim.mirror.storm import Outcome, play

HOUR_NS = 3_600_000_000_000
HUNTED = {"mutants": Mutant, "model_faults": ModelFault}


def histories(first: int, count: int, jobs: int, *, aimed: bool = False) -> dict[str, object]:
    """Ride `count` seeds and sum them up; `aimed`: with faults that aim at one safeguard each."""
    outcomes: list[Outcome] = []
    totals: Counter[str] = Counter()
    began = time.monotonic()
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        for outcome in pool.imap_unordered(partial(play, aimed=aimed), range(first, first + count), chunksize=20):
            outcomes.append(outcome)
            totals.update(outcome.counts)
            if outcome.violation or outcome.stuck:
                print(f"seed {outcome.seed}: {outcome.violation or outcome.stuck}", file=sys.stderr, flush=True)
            if len(outcomes) % 2000 == 0:
                print(f"{len(outcomes)} of {count}, {time.monotonic() - began:.0f} s", file=sys.stderr, flush=True)
    return {
        "first_seed": first,
        "seeds": len(outcomes),
        "simulated_hours": round(sum(outcome.simulated_ns for outcome in outcomes) / HOUR_NS, 2),
        "violations": sorted(outcome.seed for outcome in outcomes if outcome.violation),
        "not_recovered": sorted(outcome.seed for outcome in outcomes if outcome.stuck),
        "served_in_storm": round(statistics.fmean(outcome.served for outcome in outcomes), 4),
        **dict(totals),
        "wall_seconds": round(time.monotonic() - began),
    }


def caught(seed: int) -> str | None:
    """How `seed` exposes the mutant that is in force, if it does; every other history is an aimed one."""
    outcome = play(seed, aimed=seed % 2 == 1)
    return outcome.violation or outcome.stuck


def hunt(mutant: Mutant | ModelFault, limit: int) -> Catch:
    """The first seed below `limit` that exposes a mutant, or a fault of the model."""
    with mutated(mutant):
        return first_catch(limit, caught)


def show(results: dict[str, Any]) -> None:
    """The tables for people."""
    for part in ("histories", "aimed"):
        if part in results:
            rows = [(name, short(value)) for name, value in results[part].items()]
            print(table((part, ""), rows), end="\n\n")
    for part in HUNTED:
        if part in results:
            print(f"{part}:\n{catches(results[part])}", end="\n\n")


def passed(results: dict[str, Any]) -> bool:
    """Nothing violated, every pair recovered, every mutant caught."""
    parts = [results.get(name, {}) for name in ("histories", "aimed")]
    caught_all = all(all_caught(results.get(part, {})) for part in HUNTED)
    return caught_all and not any(part.get("violations") or part.get("not_recovered") for part in parts)


def main() -> int:
    """Run what was asked for; parts that were not asked for keep their figures in the JSON file."""
    parser = options_for(__doc__, seeds=40_000)
    parser.add_argument("--aimed", type=int, default=2_000, help="histories with aimed faults (0: none)")
    parser.add_argument("--limit", type=int, default=5_000, help="seeds to hunt a mutant with")
    options = parser.parse_args()
    known = RESULTS / "mirror_model.json"
    results: dict[str, Any] = json.loads(known.read_text()) if known.exists() else {}
    if options.seeds:
        results["histories"] = histories(options.first, options.seeds, options.jobs)
    if options.aimed:
        results["aimed"] = histories(options.first, options.aimed, options.jobs, aimed=True)
    if options.mutants:
        results |= {part: hunt_all(each, hunt, options.limit, options.jobs) for part, each in HUNTED.items()}
    path = publish("mirror_model", {name: results[name] for name in ("histories", "aimed", *HUNTED) if name in results})
    show(results)
    print(f"written to {path}")
    return 0 if passed(results) else 1


if __name__ == "__main__":
    sys.exit(main())
