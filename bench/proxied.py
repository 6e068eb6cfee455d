# SPDX-License-Identifier: Apache-2.0
"""HAProxy on every node beside one HAProxy in front, on the reference site, for `bench.balancers proxy`.

Both repeat a request once, and wait 60 s for an answer, as farmd does by default. The one in front has its faults
before farmd runs. Under load the two take turns beside farmd, because a virtual machine's speed changes by the minute.
"""

from __future__ import annotations

import itertools
import os
import random
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from bench import haproxy
from bench.failover.vrrp import Vrrp
from bench.kept_connections import HAPROXY, PATIENCE_S, RATE, REQUESTS, haproxy_cfg, retrying_haproxy
from bench.report import percentile, table
from farmd.lab import load, netns, visits
from farmd.lab.crowd import PlannedCrowd
from farmd.lab.plan import PORT_BY_CONNECTION, VIP
from farmd.lab.pool import ASSETS, PoolFault
from farmd.lab.visits import PlannedVisit
from farmd.model.network.rules import Address
from tests.support.proxied_site import PACKAGES, give_up_sessions, put_proxy_before, wait_proxied
from tests.support.reference_site import site_servers
from tests.support.website import HTTPS_PORT, UNIT, ReferenceSite

FARMD = "farmd"
VISITORS = ("browsers", "cdn")
FAULTS = ("slow", "frozen", "errors", "killed")
BUSY_RATE = 240
"""Four fifths of what the twelve workers can do."""
_WORK_S = 0.04
_FAULT_AT_S = 3.5
_MEDIAN_GOAL = 1.25
_COST_GOAL = 0.9
_COST_ROUNDS = 9
_BUSY_ROUNDS = 3
_AS_FARMD = "    retries 1\n    timeout server 60s\n    option forwardfor\n"


def compare() -> dict[str, Any]:
    """Measure everything, and print the table."""
    cases = list(itertools.product(FAULTS, VISITORS))
    faults: dict[str, dict[str, Any]] = {f"{visitors}-{fault}": {} for fault, visitors in cases}
    cable = {}
    with site_servers(PACKAGES) as site:
        for (fault, visitors), victim in zip(cases, itertools.cycle(site.nodes)):
            with retrying_haproxy(site, _AS_FARMD) as address:
                seen = _measure(site, _plan(visitors, fault), address, HTTPS_PORT, partial(_fault, site, fault, victim))
            faults[f"{visitors}-{fault}"][HAPROXY] = seen
            print(f"{visitors}, {fault}, {HAPROXY}: {seen}", flush=True)
        with _haproxy_with_keepalived(site) as master:
            cable[HAPROXY] = _measure(site, _plan("browsers"), VIP, PORT_BY_CONNECTION, partial(_cut, site, master))
        site.form()
        give_up_sessions(site)
        put_proxy_before(site)
        configure = partial(haproxy_cfg, certificate=site.lab.plan.directory / "haproxy.pem", more=_AS_FARMD)
        with haproxy.running(site.farm, configure, "https", HTTPS_PORT) as address:
            for visitors in VISITORS:
                faults[f"{visitors}-busy"] = _compare_busy(site, visitors, address)
            cost = _compare_cost(site, address)
        for (fault, visitors), victim in zip(cases, itertools.cycle(site.nodes)):
            seen = _measure(site, _plan(visitors, fault), VIP, HTTPS_PORT, partial(_fault, site, fault, victim))
            faults[f"{visitors}-{fault}"][FARMD] = seen
            print(f"{visitors}, {fault}, {FARMD}: {seen}", flush=True)
            if fault == "errors":  # Else the node would stay out for up to a minute.
                site.forget_faults()
            wait_proxied(site)
        cable[FARMD] = _measure(site, _plan("browsers"), VIP, HTTPS_PORT, partial(_cut, site, "node3"))
    rows = [
        (case, *(str(seen[name]) for name in (HAPROXY, FARMD))) for case, seen in (faults | {"cable": cable}).items()
    ]
    print(table((f"of {REQUESTS}", "one HAProxy", "on every node"), rows), f"cost: {cost}", sep="\n", flush=True)
    return {"faults": faults, "cable": cable, "cost": cost}


def missed_goals(found: Mapping[str, Any]) -> Iterator[str]:
    """Yield a few words for each goal that the figures miss."""
    for case, seen in found["faults"].items():
        ours, theirs = seen[FARMD], seen[HAPROXY]
        if ours["failed"]:
            yield f"proxy, {case}, failed {ours['failed']}"
        if case.endswith("busy") and ours["median_ms"] > _MEDIAN_GOAL * theirs["median_ms"]:
            yield f"proxy, {case}, median_ms {ours['median_ms']} against {theirs['median_ms']}"
    if found["cost"]["ratio"] < _COST_GOAL:
        yield f"proxy, cost {found['cost']['ratio']}"


