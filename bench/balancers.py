# SPDX-License-Identifier: Apache-2.0
"""farmd beside HAProxy on the same three nodes: what clients get when one node is bad, and what a request costs.

    python -m bench.balancers [CASE...] [--column NAME]...

browsers-slow, browsers-frozen, browsers-errors, cdn-errors
                        The reference site on whole servers, after `make deb`. Visitors keep their connections, and
                        one node's application gets the fault. The columns are a HAProxy that repeats failed requests,
                        and farmd with each affinity. `kept` stands for these four.
slow, frozen, errors    One node's application has the fault, from the second of 20 seconds on. Each request is a new
                        connection, and farmd has `client-ip-port`. HAProxy is in mode http, with `leastconn`, a health
                        check and `observe layer7`.
tls-slow, ...           The same with TLS and keep-alive. HAProxy ends TLS, and speaks plain HTTP to the nodes.
cost                    wrk against nginx: by the VIP, by HAProxy, and directly at the nodes' own addresses. All hosts
                        share the cores, so the rate shows a request's whole cost, with the lab's flooding bridge.
meter                   The same, with farmd's measuring on and off.
proxy                   HAProxy on every node beside one in front: four faults, 80 % load, the cost, and a pulled cable
                        beside keepalived. It takes twelve minutes, runs only if it is named alone, and is stored apart.

All other cases take twelve minutes, and only a run of all is stored. Exits 0 if farmd reaches the goal in each.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

from bench import haproxy, kept_connections, proxied
from bench.cost.meter import cost_of_measuring
from bench.failover.vrrp import KEEPALIVED
from bench.report import percentile, publish
from farmd.lab import load, netns
from farmd.lab.crowd import PLAIN, TLS_KEEP_ALIVE, Crowd, VisitPattern
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import POOL_PORT, POOL_TLS_PORT, PORT_BY_CONNECTION, VIP, LabPlan
from farmd.lab.pool import CERTIFICATE, PoolFault
from farmd.lab.pool_site import PoolSite, group_of
from farmd.model.network.rules import Address

RATE = 300
REQUESTS = 6000
FAULTS = {
    f"{prefix}{fault.name.lower()}": (fault, pattern)
    for fault in (PoolFault.SLOW, PoolFault.FROZEN, PoolFault.ERRORS)
    for prefix, pattern in (("", PLAIN), ("tls-", TLS_KEEP_ALIVE))
}
"""The two groups take turns, so each has a minute in which to recover."""
CASES = (*kept_connections.CASES, *FAULTS, "cost", "meter")
_NODES = ("node1", "node2", "node3")
_WRK_OPTIONS = {"kept alive": [], "new connections": ["-H", "Connection: close"]}
_COST_ROUNDS = 9
_DIRECT_GOAL = 0.85
_EACH_THREAD_A_NODE = """local nodes = {{{nodes}}}
function setup(thread) thread.addr = wrk.lookup(table.remove(nodes), {port})[1] end
"""
_METER_GOAL_PERCENT = 3
_MORE_FAILED_GOAL = REQUESTS // 100
_ROW = "{:<11} {:<8} {:>14} {:>7}  {}"


def main() -> int:
    """Run the bench."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", default=CASES)
    parser.add_argument(
        "--column", action="append", choices=kept_connections.COLUMNS, help="of the reference site's table, only this"
    )
    given = parser.parse_args()
    if given.cases == ["proxy"]:
        return compare_proxies()
    cases = [case for word in given.cases for case in (kept_connections.CASES if word == "kept" else [word])]
    if unknown := set(cases) - set(CASES):
        parser.error(f"there is no case {', '.join(sorted(unknown))}; choose from kept, {', '.join(CASES)}")
    netns.require_tools(load.WRK | {"haproxy": "haproxy"})
    found: dict[str, Any] = {"kept": {}, "faults": {}, "cost": {}, "meter": {}}
    if kept := [case for case in kept_connections.CASES if case in cases]:
        found["kept"] = kept_connections.compare(kept, given.column or kept_connections.COLUMNS)
    if set(cases) - set(kept):
        found |= compare_in_namespaces(cases)
    if set(cases) == set(CASES) and not given.column:
        method = {"haproxy": haproxy.version(), "rate": RATE, "requests": REQUESTS}
        method |= {"kept_rate": kept_connections.RATE, "kept_requests": kept_connections.REQUESTS}
        print(f"written to {publish('balancers', method | found)}")
    return _exit_status(list(missed_goals(found)))


