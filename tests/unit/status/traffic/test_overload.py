# SPDX-License-Identifier: Apache-2.0
"""A queue is an overload, a few slow pages are none, and only a client far ahead of all others is named."""

import pytest

from farmd.model.measured.traffic import WAITS_MS
from farmd.model.network.networks import pack_network
from farmd.status.diagnosis import diagnose
from farmd.status.traffic.history import TrafficPoint
from farmd.status.traffic.overload import OverloadWatch
from tests.support.diagnosing import recorded

CALM = TrafficPoint(requests=50, waited_s=2)
QUEUED = TrafficPoint(requests=100, waited_s=200)


def recent(quick, late):
    answers = [{64: quick, 2048: late}.get(wait_ms, 0) for wait_ms in WAITS_MS]
    return {"seconds": 10, "answers_by_time": answers, "response_seconds": 0.04 * quick + 2 * late, "waiting": 0}


def slowdown(traffic, history, clients=(), recent_clients=0):
    watch = OverloadWatch({pack_network("198.51.100.0/24")}, counts_addresses=True)
    if watch.observe(traffic, history, 0):
        watch.search(clients, recent_clients, 0)
    return watch.slowdown


def test_a_queue_stays_an_overload_however_long_it_lasts():
    assert slowdown(recent(0, 1000), [CALM, *[QUEUED] * 300]) == {"usual_seconds": 0.04, "now_seconds": 2}


@pytest.mark.parametrize(
    ("quick", "late", "history"),
    [(0, 0, [CALM]), (0, 10, [CALM]), (900, 100, [CALM]), (0, 1000, [QUEUED]), (0, 1000, [])],
    ids=["idle", "few slow pages", "most are quick", "always so", "unknown"],
)
def test_what_is_no_overload(quick, late, history):
    assert slowdown(recent(quick, late), history) is None


@pytest.mark.parametrize(
    ("busy", "named"),
    [
        ({"203.0.113.7": 100}, "203.0.113.7"),
        ({f"2001:db8::{n}": 3 for n in range(100)}, "2001:db8::/64"),
        ({"203.0.113.7": 20}, None),
        ({"203.0.113.7": 500, "203.0.113.8": 400}, None),
        ({"198.51.100.1": 900}, None),
    ],
)
def test_who_is_greedy(busy, named):
    rates = {f"192.0.2.{n}": 2 for n in range(50)} | busy
    clients = [{"address": address, "packets_per_second": rate, "waiting": 1} for address, rate in rates.items()]
    found = slowdown(recent(0, 1000), [CALM], clients)
    assert found.get("client") == named


CRAWLER = {"address": "203.0.113.7", "packets_per_second": 0, "waiting": 12}


@pytest.mark.parametrize(("quick", "late"), [(0, 0), (0, 5), (200, 5)])
def test_a_crawler_of_slow_pages_is_named_though_it_sends_nothing_but_an_only_proxy_is_not(quick, late):
    traffic = recent(quick, late) | {"waiting": 12}
    assert slowdown(traffic, [CALM], [CRAWLER], recent_clients=3)["client"] == CRAWLER["address"]
    assert "client" not in (slowdown(traffic, [CALM], [CRAWLER], recent_clients=1) or {})


def test_a_client_stays_named_only_while_somebody_waits_long():
    watch = OverloadWatch(set(), counts_addresses=True)
    named = []
    for now_s, traffic in ((0, recent(0, 1000)), (60, recent(0, 1)), (80, recent(9, 0)), (100, recent(9, 0))):
        if watch.observe(traffic, [CALM], now_s):
            watch.search([CRAWLER], 3, now_s)
        named.append(bool(watch.slowdown))
    assert named == [True, True, True, False]


@pytest.mark.parametrize(
    ("nodes", "client", "code"),
    [
        ("all", {}, "overloaded"),
        ("one", {}, "node-slow"),
        ("one", {"client": "::/64", "client_percent": 80}, "greedy-client"),
    ],
)
def test_the_cluster_has_one_cause_for_it(nodes, client, code):
    first, others = recorded("slow-node")
    (slow,) = diagnose(first, others).causes
    statuses = diagnose(first, others).statuses
    for node in statuses if nodes == "all" else slow.nodes:
        (traffic,) = (traffic for traffic in statuses[node]["traffic"] if traffic["service"] in slow.services)
        traffic["slowdown"] = {"usual_seconds": 0.04, "now_seconds": 2, **client}
    assert [cause.code for cause in diagnose(first, others).causes] == [code]