def _plan(visitors: str, fault: str = "") -> Iterator[PlannedVisit]:
    """When the nodes are busy, one page in 20 takes 21 times as long as the others."""
    rate = BUSY_RATE if fault == "busy" else RATE
    plan = visits.proxy(rate, ()) if visitors == "cdn" else visits.browsers(rate, (), present=rate, stay_s=15)
    draw = random.Random(2)
    for visit in itertools.islice(plan, REQUESTS):
        factor = 1.0 if fault != "busy" else 10.5 if draw.random() < 0.05 else 0.5
        yield replace(visit, requests=(visits.page(round(factor * _WORK_S, 3)),))


def _fault(site: ReferenceSite, fault: str, victim: str) -> AbstractContextManager[object]:
    if fault == "killed":  # systemd starts it again, which takes two seconds.
        site.run(victim, f"systemctl kill --signal=KILL {UNIT}")
    return nullcontext() if fault == "killed" else site.fault(PoolFault[fault.upper()], victim)


@contextmanager
def _cut(site: ReferenceSite, node: str) -> Iterator[None]:
    site.lab.link_down(node)
    try:
        yield
    finally:
        site.lab.link_up(node)


def _measure(
    site: ReferenceSite,
    plan: Iterator[PlannedVisit],
    address: Address,
    port: int,
    fault: Callable[[], AbstractContextManager[object]],
) -> dict[str, int]:
    """A failed request counts with the whole timeout."""
    namespace = site.lab.plan.client_hosts[0].namespace
    with PlannedCrowd(namespace, plan, port=port, is_tls=True, timeout_s=PATIENCE_S, address=address) as crowd:
        time.sleep(_FAULT_AT_S)
        with fault():
            views = crowd.all_views()
    times_ms = [1000 * (view.took_s if view.is_served else PATIENCE_S) for view in views]
    seen = {"failed": sum(not view.is_served for view in views), "median_ms": round(statistics.median(times_ms))}
    return seen | {"p95_ms": round(percentile(times_ms, 95)), "longest_ms": round(max(times_ms))}


@contextmanager
def _haproxy_with_keepalived(site: ReferenceSite) -> Iterator[str]:
    """Each node has a HAProxy, and keepalived gives one the VIP, with its default adverts. Gives that node."""
    plan = site.lab.plan
    vrrp = Vrrp(site.lab, advert_s=1.0)
    with retrying_haproxy(site, _AS_FARMD) as address, ExitStack() as running:
        config = plan.directory / "with-keepalived.cfg"
        text = (plan.directory / "haproxy.cfg").read_text()
        config.write_text(text.replace(f"bind {address}:{HTTPS_PORT}", f"bind :{PORT_BY_CONNECTION}"))
        for host in plan.serving:
            process = subprocess.Popen(netns.enter(host.namespace, ["haproxy", "-q", "-f", str(config)]))
            running.enter_context(process)
            running.callback(process.kill)
        for host in reversed(plan.serving):
            plan.home(host).mkdir(parents=True, exist_ok=True)
            vrrp.join(host.name)
        running.callback(vrrp.stop)
        vrrp.wait_settled(site.nodes[-1])
        yield site.nodes[-1]


def _compare_busy(site: ReferenceSite, visitors: str, in_front: Address) -> dict[str, dict[str, int]]:
    """Return the turn with the median ratio, and the failures of all turns."""
    turns = []
    for _ in range(_BUSY_ROUNDS):
        turn = {}
        for name, address in ((HAPROXY, in_front), (FARMD, VIP)):
            turn[name] = _measure(site, _plan(visitors, "busy"), address, HTTPS_PORT, nullcontext)
        print(f"{visitors}, busy: {turn}", flush=True)
        turns.append(turn)
    turns.sort(key=lambda turn: turn[FARMD]["median_ms"] / turn[HAPROXY]["median_ms"])
    middle = turns[len(turns) // 2]
    return {name: seen | {"failed": sum(turn[name]["failed"] for turn in turns)} for name, seen in middle.items()}


def _compare_cost(site: ReferenceSite, in_front: Address) -> dict[str, float]:
    """Return the requests for a second of the machine's processor time, in the turn with the median ratio."""
    turns = [[_requests_per_cpu_s(site, address) for address in (VIP, in_front)] for _ in range(_COST_ROUNDS)]
    ours, theirs = sorted(turns, key=lambda turn: turn[0] / turn[1])[len(turns) // 2]
    return {FARMD: round(ours), HAPROXY: round(theirs), "ratio": round(ours / theirs, 2)}


def _requests_per_cpu_s(site: ReferenceSite, address: Address) -> float:
    before_s = _busy_s()
    wrk = ["wrk", "-t1", "-c60", "-d3", f"https://{address}{ASSETS[0]}"]
    result = load.parse(site.lab.exec("client1", wrk, timeout=60).stdout)
    if result.failed:
        raise SystemExit(f"wrk at {address}: {result.text}")
    return result.succeeded / (_busy_s() - before_s)


def _busy_s() -> float:
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")