def compare_proxies() -> int:
    """Run the case `proxy`."""
    netns.require_tools(load.WRK | KEEPALIVED | {"haproxy": "haproxy"})
    found = proxied.compare()
    method = {"haproxy": haproxy.version(), "rate": kept_connections.RATE, "requests": kept_connections.REQUESTS}
    print(f"written to {publish('proxy', method | {'busy_rate': proxied.BUSY_RATE} | found)}")
    return _exit_status(list(proxied.missed_goals(found)))


def _exit_status(missed: list[str]) -> int:
    print(f"goals missed: {'; '.join(missed) or 'none'}")
    return 1 if missed else 0


def missed_goals(found: Mapping[str, Any]) -> Iterator[str]:
    """Yield a few words for each goal that the figures miss."""
    yield from kept_connections.missed_goals(found["kept"])
    for case, seen in found["faults"].items():
        is_slow = FAULTS[case][0] is PoolFault.SLOW
        for figure, margin in ({"failed": 0, "p95_ms": 0} if is_slow else {"failed": _MORE_FAILED_GOAL}).items():
            if seen["farmd"][figure] > seen["HAProxy"][figure] + margin:
                yield f"{case}, {figure} {seen['farmd'][figure]} against {seen['HAProxy'][figure]}"
    for kind, seen in found["cost"].items():
        if seen["ratio"] <= 1 or seen["of_direct"] < _DIRECT_GOAL:
            yield f"cost, {kind}"
    for kind, seen in found["meter"].items():
        if seen["kernel_percent"] + seen["farmd_percent"] - seen["margin_percent"] > _METER_GOAL_PERCENT:
            yield f"meter, {kind}"


def compare_in_namespaces(cases: list[str]) -> dict[str, Any]:
    """Run those of the cases that need no whole servers."""
    lab = Lab(LabPlan(f"b{os.getpid() % 10**6}", pool=True))
    try:
        lab.up()
        farm = Farm(lab)
        farm.wait_serving(_NODES, seconds=60)
        return {
            "faults": compare_faults(PoolSite(farm), [case for case in cases if case in FAULTS]),
            "cost": compare_cost(farm) if "cost" in cases else {},
            "meter": compare_meter(lab) if "meter" in cases else {},
        }
    finally:
        lab.down()


def compare_faults(site: PoolSite, cases: list[str]) -> dict[str, Any]:
    """Run each case with both balancers. farmd begins with full weights, and HAProxy as a new process."""
    if any(FAULTS[case][1].is_tls for case in cases):
        site.add_tls_module()
    if cases:
        print(_ROW.format("case", "balancer", f"failed of {REQUESTS}", "p95 ms", "the node's status"), flush=True)
    found = {}
    for case, victim in zip(cases, cycle(reversed(_NODES))):
        fault, pattern = FAULTS[case]
        site.farm.wait_full_shares(group_of(pattern), seconds=300)
        with _under_fault(site, VIP, pattern, fault, victim) as ours:
            ours["verdict"] = _verdict(site.farm, victim)
        print(_ROW.format(case, "farmd", ours["failed"], ours["p95_ms"], ours["verdict"]), flush=True)
        with _haproxy(site.farm) as address, _under_fault(site, address, pattern, fault, victim) as theirs:
            print(_ROW.format(case, "HAProxy", theirs["failed"], theirs["p95_ms"], ""), flush=True)
        found[case] = {"farmd": ours, "HAProxy": theirs}
    return found


