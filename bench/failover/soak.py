# SPDX-License-Identifier: Apache-2.0
"""Whether a timing holds under load, and which one would have; and the same for keepalived's advert intervals.

    python -m bench.failover.soak [--minutes 30] [--timing fastest] [--other-load TEXT]

One thread of wrk asks three nodes as fast as they answer, and nothing is broken, so every failover is a false one.
keepalived runs on the same nodes meanwhile, with one instance for each advert interval and addresses that nobody uses.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from bench.failover.vrrp import KEEPALIVED, Bystanders
from bench.report import publish, table
from farmd.config.farm.values import Timing
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.load import WRK, Load
from farmd.lab.plan import LabPlan

ADVERTS_MS = (10, 20, 50, 100)
"""10 ms is the shortest that VRRP 3 can say."""
_CONNECTIONS = 4
_ROUND_S = 60.0
_RECORDED_S = 11.0
"""farmd asks its engine for pauses every ten seconds."""
_T = TypeVar("_T")


def main() -> int:
    """Run the bench; 0 if no node has lost its lease."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=int, default=30)
    parser.add_argument("--timing", default="fastest")
    parser.add_argument("--other-load", default="", help="what else the machine does meanwhile, for the record")
    arguments = parser.parse_args()
    netns.require_tools(KEEPALIVED | WRK)
    lab = Lab(LabPlan(f"b{os.getpid() % 10**6}", clients=1, timing=arguments.timing))
    try:
        lab.up()
        found = soak(Farm(lab), arguments.minutes)
    finally:
        lab.down()
    print(table(("what", "measured"), [(what, str(one)) for what, one in found.items()]))
    print(f"written to {publish('soak', vars(arguments) | found)}")
    return 1 if found["leases_lost"] or found["false_failovers"] else 0


def soak(farm: Farm, minutes: int) -> dict[str, Any]:
    """Load the farm for so long, and say what happened."""
    nodes = [host.name for host in farm.lab.plan.serving]
    farm.wait_serving(nodes, seconds=60)
    vrrp = Bystanders(farm.lab, ADVERTS_MS)
    vrrp.start()
    last = {node: farm.last_event(node) for node in nodes}
    events: Counter[str] = Counter()
    failovers: set[int] = set()
    succeeded = failed = 0
    loads = []
    for minute in range(1, minutes + 1):
        with Load(farm.lab.plan, _CONNECTIONS) as load:
            time.sleep(_ROUND_S)
            asked = load.stop()
        succeeded, failed = succeeded + asked.succeeded, failed + asked.failed
        loads.append(os.getloadavg()[0])
        for node in nodes:
            for event in _patiently(farm, partial(farm.events, node, after=last[node])):
                last[node] = event["id"]
                events[event["type"]] += 1
                if event["type"] == "member.failed":  # Each survivor tells of it.
                    failovers.add(event["data"]["epoch"])
                print(f"{event['at']} {node}: {event['text']}", file=sys.stderr)
        print(f"minute {minute}: {asked.text}; {_pauses(farm)}; keepalived {vrrp.failovers()}", file=sys.stderr)
    vrrp_failovers = vrrp.failovers()
    time.sleep(_RECORDED_S)
    pauses = _pauses(farm)
    holds = Timing.fastest_for(max(pauses.values()) * 1_000_000)
    return {
        "false_failovers": len(failovers),
        "leases_lost": events["lease.lost"],
        "requests": succeeded,
        "failed_requests": failed,
        "mean_load": round(statistics.mean(loads), 1),
        **pauses,
        "would_hold": holds and {"heartbeat_ms": holds.heartbeat_ms, "lease_ms": holds.lease_ms},
        "keepalived_false_failovers": vrrp_failovers,
    }


def _patiently(farm: Farm, ask: Callable[[], _T]) -> _T:
    """Under load a farmd may not answer for a while, which must not end the run."""
    answers: list[_T] = []

    def has_answered() -> bool:
        answers.append(ask())
        return True

    farm.wait("farmd answers", has_answered, seconds=120)
    return answers[0]


def _pauses(farm: Farm) -> dict[str, int]:
    said = [_patiently(farm, partial(farm.status, host.name)) for host in farm.lab.plan.serving]
    records = [one for status in said for one in status["timing"]]
    return {
        "engine_pause_ms": max(one["engine_pause"]["milliseconds"] for one in records),
        "heartbeat_delay_ms": max(one["heartbeat_delay"]["milliseconds"] for one in records),
    }


if __name__ == "__main__":
    sys.exit(main())
