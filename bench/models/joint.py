# SPDX-License-Identifier: Apache-2.0
"""The joint simulator's long form: a database on two servers in fault storms, and the mutants; a table and a JSON file.

    python -m bench.models.joint --seeds 5000 --jobs 2 --mutants
    python -m bench.models.joint --show 17

The tiebreaker is a node, a witness or a store, by turns. `--show` prints the faults and events of one seed. The exit
code is 0 only if no promise was broken, the database always came back by itself, and every mutant was caught.
"""

from __future__ import annotations

import math
import multiprocessing
import sys
import time
from functools import partial
from typing import Any

from bench.models.hunting import Catch, all_caught, catches, first_catch, hunt_all, options_for, short
from bench.report import publish, spread, table
from tests.sim.joint.history import JointOutcome, formed, play, storms
from tests.sim.joint.mutants import JointMutant, exposed


def campaign(seeds: range, jobs: int, seconds: float) -> dict[str, object]:
    """Play these seeds, or as many as `seconds` allow, and sum them up."""
    outcomes: list[JointOutcome] = []
    began = time.monotonic()
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        for outcome in pool.imap(play, seeds):
            outcomes.append(outcome)
            if outcome.problem:
                print(f"seed {outcome.seed}: {outcome.problem}", file=sys.stderr, flush=True)
            if time.monotonic() - began > seconds:
                break
    return {
        "first_seed": seeds.start,
        "seeds": len(outcomes),
        "failed": [outcome.seed for outcome in outcomes if outcome.problem],
        "simulated_hours": round(sum(outcome.simulated_s for outcome in outcomes) / 3600, 2),
        "commits": sum(outcome.commits for outcome in outcomes),
        "promotions": sum(outcome.promotions for outcome in outcomes),
        "storm_end_to_commit_s": spread([each for outcome in outcomes for each in outcome.healed_s] or [0.0]),
    }


def hunt(mutant: JointMutant, limit: int) -> Catch:
    """The first seed below `limit` that exposes a mutant."""
    return first_catch(limit, partial(exposed, mutant))


def main() -> int:
    """Run what was asked for."""
    parser = options_for(__doc__, seeds=5000)
    parser.add_argument("--minutes", type=float, default=math.inf, help="play for no longer than this")
    parser.add_argument("--show", type=int, metavar="SEED", help="play only this one, and print what happens")
    options = parser.parse_args()
    if options.show is not None:
        with formed(options.show) as history:
            storms(history)
            print("\n".join(history.world.log))
        return 0
    seeds = range(options.first, options.first + options.seeds)
    results: dict[str, Any] = {"storms": campaign(seeds, options.jobs, options.minutes * 60)}
    print(table(("storms", ""), [(name, short(value)) for name, value in results["storms"].items()]))
    if options.mutants:
        results["mutants"] = hunt_all(JointMutant, hunt, 100, options.jobs)
        print(catches(results["mutants"]))
    publish("simulate_joint", results)
    return int(bool(results["storms"]["failed"]) or not all_caught(results.get("mutants", {})))


if __name__ == "__main__":
    sys.exit(main())
