# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL's time without a commit when its primary loses power: by timing, and beside the previous release.

    python -m bench.failover.database [--cuts 5] [--timing default fastest] [--previous] [--steps]

Needs the package of `make deb`; `--previous` also that of `packaging/previous`. It is the same three whole servers
throughout: they begin with the previous release, are upgraded, and get each timing by `apply`. The clients and the
check that no commit is lost are those of `tests.servers.campaign`.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path
from typing import Any

from bench.report import publish, spread, table
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import LabPlan
from tests.lab.conftest import lab_name
from tests.released import recordings
from tests.servers import database
from tests.servers.campaign import Campaign
from tests.servers.conftest import newest_package
from tests.servers.database import NODES, must

GOAL_MS = 550
"""With the timing `fastest`, on an idle machine."""


def main() -> None:
    """Measure, print a table, keep JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cuts", type=int, default=5, help="for each release and timing")
    parser.add_argument("--timing", nargs="+", default=["default", "fastest"])
    parser.add_argument("--previous", action="store_true", help="begin with the previous release")
    parser.add_argument("--steps", action="store_true", help="show what happened when")
    arguments = parser.parse_args()
    lab = Lab(LabPlan(lab_name(), len(NODES), servers=True, clients=1, packages=database.PACKAGES))
    found = {}
    try:
        lab.up()
        database.protect(lab, recordings.package() if arguments.previous else newest_package())
        if arguments.previous:
            found["previous"] = _cuts(lab, arguments.cuts, shows_steps=arguments.steps)
            _upgrade(lab)
        for timing in arguments.timing:
            _apply(lab, timing)
            found[timing] = _cuts(lab, arguments.cuts, shows_steps=arguments.steps)
    finally:
        lab.down()
    rows = [(name, *(one["pause_ms"][key] for key in ("min", "p50", "max"))) for name, one in found.items()]
    print(table(("", "min ms", "median ms", "max ms"), rows))
    print(f"goal: {GOAL_MS} ms with `fastest`")
    print(f"written to {publish('database-failover', {'cuts': arguments.cuts, 'cases': found})}")


def _cuts(lab: Lab, count: int, *, shows_steps: bool) -> dict[str, Any]:
    Farm(lab).wait_serving(NODES, seconds=120)
    database.in_order(lab, database.primary(lab))
    with tempfile.TemporaryDirectory() as folder:
        turns = Campaign(lab, Path(folder), hurries=True).turns(["power"] * count)
    for at_ms, kind, text in [step for turn in turns for step in turn.steps] if shows_steps else ():
        print(f"{at_ms:7} ms  {kind:24} {text}", file=sys.stderr)
    return {"pause_ms": spread([1000 * turn.pause_s for turn in turns], 0)}


def _upgrade(lab: Lab) -> None:
    """Agents outlive the package's installation, so both of the database's servers boot again."""
    for node in NODES:
        lab.server(node).install(newest_package())
    _cuts(lab, 2, shows_steps=False)


def _apply(lab: Lab, timing: str) -> None:
    Farm(lab).wait_serving(NODES, seconds=120)
    must(lab, "node3", "sed", "-i", rf'/^timing/d; s/^\[farm\]$/&\ntiming = "{timing}"/', "/etc/farmd/farm.toml")
    must(lab, "node3", "farmctl", "apply")


if __name__ == "__main__":
    main()