def compare_cost(farm: Farm) -> dict[str, Any]:
    """Measure the requests a second by all three ways, with HAProxy in its cheaper mode, tcp."""
    found: dict[str, dict[str, float]] = {}
    lab, script = farm.lab, farm.lab.plan.directory / "direct.lua"
    nodes = ", ".join(f'"{host.addresses[0].ip}"' for host in lab.plan.serving)
    script.write_text(_EACH_THREAD_A_NODE.format(nodes=nodes, port=PORT_BY_CONNECTION))
    # On a fast machine, sockets in TIME-WAIT would use up the ports of wrk or HAProxy, and so decide the rate.
    for host in farm.lab.plan.client_hosts:
        farm.lab.exec(host.name, ["sysctl", "net.ipv4.tcp_max_tw_buckets=1000"]).check_returncode()
    with _haproxy(farm) as address:
        for kind in _WRK_OPTIONS:
            by_vip, by_haproxy = (_wrk_command(to, kind, seconds=1) for to in (VIP, address))
            ways = (by_vip, by_haproxy, [*by_vip, "--script", str(script)])
            rounds = [[_requests_per_s(lab, way) for way in ways] for _ in range(_COST_ROUNDS)]
            ours, theirs, direct = map(statistics.median, zip(*rounds, strict=True))
            found[kind] = {"farmd": round(ours), "HAProxy": round(theirs), "direct": round(direct)}
            found[kind] |= {"ratio": round(ours / theirs, 2), "of_direct": round(ours / direct, 2)}
            print(f"cost, {kind}: {found[kind]}", flush=True)
    return found


def compare_meter(lab: Lab) -> dict[str, Any]:
    """Measure how much of the request rate the meter takes."""
    found = {}
    for kind in _WRK_OPTIONS:
        seen = cost_of_measuring(lab, _wrk_command(VIP, kind, seconds=120))
        kernel = f"{seen['kernel_percent']} ± {seen['margin_percent']} % of the request rate in the kernel"
        print(f"meter, {kind}: {kernel}, and {seen['farmd_percent']} % in farmd", flush=True)
        found[kind] = seen
    return found


def haproxy_cfg(address: Address, nodes: Mapping[str, Address], certificate: Path) -> str:
    """Return HAProxy's configuration. `maxconn` leaves room for all idle visitors."""

    def servers(port: int) -> str:
        return "\n".join(f"    server {name} {node}:{port} check" for name, node in nodes.items())

    return f"""global
    maxconn 2000
defaults
    balance leastconn
    option httpchk
    timeout connect 1s
    timeout client 5s
    timeout server 5s
listen nginx
    mode tcp
    bind {address}:{PORT_BY_CONNECTION}
{servers(PORT_BY_CONNECTION)}
listen pool
    mode http
    bind {address}:{POOL_PORT}
    bind {address}:{POOL_TLS_PORT} ssl crt {certificate}
    default-server observe layer7 error-limit 10 on-error mark-down
{servers(POOL_PORT)}
"""


def _haproxy(farm: Farm) -> AbstractContextManager[Address]:
    plan = farm.lab.plan
    configure = partial(haproxy_cfg, certificate=plan.home(plan.serving[0]) / CERTIFICATE)
    return haproxy.running(farm, configure, "http", POOL_PORT)


@contextmanager
def _under_fault(
    site: PoolSite, address: Address, pattern: VisitPattern, fault: PoolFault, victim: str
) -> Iterator[dict[str, Any]]:
    """Give what the visitors got, while the fault still lasts. A failed request counts with the whole timeout."""
    with Crowd(site.visitors_namespace, RATE, pattern, address=address, count=REQUESTS) as crowd:
        crowd.next_views(RATE)
        with site.fault(fault, victim):
            views = crowd.all_views()
            p95_s = percentile([view.took_s if view.is_served else pattern.timeout_s for view in views], 95)
            yield {"failed": sum(not view.is_served for view in views), "p95_ms": round(p95_s * 1000)}


def _verdict(farm: Farm, node: str) -> str:
    return ", ".join(["healthy" if farm.status(node)["healthy"] else "not healthy", *farm.problems(node)])


def _wrk_command(address: Address, kind: str, *, seconds: int) -> list[str]:
    return ["wrk", "-t3", "-c60", f"-d{seconds}", *_WRK_OPTIONS[kind], f"http://{address}:{PORT_BY_CONNECTION}/"]


def _requests_per_s(lab: Lab, wrk: list[str]) -> float:
    return load.parse(lab.exec("client1", wrk, timeout=60).stdout).per_second


if __name__ == "__main__":
    sys.exit(main())
