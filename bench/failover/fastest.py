# SPDX-License-Identifier: Apache-2.0
"""The timing `fastest` beside keepalived at short advert intervals: time to the first answer, and processor time.

    python -m bench.failover.fastest [--kills 9] [--adverts-ms 10 20 50]

Cables are pulled and answers are seen as in `takeover`; for keepalived it is the cable of the node with the VIP.
Processor time is that of all processes of the busiest of three nodes at rest, without nginx. `soak` says which
timings and intervals hold.
"""

from __future__ import annotations

import argparse
import os
import random
import statistics
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from bench.failover import takeover
from bench.failover.vrrp import KEEPALIVED, Vrrp
from bench.report import publish, spread, table
from farmd.lab import netns, probe
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.netns import ProcessRole
from farmd.lab.observer import Observer
from farmd.lab.plan import LabPlan
from farmd.lab.probe import Prober

TIMING = "fastest"
GOAL_MS, GOAL_PERCENT = 70, 5
_SETTLE_S = 20.0
"""A farmd that has just started still examines its host, and its engine is not at rest yet."""
_SAMPLE_S = 4.0
_SAMPLES = 5
_TRIES = 2
"""So many pulls are allowed for each that counts. One from a master without clients measures nothing."""


def main() -> int:
    """Run the bench; 0 if the goals were met and nothing was answered twice."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=9, help="for each system")
    parser.add_argument("--adverts-ms", type=int, nargs="*", default=[10, 20, 50])
    arguments = parser.parse_args()
    netns.require_tools(KEEPALIVED)
    lab = Lab(LabPlan(f"b{os.getpid() % 10**6}", timing=TIMING))
    try:
        lab.up()
        Farm(lab).wait_serving([host.name for host in lab.plan.serving], seconds=60)
        time.sleep(_SETTLE_S)
        percent = cpu_percent(lab.plan)
        peers = {f"{ms}": _keepalived(lab, ms, arguments.kills) for ms in arguments.adverts_ms}
    finally:
        lab.down()
    pulls = takeover.campaign(TIMING, arguments.kills, load=False)
    farmd: dict[str, Any] = {"first_ms": spread([one.first_ms for one in pulls.kills]), "cpu_percent": percent}
    farmd |= {"doubles": pulls.doubles, "syns": pulls.syns}
    systems = {f"farmd, {TIMING}": farmd} | {f"keepalived, {ms} ms": one for ms, one in peers.items()}
    rows = [(name, one["first_ms"]["p50"], one["first_ms"]["max"], one["cpu_percent"]) for name, one in systems.items()]
    print(table(("system", "median ms", "max ms", "% of a core"), rows))
    print(f"goal: {GOAL_MS} ms at {GOAL_PERCENT} %")
    print(f"written to {publish('fastest', {'kills': arguments.kills, 'farmd': farmd, 'keepalived': peers})}")
    return 0 if farmd["first_ms"]["p50"] <= GOAL_MS and percent <= GOAL_PERCENT and not pulls.doubles else 1


def cpu_percent(plan: LabPlan) -> float:
    """Of one core, on the busiest node: the median of several samples."""
    return statistics.median(_sample_percent(plan) for _ in range(_SAMPLES))


def _sample_percent(plan: LabPlan) -> float:
    began_ns, before = time.monotonic_ns(), [_ran_ns(host.namespace) for host in plan.serving]
    time.sleep(_SAMPLE_S)
    after = [_ran_ns(host.namespace) for host in plan.serving]
    ran_ns = max(sum(ns - old.get(task, 0) for task, ns in new.items()) for old, new in zip(before, after, strict=True))
    return round(100 * ran_ns / (time.monotonic_ns() - began_ns), 1)


def _ran_ns(namespace: str) -> dict[Path, int]:
    found = {}
    for process in netns.processes(namespace):
        with suppress(OSError):  # It has ended.
            for task in () if process.part is ProcessRole.NGINX else Path(f"/proc/{process.pid}/task").iterdir():
                found[task] = int((task / "schedstat").read_text().split()[0])
    return found


def _keepalived(lab: Lab, advert_ms: int, kills: int) -> dict[str, Any]:
    vrrp, master = Vrrp(lab, advert_ms / 1000), lab.plan.serving[-1].name
    vrrp.start()
    vrrp.wait_settled(master)
    percent, times = cpu_percent(lab.plan), []
    flows = probe.flows_of(lab.plan, 1)[: takeover.SAMPLED]
    for _ in range(_TRIES * kills):
        with Observer(lab.plan) as observer, Prober(lab.plan, flows, takeover.RATE, moves=True):
            time.sleep(0.5 + random.random() * 0.2)  # The fault must not be in step with adverts.
            fault_ns = takeover.pull_cable(lab.plan, master)
            taken = takeover.wait_taken(observer, master, fault_ns)
        if taken.first_ms is not None:
            times.append(taken.first_ms)
        elif taken.sampled:
            raise SystemExit(f"keepalived with adverts every {advert_ms} ms has not taken over")
        else:
            print(f"keepalived, {advert_ms} ms: a false failover had taken the master's clients", file=sys.stderr)
        lab.link_up(master)
        vrrp.wait_settled(master)
        if len(times) == kills:
            break
    else:
        raise SystemExit(f"keepalived with adverts every {advert_ms} ms keeps no master on this machine")
    vrrp.stop()
    print(f"keepalived, {advert_ms} ms: {times}", file=sys.stderr)
    return {"first_ms": spread(times), "cpu_percent": percent}


if __name__ == "__main__":
    sys.exit(main())
