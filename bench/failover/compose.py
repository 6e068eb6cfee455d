# SPDX-License-Identifier: Apache-2.0
"""How long a Compose stack on a mirror is down after a power cut, beside the time that it needs to start by itself.

    python -m bench.failover.compose [--turns 5]

Needs the package of `make deb`. The stack has a web server, a worker and PostgreSQL, with health checks, on three whole
servers with Docker. Its own start is that of a plain `docker compose up` after its containers were killed. Each time
ends when a client's order is committed. Exits 1 if the median failover takes over 3 s longer than the median start.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from typing import Any

from bench.report import publish, spread, table
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP, LabPlan
from tests.lab.conftest import lab_name
from tests.servers import stacks
from tests.servers.cloning import Servers
from tests.servers.conftest import newest_package
from tests.servers.database import get_power, lose_power, other

_GOAL_S = 3.0
_PATIENCE_S = 120.0
_REQUEST_S, _AGAIN_S = 0.5, 0.03
_SETTLE_S = 5.0


def seconds_until_order(lab: Lab, began_s: float, address: object = VIP) -> float:
    """Order at `address` until that succeeds, and return the seconds since `began_s`. Raises TimeoutError."""
    while stacks.page(lab, "/cgi-bin/order?1", address=address, timeout_s=_REQUEST_S) != "ordered\n":
        if time.monotonic() - began_s > _PATIENCE_S:
            raise TimeoutError("the stack takes no order")
        time.sleep(_AGAIN_S)
    return time.monotonic() - began_s


def own_start_s(lab: Lab) -> float:
    """Kill and remove the plain stack on node1, and return how long it then needs from `up` to an order."""
    stacks.compose(lab, "node1", "kill && docker compose down")
    time.sleep(_SETTLE_S)
    start = lab.server("node1").command(["docker", "compose", "--project-directory", stacks.FOLDER, "up", "--detach"])
    began_s = time.monotonic()
    with subprocess.Popen(start, stderr=subprocess.DEVNULL):
        return seconds_until_order(lab, began_s, lab.plan.host("node1").addresses[0].ip)


def failover_s(lab: Lab, primary: str) -> float:
    """Cut the power of `primary`, and return how long orders fail. The node is a standby again afterwards."""
    stacks.healthy(lab, primary)
    time.sleep(_SETTLE_S)
    began_s = time.monotonic()
    lose_power(lab, primary)
    down_s = seconds_until_order(lab, began_s)
    get_power(lab, primary)
    lab.server(primary).wait_up()
    return down_s


def main() -> int:
    """Measure, print a table, keep JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=5)
    turns = parser.parse_args().turns
    labs: list[Lab] = []

    def make_servers(count: int, **shape: Any) -> Lab:
        """Build a lab that is removed at the end."""
        labs.append(Servers(LabPlan(name=lab_name(), nodes=count, servers=True, **shape)))
        labs[-1].up()
        return labs[-1]

    try:
        lab = stacks.cluster(make_servers, newest_package(), "docker")
        stacks.compose(lab, "node1", "up --detach --wait")
        starts = [own_start_s(lab) for _ in range(turns)]
        stacks.ctl(lab, "node1", f"module add compose {stacks.FOLDER} --vip {VIP} --with node2 --yes")
        failovers, primary = [], "node1"
        for _ in range(turns):
            failovers.append(failover_s(lab, primary))
            primary = other(primary)
    finally:
        for lab in labs:
            lab.down()
    seconds = {"start": spread(starts, 2), "failover": spread(failovers, 2)}
    beyond_s = round(seconds["failover"]["p50"] - seconds["start"]["p50"], 2)
    rows = [(name, times["min"], times["p50"], times["max"]) for name, times in seconds.items()]
    print(table(("seconds", "least", "median", "most"), rows))
    print(f"beyond its start: {beyond_s} s, in {publish('compose', {'turns': turns, 'beyond_s': beyond_s, **seconds})}")
    return 1 if beyond_s > _GOAL_S else 0


if __name__ == "__main__":
    sys.exit(main())
