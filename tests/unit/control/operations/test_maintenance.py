# SPDX-License-Identifier: Apache-2.0
"""`suspend` and `resume` beside nodes that are old, silent, or do not start."""

from types import SimpleNamespace

import pytest

from farmd.base.findings.catalogue.maintenance import CANNOT_HOLD, SUSPENSION_FAILED
from farmd.control.operations import clock
from farmd.control.operations.apps.maintenance import hold, is_suspended, resume, suspend
from farmd.control.operations.progress import run
from tests.raising import raises_kind


class FakeCluster:
    """Two nodes that follow each phase at once, and a clock that only sleeping moves."""

    def __init__(self):
        self.now_s, self.job_ends_s, self.phases = 0.0, 0.0, [("over", 0.0)]
        self.unconfirmed, self.too_old, self.routes_to = {}, [], ["node1"]
        self.fails, self.orders = False, []

    def sleep(self, seconds):
        self.now_s += seconds

    def client(self):
        return self

    def on(self, node):
        return self

    def module(self, application):
        return SimpleNamespace(data={"fails": self.fails})

    def order_module(self, application, verb):
        self.orders.append((verb, self.phases[-1][0]))

    def set_suspension(self, application, phase, what, expected_s):
        self.phases.append((phase, self.now_s))

    def suspension(self, application):
        phase = self.phases[-1][0]
        node = {"has_jobs": self.now_s < self.job_ends_s, "runs": phase != "suspended", "holds": True, "waiting": 0}
        nodes = {name: node | {"serves": name == "node1", "routes_to": self.routes_to} for name in ("node1", "node2")}
        return SimpleNamespace(
            data={"phase": phase, "nodes": nodes, "unconfirmed": self.unconfirmed, "too_old": self.too_old}
        )


@pytest.fixture
def cluster(monkeypatch):
    cluster = FakeCluster()
    monkeypatch.setattr(clock, "now_s", lambda: cluster.now_s)
    monkeypatch.setattr(clock, "sleep", cluster.sleep)
    return cluster


def test_requests_are_held_only_after_a_long_job_and_a_repeat_lets_none_through(cluster):
    cluster.job_ends_s = 300
    run(suspend(cluster, "shop", "release 2", 30))
    assert cluster.phases[-2:] == [("holding", 300), ("suspended", 300)]
    cluster.phases.append(("starting", 300))
    run(suspend(cluster, "shop", "release 2", 30))
    assert [phase for phase, _ in cluster.phases[-3:]] == ["starting", "holding", "suspended"]


def test_a_hold_alone_waits_for_no_job_and_stops_nothing(cluster):
    cluster.job_ends_s = 300
    run(hold(cluster, "shop", "release 2", 30))
    assert run(resume(cluster, "shop", 20))
    assert cluster.phases[1:] == [("holding", 0), ("starting", 0), ("over", 0)]


def test_a_module_that_was_given_up_starts_again_on_each_suspended_node(cluster):
    cluster.fails = True
    assert run(suspend(cluster, "shop", "release 2", 30)) == {"node1", "node2"}
    assert run(resume(cluster, "shop", 20))
    assert cluster.orders == [("start", "suspended")] * 2


def test_an_old_node_refuses_the_suspension_before_any_change(cluster):
    cluster.too_old = ["node3"]
    with raises_kind(CANNOT_HOLD):
        run(suspend(cluster, "shop", "release 2", 30))
    assert not is_suspended(cluster, "shop")


def test_a_living_node_that_never_answers_fails_the_suspension_before_any_hold(cluster):
    cluster.unconfirmed = {"node3": "no answer"}
    with raises_kind(SUSPENSION_FAILED):
        run(suspend(cluster, "shop", "release 2", 30))
    assert run(resume(cluster, "shop", 20))
    assert {phase for phase, _ in cluster.phases} == {"over", "finishing"}


@pytest.mark.parametrize(("routes_to", "is_served"), [(["node1"], True), (["node1", "node2"], False), ([], False)])
def test_the_hold_lasts_while_a_proxy_would_route_to_a_node_that_does_not_serve(cluster, routes_to, is_served):
    cluster.phases, cluster.routes_to = [("suspended", 0)], routes_to
    assert run(resume(cluster, "shop", 20)) is is_served
    assert cluster.phases[-1] == ("over", pytest.approx(0 if is_served else 20, abs=0.2))
    assert run(resume(cluster, "shop", 20))
