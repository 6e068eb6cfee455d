# SPDX-License-Identifier: Apache-2.0
"""How long a good release and its rollback take on the reference site, beside its ordinary visitors.

    sudo .venv/bin/python -m bench.files.deploy [--rounds 4]

It needs `make deb`. Exits 0 if a node takes at most five seconds beyond the start of the application.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time

from bench.report import publish, table
from tests.support.reference_site import failed, reference_site
from tests.support.website import CODE, START_S, ReferenceSite, release_files

GOAL_S = 5.0
_SETTLE_S = 10.0
"""For the tabs to open their streams, and for the visitors to spread over the nodes again."""


def _per_node_s(site: ReferenceSite, command: str) -> float:
    time.sleep(_SETTLE_S)
    began_s = time.monotonic()
    print(site.run("node1", f'{command} 2>&1 | while read -r line; do date +"%S.%2N $line"; done'), file=sys.stderr)
    return (time.monotonic() - began_s) / len(site.nodes) - START_S


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=4)
    rounds = parser.parse_args().rounds
    commands = {"deploy": f"farmctl deploy /srv/release --to {CODE}", "rollback": "farmctl rollback release --yes"}
    seconds: dict[str, list[float]] = {name: [] for name in commands}
    with reference_site() as site, site.crowd() as crowd:
        site.write("node1", {f"/srv/release/{path}": text for path, text in release_files("v2").items()})
        for _ in range(rounds):
            for name, release in (("deploy", "v2"), ("rollback", "v1")):
                seconds[name].append(_per_node_s(site, commands[name]))
                if {view.release for view in crowd.next_views(50) if view.release} != {release}:
                    sys.exit(f"after {commands[name]}, visitors do not get {release}")
        views = crowd.views()
    figures = {name: {"median_s": statistics.median(times), "most_s": max(times)} for name, times in seconds.items()}
    print(table(("OPERATION", "MEDIAN", "MOST"), [(name, *figures[name].values()) for name in figures]))
    publish("deploy", {**figures, "rounds": rounds, "requests": len(views), "failed": len(failed(views))})
    sys.exit(figures["deploy"]["most_s"] > GOAL_S)


if __name__ == "__main__":
    main()
