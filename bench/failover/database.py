# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL's time without a commit in a switchover, and when its primary loses power.

    python -m bench.failover.database [--cuts 5] [--steps]

Needs the package of `make deb`. All cases run on the same three whole servers. The clients and the check that no commit
is lost are those of `tests.servers.campaign`.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

from bench.report import publish, spread, table
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import LabPlan
from tests.lab.conftest import lab_name
from tests.servers import database
from tests.servers.campaign import Campaign
from tests.servers.conftest import newest_package
from tests.servers.database import NODES


def main() -> None:
    """Measure, print a table, keep JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cuts", type=int, default=5, help="for each case")
    parser.add_argument("--steps", action="store_true", help="show what happened when")
    arguments = parser.parse_args()
    lab = Lab(LabPlan(lab_name(), len(NODES), servers=True, clients=1, packages=database.PACKAGES))
    found = {}
    try:
        lab.up()
        database.protect(lab, newest_package())
        measure = partial(_pauses, lab, arguments.cuts, shows_steps=arguments.steps)
        found["switchover"] = measure("swap")
        found["power"] = measure("power")
        with database.under_pgbench(lab):
            found["power under pgbench"] = measure("power")
    finally:
        lab.down()
    rows = [(name, *(one["pause_ms"][key] for key in ("min", "p50", "max"))) for name, one in found.items()]
    print(table(("", "min ms", "median ms", "max ms"), rows))
    print(f"written to {publish('database-failover', {'cuts': arguments.cuts, 'cases': found})}")


def _pauses(lab: Lab, count: int, harm: str, *, shows_steps: bool) -> dict[str, Any]:
    Farm(lab).wait_serving(NODES, seconds=120)
    database.in_order(lab, database.primary(lab))
    with tempfile.TemporaryDirectory() as folder:
        turns = Campaign(lab, Path(folder), hurries=harm == "power").turns([harm] * count)
    for at_ms, kind, text in [step for turn in turns for step in turn.steps] if shows_steps else ():
        print(f"{at_ms:7} ms  {kind:24} {text}", file=sys.stderr)
    return {"pause_ms": spread([1000 * turn.pause_s for turn in turns], 0)}


if __name__ == "__main__":
    main()
