# SPDX-License-Identifier: Apache-2.0
"""What farmd costs on a node with many idle connections, as a WebSocket or MQTT server has them.

    sudo .venv/bin/python -m bench.cost.idle_connections [--connections 50000] [--seconds 12]

Exits 0 if they cost at most three times as much as none, also right after a change of weight.
"""

from __future__ import annotations

import argparse
import multiprocessing
import resource
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from bench.cost.processor import cpu_percent
from bench.report import publish, table
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import PORT_BY_ADDRESS, PORT_BY_CONNECTION, VIP, LabPlan

GOAL_RATIO = 3.0
NODES = ("node1", "node2")
_EACH = 10_000
"""Connections of one process, which has only so many descriptors."""


def _serve() -> None:
    listen = partial(socket.create_server, family=socket.AF_INET6, dualstack_ipv6=True, reuse_port=True, backlog=4096)
    held = [listen(("::", PORT_BY_CONNECTION)), listen(("::", PORT_BY_ADDRESS))]
    while True:
        held.append(held[0].accept()[0])


def _hold(source: str, count: int, done: Callable[[], None]) -> None:
    with ExitStack() as held:
        for port in range(10_000, 10_000 + count):
            held.enter_context(socket.create_connection((str(VIP), PORT_BY_CONNECTION), 20, (source, port)))
        done()
        signal.pause()


def _measure(lab: Lab, stack: ExitStack, connections: int, seconds: float) -> dict[str, float]:
    forking = multiprocessing.get_context("fork")

    def start(host: str, work: Callable[[], None]) -> None:
        process = forking.Process(target=netns.in_namespace, args=(lab.plan.host(host).namespace, work))
        process.start()
        stack.callback(process.kill)

    farm = Farm(lab)
    farm.wait_serving(NODES, seconds=60)
    for node in NODES:
        lab.kill_application(node)
        for _ in range(0, connections, _EACH):
            start(node, _serve)
    time.sleep(3)  # The nodes notice that their application was away.
    farm.wait_serving(NODES, seconds=60)
    costs = {"at_rest": cpu_percent(lab, ["node1"], seconds)}
    farm.wait_serving(NODES, seconds=60)
    total = connections * len(NODES)
    sources = [str(one.ip) for one in lab.plan.host("client1").addresses if one.version == 4]
    if total > len(sources) * _EACH:
        sys.exit(f"--connections is too high: the lab's client can make {len(sources) * _EACH // len(NODES)} a node")
    for source, made in zip(sources, range(0, total, _EACH), strict=False):
        done = forking.Event()
        start("client1", partial(_hold, source, min(_EACH, total - made), done.set))
        farm.wait(f"the clients at {source} have connected", done.is_set, seconds=120)
    costs["idle"] = cpu_percent(lab, ["node1"], seconds)
    lab.api("node1").set_weight("node1", 50)
    costs["after_move"] = cpu_percent(lab, ["node1"], seconds)
    farm.wait("all connections are counted", lambda: sum(farm.connections("node1").values()) >= total, seconds=60)
    return costs


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--connections", type=int, default=50_000, help="on each of two nodes")
    parser.add_argument("--seconds", type=float, default=12.0)
    arguments = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (2 * _EACH, 2 * _EACH))
    lab = Lab(LabPlan("idleconn", nodes=len(NODES), clients=1))
    with ExitStack() as stack:
        stack.callback(lab.down)
        lab.up()
        costs = _measure(lab, stack, arguments.connections, arguments.seconds)
    ratios = {name: round(cost / costs["at_rest"], 2) for name, cost in costs.items()}
    print(table(("CASE", "% OF A CORE", "RATIO"), [(name, costs[name], ratios[name]) for name in costs]))
    publish("idle_connections", {"connections": arguments.connections, "cpu_percent": costs, "ratios": ratios})
    sys.exit(max(ratios.values()) > GOAL_RATIO)


if __name__ == "__main__":
    main()
