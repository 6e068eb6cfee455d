# SPDX-License-Identifier: Apache-2.0
"""Many connections under many moves that farmd makes itself, as a check on each node prints changing percentages."""

import os
import resource
import signal
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from farmd.config.farm.values import Delivery
from farmd.lab import probe
from farmd.lab.connections import Connections
from farmd.lab.observer import Observer
from farmd.lab.plan import VIP
from tests.lab.reloads import file_of, replaced, rewrite
from tests.promises import assert_clean, never

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(600)]

NODES = ("node1", "node2", "node3")
CONNECTIONS = 10_000
AT_ONCE = 500
"""Fewer than nginx's backlog holds."""
MOVES = 200
PORT = 8081
MODULE = f"""
balance = "load"

[[vip]]
address = "{VIP}"

[[rule]]
port = {PORT}
affinity = "client-ip-port"

[[check]]
name = "share"
command = "echo >>@RUNS@; echo $((100 - $(wc -l <@RUNS@) % 10 * 10))%"
sets_weight = true
interval = "300ms"
timeout = "30s"
"""
"""The percentage falls in steps and then jumps back, as farmd follows only a fall at once."""


@pytest.fixture(autouse=True)
def enough_files():
    """nginx inherits the limit."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, tuple(max(limit, CONNECTIONS + 2000) for limit in before))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def wait_moves(farm, count):
    """Wait until the nodes' numbers of buckets have been seen to change so often."""
    seen = [farm.buckets("node1", group="moving")]

    def has_moved_enough():
        if (now := farm.buckets("node1", group="moving")) != seen[-1]:
            seen.append(now)
        return len(seen) > count

    farm.wait(f"buckets have moved {count} times", has_moved_enough, seconds=30 + 1.5 * count)


@pytest.mark.rotates(1)
@pytest.mark.parametrize("delivery", [Delivery.DIRECTED, Delivery.FLOOD, Delivery.MULTICAST])
def test_10000_connections_outlive_200_automatic_moves_and_no_syn_is_answered_twice(make_farm, delivery):
    farm = make_farm(clients=1, delivery=delivery)
    plan = farm.lab.plan
    rewrite(farm, NODES, replaced("listen 81;", f"listen 81; listen {PORT};"), "nginx/nginx.conf")
    for node in NODES:
        os.kill(int(file_of(farm, node, "nginx/nginx.pid").read_text()), signal.SIGHUP)
    farm.add_module("moving", lambda home: MODULE.replace("@RUNS@", str(home / "runs")))

    with (
        Observer(plan) as observer,
        probe.Prober(plan, probe.flows_of(plan, 20, vport=PORT), 300),
        ExitStack() as stack,
    ):
        batches = []
        for _ in range(CONNECTIONS // AT_ONCE):
            wait_moves(farm, 1)  # So that a bucket has connections on several nodes.
            batches.append(Connections(plan, AT_ONCE, period_s=8, ports=(PORT,)))
            stack.callback(batches[-1].close)
            batches[-1].open(seconds=60)

        wait_moves(farm, MOVES)

        moved_s = time.monotonic()
        farm.wait(
            "each is answered again", lambda: not any(one.unanswered_since(moved_s) for one in batches), seconds=60
        )
        tallies = [one.tally() for one in batches]
        seen = observer.observation()

    never([tally for tally in tallies if not tally.whole], "connections were lost")
    held = sum((Counter(tally.open_by_node) for tally in tallies), Counter())
    assert (held.total(), set(held)) == (CONNECTIONS, set(NODES))
    assert_clean(seen)
    assert seen.answered > CONNECTIONS
