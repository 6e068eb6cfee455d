# SPDX-License-Identifier: Apache-2.0
"""Visitors that keep their connections, on the reference site with one bad node, for `bench.balancers`.

Each request comes at its own time, and needs one of the four workers for 40 ms. So a node can answer 100 a second.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from bench import haproxy
from bench.report import percentile, table
from farmd.config import edit
from farmd.lab import visits
from farmd.lab.crowd import PageView
from farmd.lab.plan import VIP
from farmd.lab.pool import PoolFault, new_certificate
from farmd.model.network.rules import Address, Affinity
from tests.support.reference_site import MODULE_FILE, edit_module, site_servers
from tests.support.website import HTTPS_PORT, SITE_CONFIG, ReferenceSite

RATE = 150
REQUESTS = 2400
PATIENCE_S = 3.0
HAPROXY = "HAProxy"
BY_CONNECTION = Affinity.CLIENT_IP_PORT.value
DEFAULT = Affinity.CLIENT_IP.value
COLUMNS = (HAPROXY, DEFAULT, BY_CONNECTION)
"""In the order in which they are measured: before farmd runs, as the README leaves it, and after a change."""
_PAGE = (visits.page(work_s=0.04),)
_STAY_S = 15
_FAULT_AT_S = 3.5
_MOVED_GOAL_S = 3.0
_QUIET_S = 1.0
"""The visitors have left a node that has failed none of them for so long."""
_P95_GOAL = 1.5
_HEALTHY_SHARE = 0.05
"""A cluster that has failed more of the requests must not be called healthy."""
_ASK_EVERY_S = 0.5
_PLAIN_PORT = 8080


@dataclass(frozen=True, slots=True)
class KeptCase:
    """One row. `most_failed` has farmd's goals by affinity."""

    is_cdn: bool
    fault: PoolFault
    most_failed: Mapping[str, int]


CASES = {
    "browsers-slow": KeptCase(False, PoolFault.SLOW, {BY_CONNECTION: 0, DEFAULT: 60}),
    "browsers-frozen": KeptCase(False, PoolFault.FROZEN, {BY_CONNECTION: 20, DEFAULT: 60}),
    "browsers-errors": KeptCase(False, PoolFault.ERRORS, {BY_CONNECTION: 60, DEFAULT: 120}),
    "cdn-errors": KeptCase(True, PoolFault.ERRORS, {BY_CONNECTION: 60, DEFAULT: 60}),
}


def compare(cases: Sequence[str], columns: Sequence[str]) -> dict[str, Any]:
    """Measure each case in each column, and print the table."""
    found: dict[str, Any] = {case: {} for case in cases}
    with site_servers() as site:
        for case in cases if HAPROXY in columns else ():
            with retrying_haproxy(site) as address:
                found[case][HAPROXY] = _measure(site, CASES[case], address)
            print(f"{case}, {HAPROXY}: {found[case][HAPROXY]}", flush=True)
        affinities = [column for column in (DEFAULT, BY_CONNECTION) if column in columns]
        if affinities:
            site.form()
        for number, (affinity, case) in enumerate(itertools.product(affinities, cases)):
            if number:
                site.forget_faults()
            if affinity != DEFAULT and case == cases[0]:
                set_affinity(site, affinity)
            found[case][affinity] = _measure(site, CASES[case], VIP)
            print(f"{case}, {affinity}: {found[case][affinity]}", flush=True)
    print(shown(found), flush=True)
    return found


def shown(found: Mapping[str, Any]) -> str:
    """Return the figures as a table, with farmd's goals."""
    rows = []
    for case, seen in found.items():
        row = [case, _cell(seen.get(HAPROXY))]
        for affinity in (BY_CONNECTION, DEFAULT):
            goal = str(CASES[case].most_failed[affinity])
            if _has_p95_goal(case, affinity):
                goal += f", at {_P95_GOAL} times the p95"
            row += [_cell(seen.get(affinity)), goal]
        rows.append(row)
    headers = (
        f"failed of {REQUESTS}",
        "HAProxy with retries",
        BY_CONNECTION,
        "goal",
        f"{DEFAULT}, the default",
        "goal",
    )
    return table(headers, rows)


def missed_goals(found: Mapping[str, Any]) -> Iterator[str]:
    """Yield a few words for each goal that the figures miss."""
    for case, columns in found.items():
        for affinity in (column for column in columns if column != HAPROXY):
            seen, where = columns[affinity], f"{case} with {affinity}"
            most_failed = CASES[case].most_failed[affinity]
            if CASES[case].is_cdn and (seen["moved_s"] is None or seen["moved_s"] > _MOVED_GOAL_S):
                yield f"{where}, {_moved(seen)}"
            if seen["failed"] > most_failed:
                yield f"{where}, failed {seen['failed']} against {most_failed}"
            if seen["was_healthy"] and (CASES[case].is_cdn or seen["failed"] > _HEALTHY_SHARE * REQUESTS):
                yield f"{where}, called healthy"
            theirs = columns.get(HAPROXY)
            if theirs and _has_p95_goal(case, affinity) and seen["p95_ms"] > _P95_GOAL * theirs["p95_ms"]:
                yield f"{where}, p95_ms {seen['p95_ms']} against HAProxy's {theirs['p95_ms']}"


