# SPDX-License-Identifier: Apache-2.0
"""From readings of the meter to rates, totals and histories."""

import json
from dataclasses import replace

import pytest

from farmd.model.measured.traffic import NO_TRAFFIC, RuleTraffic
from farmd.status.traffic.history import POINTS, ClusterHistory, TrafficPoint, TrafficRecorder, sum_of_series
from farmd.status.traffic.ledger import TrafficLedger
from farmd.status.traffic.rates import count_text, percent_text, rates_of, time_text

PAGES = RuleTraffic(5, 100, 900, answers=(*[0] * 5, 10, *[0] * 9), waited_us=200_000)
"""Ten answers of 20 ms."""


class Node:
    def __init__(self):
        self.recorder = TrafficRecorder(5)
        self.ledger = TrafficLedger({1: "web", 2: "web", 3: "dns"}, [self.recorder], logged_rules={2})
        self.counters = dict.fromkeys((1, 2, 3), RuleTraffic(9999, 9999, errors=9999))  # Of an earlier farmd.
        self.now_s = 999
        self.run(1, {})

    def run(self, seconds, each_second, lines=None, **logged):
        for _ in range(seconds):
            self.now_s += 1
            self.counters = {rule: one + each_second.get(rule, NO_TRAFFIC) for rule, one in self.counters.items()}
            self.ledger.add(self.now_s, self.counters, logged, lines or {})
        return self


def test_a_service_is_the_sum_of_its_rules_and_an_idle_one_leaves_the_status():
    node = Node().run(30, {1: PAGES, 2: PAGES})
    rates = rates_of(node.ledger.recent())
    assert (rates.connections_per_second, rates.requests_per_second, rates.bytes_per_second) == (10, 20, 2000)
    assert (rates.response_mean_seconds, rates.response_p95_seconds) == pytest.approx((0.02, 0.0312))
    assert rates_of(node.run(10, {}).ledger.recent()) == rates_of([])
    assert node.run(60, {}).ledger.recent() == []
    assert [one["connections"] for one in node.ledger.totals()] == [300, 0]


def test_the_share_of_udp_goes_by_bytes():
    one, other = (Node().run(3, {3: RuleTraffic(bytes_in=size)}).ledger.recent() for size in (100, 300))
    assert rates_of(one).share_of(rates_of(one + other)) == 0.25


@pytest.mark.parametrize(("later_s", "errors"), [(0, 10), (3, 10), (60, 14)])
def test_an_error_that_kernel_and_log_both_show_counts_once(later_s, errors):
    node = Node().run(1, {1: RuleTraffic(errors=4)}).run(later_s, {}).run(2, {}, web=5)
    assert node.ledger.totals()[0]["errors"] == errors


PLAIN = replace(PAGES, statuses=10)


@pytest.mark.parametrize(
    ("traffic", "lines", "shown", "is_silent"),
    [
        ({1: PLAIN}, 0, "0%", False),
        ({2: PAGES}, 10, "0%", False),
        ({1: PLAIN, 2: PAGES}, 20, "0%", False),
        ({1: PLAIN, 2: PAGES}, 5, "0%", False),
        ({2: PAGES}, 0, "", True),
        ({1: PLAIN, 2: PAGES}, 10, "", True),
        ({1: PAGES}, 0, "", False),
        ({2: replace(PAGES, connections=0)}, 0, "", False),
    ],
    ids=["plain", "TLS", "both", "only TLS logged", "no lines", "only redirects logged", "not HTTP", "WebSockets"],
)
def test_no_errors_are_shown_only_if_statuses_were_seen(traffic, lines, shown, is_silent):
    node = Node().run(30, traffic, {"web": lines})

    assert percent_text(rates_of(node.ledger.recent()).error_ratio) == shown
    assert node.ledger.silent_logs() == ["web"] * is_silent


def test_errors_that_were_seen_are_shown_also_if_most_statuses_were_not():
    node = Node().run(30, {1: replace(PLAIN, errors=10), 2: PAGES})

    assert rates_of(node.ledger.recent()).error_ratio == 0.5


def test_a_buffered_log_is_not_silent_but_one_that_has_stopped_is():
    node = Node()
    for _ in range(3):
        assert node.run(1, {2: PAGES}, {"web": 3000}).run(300, {2: PAGES}).ledger.silent_logs() == []

    assert node.run(900, {2: PAGES}).ledger.silent_logs() == ["web"]
    assert node.run(10, {2: PAGES}, {"web": 10}).ledger.silent_logs() == []


def test_a_history_survives_a_restart_with_a_gap_and_is_bounded():
    node = Node().run(2000, {1: PAGES})
    again = TrafficRecorder(5, json.loads(json.dumps(node.recorder.packed())))
    again.add(node.now_s + 11, 1, {"web": TrafficPoint(3)})
    points = again.as_data(node.now_s + 15, 15)["services"]["web"]
    assert (points, len(again.packed())) == ([[10, 1000, 0, 0.2], None, [3, 0, 0, 0]], POINTS)


def test_the_history_of_a_dead_node_moves_into_the_past():
    history = ClusterHistory()
    history.update("dead", {"step_seconds": 5, "services": {"web": [[1], [1]]}}, 0)
    history.update("other", {"step_seconds": 5, "services": {"web": [[1], [1], [2], [2]]}}, 11)
    assert [point.requests for point in sum_of_series(history.of("web").values())] == [2, 2, 2, 2]


def test_figures_are_short_and_round_nothing_away():
    assert list(map(count_text, (0, 0.1, 9.96, 999.4, 999.6, 1.2e10))) == ["0", "0.1", "10", "999", "1.0k", "12G"]
    assert list(map(time_text, (None, 1e-5, 0.021, 0.9996, 75))) == ["", "0.1ms", "21ms", "1.0s", "75s"]
    assert list(map(percent_text, (None, 0, 0.001, 1))) == ["", "0%", "<1%", "100%"]
