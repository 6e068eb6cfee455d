# SPDX-License-Identifier: Apache-2.0
"""A queue is an overload, a few slow pages are none, and only a client far ahead of all others is named."""

import pytest

from farmd.diagnosis import diagnose
from farmd.model.networks import pack_network
from farmd.model.traffic import WAITS_MS
from farmd.traffic.history import TrafficPoint
from farmd.traffic.overload import greedy_client, slowdown
from tests.support.diagnosing import recorded

CALM = TrafficPoint(requests=50, waited_s=2)
QUEUED = TrafficPoint(requests=100, waited_s=200)


def recent(quick, late):
    answers = [{64: quick, 2048: late}.get(wait_ms, 0) for wait_ms in WAITS_MS]
    return {"seconds": 10, "answers_by_time": answers, "response_seconds": 0.04 * quick + 2 * late, "waiting": 0}


def test_a_queue_stays_an_overload_however_long_it_lasts():
    assert slowdown(recent(0, 1000), [CALM, *[QUEUED] * 300]) == {"usual_seconds": 0.04, "now_seconds": 2}


@pytest.mark.parametrize(
    ("quick", "late", "history"),
    [(0, 0, [CALM]), (0, 10, [CALM]), (600, 400, [CALM]), (0, 1000, [QUEUED]), (0, 1000, [])],
    ids=["idle", "few slow pages", "most are quick", "always so", "unknown"],
)
def test_what_is_no_overload(quick, late, history):
    assert slowdown(recent(quick, late), history) is None


@pytest.mark.parametrize(
    ("busy", "named"),
    [
        ({"203.0.113.7": 100}, ("203.0.113.7", 50)),
        ({f"2001:db8::{n}": 3 for n in range(100)}, ("2001:db8::/64", 75)),
        ({"203.0.113.7": 20}, None),
        ({"203.0.113.7": 500, "203.0.113.8": 400}, None),
        ({"198.51.100.1": 900}, None),
    ],
)
def test_who_is_greedy(busy, named):
    rates = {f"192.0.2.{n}": 2 for n in range(50)} | busy
    clients = [{"address": address, "packets_per_second": rate} for address, rate in rates.items()]
    assert greedy_client(clients, {pack_network("198.51.100.0/24")}) == named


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