def moved_after_s(views: Sequence[PageView], node: str, fault_s: float) -> float | None:
    """Return how long after the fault the last request went to the node; None if they never stopped."""
    last_s = fault_s
    for view in views:
        if view.began_s > last_s + _QUIET_S and last_s > fault_s:
            return round(last_s - fault_s, 1)
        if view.node == node and not view.is_served:
            last_s = max(last_s, view.began_s)
    return None


def haproxy_cfg(address: Address, nodes: Mapping[str, Address], certificate: Path, more: str = "") -> str:
    """Return the configuration of a HAProxy that ends TLS, and repeats a failed request on another node."""
    servers = "\n".join(f"    server {name} {node}:{_PLAIN_PORT}" for name, node in nodes.items())
    return f"""global
    maxconn 3000
    nbthread 1
listen site
    mode http
    bind {address}:{HTTPS_PORT} ssl crt {certificate}
    balance leastconn
    http-reuse always
    option httpchk
    retry-on all-retryable-errors
    option redispatch 1
    timeout connect 1s
    timeout client 60s
    timeout server 30s
    default-server check observe layer7 error-limit 10 on-error mark-down
{servers}
{more}"""


def _has_p95_goal(case: str, affinity: str) -> bool:
    return CASES[case].fault is PoolFault.SLOW and affinity == BY_CONNECTION


def _moved(seen: Mapping[str, Any]) -> str:
    return "not moved" if seen["moved_s"] is None else f"moved in {seen['moved_s']} s"


def _cell(seen: Mapping[str, Any] | None) -> str:
    if seen is None:
        return "-"
    words = [str(seen["failed"]), f"p95 {seen['p95_ms']} ms"]
    if "moved_s" in seen:
        words += [_moved(seen), "called healthy" if seen["was_healthy"] else "never healthy"]
    return ", ".join(words)


def _measure(site: ReferenceSite, case: KeptCase, address: Address) -> dict[str, Any]:
    """Give the fault to a node that has served a visitor. A failed request counts with the whole timeout.

    `was_healthy` is whether that node ever called the cluster so, once the time for moving the visitors was over.
    """
    plan = visits.proxy(RATE, _PAGE) if case.is_cdn else visits.browsers(RATE, _PAGE, present=RATE, stay_s=_STAY_S)
    planned = list(itertools.islice(plan, REQUESTS))
    found: dict[str, Any] = {}
    with site.crowd(planned, address=address, timeout_s=PATIENCE_S) as crowd:
        began_s = time.monotonic()
        time.sleep(_FAULT_AT_S)
        victim = next(view.node for view in crowd.views() if view.is_served)
        with site.fault(case.fault, victim):
            fault_s = time.monotonic()
            if address == VIP:
                time.sleep(_MOVED_GOAL_S)
                found["was_healthy"] = _is_ever_healthy(site, victim, began_s + planned[-1].at_s)
            views = crowd.all_views()
    if address == VIP and case.is_cdn:
        found["moved_s"] = moved_after_s(views, victim, fault_s)
    p95_s = percentile([view.took_s if view.is_served else PATIENCE_S for view in views], 95)
    return {"failed": sum(not view.is_served for view in views), "p95_ms": round(p95_s * 1000)} | found


def _is_ever_healthy(site: ReferenceSite, node: str, end_s: float) -> bool:
    while not site.farm.status(node)["healthy"]:
        if time.monotonic() >= end_s:
            return False
        time.sleep(_ASK_EVERY_S)
    return True


def set_affinity(site: ReferenceSite, affinity: str) -> None:
    """Give all rules of the site's module this affinity."""
    rules = range(len(edit.values_of(site.run(site.nodes[0], f"cat {MODULE_FILE}"))["rule"]))
    edit_module(site, *(edit.Set(("rule", number, "affinity"), affinity) for number in rules))


@contextmanager
def retrying_haproxy(site: ReferenceSite, more: str = "") -> Iterator[Address]:
    """Meanwhile nginx also serves the site in plain HTTP, so that a request passes TLS once, as it does with farmd."""
    certificate = site.lab.plan.directory / "haproxy.pem"
    certificate.write_text(new_certificate(str(VIP)))
    listen = f"listen {_PLAIN_PORT};"
    site.run_on_all(f"sed -i '/listen {HTTPS_PORT} /a {listen}' {SITE_CONFIG}; systemctl reload nginx")
    with haproxy.running(
        site.farm, partial(haproxy_cfg, certificate=certificate, more=more), "https", HTTPS_PORT
    ) as address:
        yield address
    site.run_on_all(f"sed -i '/{listen}/d' {SITE_CONFIG}; systemctl reload nginx")
