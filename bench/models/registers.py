# SPDX-License-Identifier: Apache-2.0
"""Registers on the voters' disks in the simulator's long form, and how soon each missing rule is noticed.

    python -m bench.models.registers [--seeds 5000] [--jobs 2] [--mutants]

The exit code is 0 only if every history was linearizable and every mutant was caught.
"""

from __future__ import annotations

import multiprocessing
import sys
from collections import Counter

from bench.models.hunting import Catch, all_caught, catches, first_catch, hunt_all, options_for
from bench.report import table
from tests.sim.patching import patched
from tests.sim.register_mutants import PATCHES, RegisterMutant
from tests.sim.registers import NotLinearizable, ride


def play(seed: int) -> Counter[str]:
    """What came about in one history."""
    try:
        return ride(seed)
    except NotLinearizable as error:
        print(f"seed {seed}: {error}", file=sys.stderr, flush=True)
        return Counter(wrong=1)


def caught(seed: int) -> str | None:
    """How the seed exposes the mutant that is in force."""
    try:
        ride(seed)
    except NotLinearizable as error:
        return str(error)
    return None


def hunt(mutant: RegisterMutant, limit: int) -> Catch:
    """The first seed below `limit` that exposes a mutant."""
    with patched(PATCHES[mutant]):
        return first_catch(limit, caught)


def main() -> int:
    """Run what was asked for."""
    parser = options_for(__doc__, seeds=5000, jobs=2)
    arguments = parser.parse_args()
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    with multiprocessing.get_context("spawn").Pool(arguments.jobs) as pool:
        total = sum(pool.imap_unordered(play, seeds, chunksize=20), Counter(wrong=0))
    print(table((f"{arguments.seeds} histories", ""), sorted(total.items())))
    found = hunt_all(RegisterMutant, hunt, 1000, arguments.jobs) if arguments.mutants else {}
    print(catches(found) if found else "")
    return int(total["wrong"] > 0 or not all_caught(found))


if __name__ == "__main__":
    sys.exit(main())
