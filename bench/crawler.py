# SPDX-License-Identifier: Apache-2.0
"""What browsers get on the reference site while one address crawls it on 400 connections, and how fast a block acts.

    sudo .venv/bin/python -m bench.crawler

HAProxy allows an address ten connections. farmd's limit counts for each node, so it is measured with a third of that,
and with all ten. Each browser has an address of its own. The exit status is 1 if a goal is missed.
"""

from __future__ import annotations

import itertools
import random
import statistics
import sys
import time
from ipaddress import IPv4Address, IPv4Network
from typing import Any

from bench import haproxy
from bench.kept_connections import (
    BY_CONNECTION,
    DEFAULT,
    HAPROXY,
    PATIENCE_S,
    RATE,
    REQUESTS,
    retrying_haproxy,
    set_affinity,
)
from bench.report import percentile, publish
from farmd.config import edit
from farmd.lab import netns, visits
from farmd.lab.plan import VIP
from farmd.model.network.rules import Address
from tests.support.reference_site import edit_module, site_servers
from tests.support.website import ReferenceSite

LIMITS = (3, 10)
LONG_LIST = 100_000
_WORK_S = 0.04
_P95_GOAL = 1.5
_BLOCK_GOALS_S = {"one": 1.0, "list": 2.0}
_BROWSERS = IPv4Network("198.18.0.0/22")
_HAPROXY_LIMIT = f"""    stick-table type ip size 10k store conn_cur
    tcp-request connection track-sc0 src
    tcp-request connection reject if {{ sc_conn_cur(0) gt {LIMITS[-1]} }}
"""


def route_browsers(site: ReferenceSite) -> None:
    """Put the browsers' network behind the lab's first client."""
    plan = site.lab.plan
    first, *others = plan.client_hosts
    netns.ip_batch(first.namespace, f"route add local {_BROWSERS} dev lo\n")
    for host in (*others, *plan.serving):
        netns.ip_batch(host.namespace, f"route add {_BROWSERS} via {first.addresses[0].ip}\n")


def measure(site: ReferenceSite, name: str, address: Address = VIP) -> dict[str, int]:
    """The crawler begins after three seconds. A failed request counts with the whole timeout."""
    plan = visits.browsers(RATE, [visits.page(_WORK_S)], present=RATE, stay_s=15, sources=list(_BROWSERS.hosts()))
    with site.crowd(itertools.islice(plan, REQUESTS), address=address, timeout_s=PATIENCE_S) as crowd:
        time.sleep(3)
        with site.crawler(_WORK_S, address=address) as crawler:
            views = crowd.all_views()
    p95_s = percentile([view.took_s if view.is_served else PATIENCE_S for view in views], 95)
    seen = {"failed": sum(not view.is_served for view in views), "p95_ms": round(p95_s * 1000)}
    seen["crawled"] = sum(view.is_served for view in crawler.views())
    print(f"{name}: {seen}", flush=True)
    return seen


def block_seconds(site: ReferenceSite, words: str, count: int) -> float:
    """Return the median time of the whole command, which ends when all nodes have the entries in their filters."""
    times = []
    for _ in range(3):
        addresses = random.sample(range(20 << 24, 100 << 24), count)
        site.write("node1", {"/run/list": "".join(f"{IPv4Address(number)}\n" for number in addresses)})
        began_s = time.monotonic()
        site.run("node1", f"farmctl block {words}")
        times.append(time.monotonic() - began_s)
        if {site.lab.api(node).counters().data["blocked_networks"] for node in site.nodes} != {count}:
            raise SystemExit("a node lacks the block")
        site.run("node1", f"farmctl block --remove {words}")
        time.sleep(2)
    return round(statistics.median(times), 2)


def main() -> int:
    """Measure, and write the JSON."""
    found: dict[str, Any] = {DEFAULT: {}, BY_CONNECTION: {}}
    with site_servers() as site:
        route_browsers(site)
        with retrying_haproxy(site, _HAPROXY_LIMIT) as address:
            found[HAPROXY] = measure(site, HAPROXY, address)
        site.form()
        for affinity in (DEFAULT, BY_CONNECTION):
            if affinity != DEFAULT:
                set_affinity(site, affinity)
            for limit in LIMITS:
                edit_module(site, edit.Set(("client_limits",), {"connections": limit}))
                found[affinity][str(limit)] = measure(site, f"{affinity}, {limit} connections")
        block_s = {"one": block_seconds(site, "$(cat /run/list)", 1)}
        block_s["list"] = block_seconds(site, "--file /run/list", LONG_LIST)
    print(f"seconds for a block: {block_s}")
    publish("crawler", {"haproxy": haproxy.version(), "requests": REQUESTS, "visitors": found, "block_s": block_s})
    missed = [f"block, {name}" for name, goal_s in _BLOCK_GOALS_S.items() if block_s[name] > goal_s]
    for affinity in (DEFAULT, BY_CONNECTION):
        seen = found[affinity][str(LIMITS[0])]
        if seen["failed"] or seen["p95_ms"] > _P95_GOAL * found[HAPROXY]["p95_ms"]:
            missed.append(affinity)
    print(f"goals missed: {'; '.join(missed) or 'none'}")
    return bool(missed)


if __name__ == "__main__":
    sys.exit(main())
