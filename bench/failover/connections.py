# SPDX-License-Identifier: Apache-2.0
"""How many established connections planned changes reset.

    python -m bench.failover.connections [--connections 200] [--rounds 3]

A farm of three is drained, rejoined, re-weighted, left and joined, under long-lived connections that ask once a second.
"""

from __future__ import annotations

import argparse
import os
import resource
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from bench.report import publish, table
from farmd.lab.connections import Connections
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.observer import Observer
from farmd.lab.plan import LabPlan
from farmd.model.cluster.buckets import BUCKETS

_PERIOD_S = 1.0
_WATCH_S = 3.0
NODES = ("node1", "node2", "node3")


@dataclass(frozen=True, slots=True)
class Change:
    """A planned change: `make` returns when it is made. `leaver`: the node that stops with it, if one does."""

    make: Callable[[], None]
    leaver: str = ""


def main() -> int:
    """Run the bench; 0 if nothing was reset where nothing may be."""
    parser = argparse.ArgumentParser(description="Established connections reset by planned changes")
    parser.add_argument("--connections", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    found = campaign(arguments.connections, arguments.rounds)
    headers = ("change", "connections", "lost (median)", "lost (worst)", "astray", "buckets moved")
    print(table(headers, [(change, arguments.connections, *_figures(one)) for change, one in found.items()]))
    print(f"written to {publish('connections', {'connections': arguments.connections, 'changes': found})}")
    return 1 if any(one["lost"] or one["astray"] for change in found.values() for one in change) else 0


def campaign(connections: int, rounds: int) -> dict[str, list[dict[str, Any]]]:
    """Every change `rounds` times; the losses of each."""
    lab = Lab(LabPlan(f"b{os.getpid() % 10**6}", balance=False))  # Each change waits for an exact share.
    results: dict[str, list[dict[str, Any]]] = {}
    try:
        lab.up()
        farm = Farm(lab)
        farm.wait_serving(NODES, seconds=60)
        with Observer(lab.plan) as observer:
            for _ in range(rounds):
                for name, change in changes(farm).items():
                    with closing(Connections(lab.plan, connections, period_s=_PERIOD_S)) as opened:
                        opened.open(seconds=60)
                        results.setdefault(name, []).append(measure(farm, opened, change))
                    print(f"{name}: {results[name][-1]}", file=sys.stderr)
            doubles = observer.observation().doubles
            if doubles:
                print(f"{doubles} SYNs were answered twice", file=sys.stderr)
    finally:
        lab.down()
    return results


def measure(farm: Farm, opened: Connections, change: Change) -> dict[str, Any]:
    """Make one change under `opened` and say what it cost."""
    owners = farm.buckets("node1")
    cost = watch(opened, change, _WATCH_S)
    after = farm.buckets("node1")
    moved = sum(max(0, after.get(node, 0) - owners.get(node, 0)) for node in NODES)
    return cost | {"buckets_moved": moved}


def watch(opened: Connections, change: Change, seconds: float) -> dict[str, Any]:
    """Make one change under `opened`, go on for some seconds, and say what became of the connections.

    `lost` and `resets` leave out those of a node that left: it stops, and they end with it. `stalls` are requests that
    were not answered within a second.
    """
    before = opened.tally()
    change.make()
    time.sleep(seconds)
    tally = opened.tally().since(before)
    return {
        "lost": tally.lost_except(change.leaver),
        "resets": sum(count for node, count in tally.resets.items() if node != change.leaver),
        "of_the_leaver": tally.lost - tally.lost_except(change.leaver),
        "astray": tally.strays,
        "stalls": tally.stalls,
        "requests": tally.requests,
    }


def changes(farm: Farm) -> dict[str, Change]:
    """Every planned change of a farm of three, in an order that ends where it began."""
    api = farm.lab.api("node1")

    def until(node: str, buckets: int, act: Callable[[], object], leaver: str = "") -> Change:
        def make() -> None:
            act()
            farm.wait(f"{node} has {buckets} buckets", lambda: abs(farm.buckets("node1").get(node, 0) - buckets) <= 1)

        return Change(make, leaver)

    third, fifth = BUCKETS // 3, BUCKETS // 5
    return {
        "drain": until("node2", 0, lambda: api.drain("node2")),
        "rejoin": until("node2", third, lambda: api.ready("node2")),
        "re-weight 100 to 50": until("node1", fifth, lambda: api.set_weight("node1", 50)),
        "re-weight 50 to 100": until("node1", third, lambda: api.set_weight("node1", 100)),
        "leave": until("node3", 0, lambda: farm.lab.api("node3").leave(within_s=0), leaver="node3"),
        "join": until("node3", third, lambda: farm.lab.start("node3")),
    }


def _figures(results: list[dict[str, Any]]) -> tuple[float, int, int, int]:
    lost = [one["lost"] for one in results]
    astray = sum(one["astray"] for one in results)
    return statistics.median(lost), max(lost), astray, max(one["buckets_moved"] for one in results)


if __name__ == "__main__":
    sys.exit(main())
