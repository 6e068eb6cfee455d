# SPDX-License-Identifier: Apache-2.0
"""What farmd's own processes cost with 20 idle applications, beside their cost with one.

    python -m bench.cost.applications [--applications 20] [--seconds 30]

Needs the package of `make deb`. Three whole servers get one application by `farmctl deploy`, and then the others. Each
has a web process, a host name and a health page, and no clients. Processor time is that of farmd's units, with the
programs that they start; memory is the PSS of their processes. Both are the mean of the nodes. HAProxy is shown, but
counts no more than the applications do. Exits 1 if a ratio is above 1.5.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from statistics import fmean

from bench.cost.whole_node import NodeMeter
from bench.report import publish, table
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP, LabPlan
from tests.lab.conftest import lab_name
from tests.servers.applications import sh
from tests.servers.bytecode import install_on_all
from tests.servers.cloning import Servers
from tests.servers.conftest import newest_package

_NODES = ("node1", "node2", "node3")
_PROXY = "farm-proxy@*"
_GOAL = 1.5
_SETTLE_S = 20
"""After a change, farmd examines its host, and counts its connections more often."""
_MAKE_APPLICATION = """
mkdir /opt/{name}; cd /opt/{name}; echo {name} >up
cat >farm-app.toml <<'END'
name = "{name}"
hosts = ["{name}.example.test"]
health = "/up"

[web]
command = "python3 -m http.server $PORT"
END
"""


def form_cluster(lab: Lab) -> None:
    """Make the servers a cluster without modules."""
    install_on_all(lab, newest_package())
    for node in _NODES:
        sh(lab, node, "systemctl disable --now nginx haproxy")
    sh(lab, "node1", f"farmctl init --vip {VIP}")
    for node in _NODES[1:]:
        sh(lab, node, re.findall(r"farmctl join [\w.:-]+ [\w.:=+/-]+", sh(lab, "node1", "farmctl invite"))[-1])


def deploy(lab: Lab, numbers: range) -> None:
    """Deploy an application for each of `numbers`, and wait until every node serves all that there are."""
    for number in numbers:
        began_s, name = time.monotonic(), f"app{number}"
        sh(lab, "node1", _MAKE_APPLICATION.format(name=name) + "farmctl deploy .")
        print(f"{name} is deployed after {time.monotonic() - began_s:.0f} s", file=sys.stderr)
    Farm(lab).wait("all applications are served", lambda: are_served(lab, numbers[-1]), seconds=180)


def are_served(lab: Lab, count: int) -> bool:
    """Return whether each node serves `count` applications, and their proxy."""
    statuses = [Farm(lab).status(node) for node in _NODES]
    return all(sum(module["serving"] for module in status["modules"]) == count + 1 for status in statuses)


def own_units(lab: Lab) -> list[str]:
    """Return the services of farmd itself that run on the first node."""
    listing = sh(lab, "node1", "systemctl list-units --state=running --plain --no-legend 'farm*.service'")
    units = [line.split()[0].removesuffix(".service") for line in listing.splitlines()]
    return [unit for unit in units if not unit.startswith(("farm-app-", "farm-proxy@"))]


def cost_at_rest(lab: Lab, count: int, seconds: float) -> dict[str, dict[str, float]]:
    """Return the mean processor time and memory of the nodes by unit, and as `all` the sum of farmd's own."""
    time.sleep(_SETTLE_S)
    units = own_units(lab)
    meters = {unit: [NodeMeter(lab.server(node), f"{unit}.service") for node in _NODES] for unit in (*units, _PROXY)}
    time.sleep(seconds)
    costs = {}
    for unit, node_meters in meters.items():
        by_node = [meter.cost() for meter in node_meters]
        costs[unit] = {
            "cpu_percent": round(fmean(cost.cpu_percent for cost in by_node), 2),
            "memory_mb": round(fmean(cost.memory_mb for cost in by_node), 1),
        }
    assert are_served(lab, count), "an application has failed meanwhile"
    costs["all"] = {name: round(sum(costs[unit][name] for unit in units), 2) for name in costs[_PROXY]}
    return costs


def main() -> int:
    """Measure, print a table, keep JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--applications", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=30.0)
    given = parser.parse_args()
    lab = Servers(LabPlan(name=lab_name(), servers=True, packages=("haproxy",)))
    try:
        lab.up()
        form_cluster(lab)
        deploy(lab, range(1, 2))
        one = cost_at_rest(lab, 1, given.seconds)
        deploy(lab, range(2, given.applications + 1))
        many = cost_at_rest(lab, given.applications, given.seconds)
    finally:
        lab.down()
    columns = ("unit", "CPU %, one", "MiB, one", f"CPU %, {given.applications}", f"MiB, {given.applications}")
    print(table(columns, [(unit, *one[unit].values(), *many[unit].values()) for unit in one]))
    ratios = {name: round(many["all"][name] / one["all"][name], 2) for name in one["all"]}
    data = {"applications": given.applications, "seconds": given.seconds, "one": one, "many": many, "ratios": ratios}
    print(f"ratios: {ratios}, written to {publish('applications', data)}")
    return 1 if max(ratios.values()) > _GOAL else 0


if __name__ == "__main__":
    sys.exit(main())
