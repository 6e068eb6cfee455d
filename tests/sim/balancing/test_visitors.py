# SPDX-License-Identifier: Apache-2.0
"""What the lab's visitors get, who keep their connections and may come through a CDN."""

from math import inf

import pytest

from farmd.lab import visits
from farmd.lab.plan import CROWD_ADDRESSES, PROXY_ADDRESSES
from tests.sim.balancing.site import Site

PAGE = [visits.page(0.04)]
FAULTS = {"slow": {"work_s": 0.1}, "frozen": {"frozen_until_s": inf}, "errors": {"error_rate": 1}}
AFFINITIES = pytest.mark.parametrize("has_sessions", [False, True], ids=["client-ip-port", "client-ip"])


@pytest.fixture(params=[1, *(pytest.param(seed, marks=pytest.mark.long) for seed in (2, 3, 4))])
def seed(request):
    return request.param


def site_with(plan, seed, has_sessions):
    return Site(seed, rate=0, has_sessions=has_sessions, patience_s=3.0).invite(plan)


def busiest(site):
    return max(site.nodes, key=lambda node: node.balancer.tallies(node.own)[0][2].total)


@pytest.mark.parametrize(
    ("fault", "has_sessions", "most_failed"),
    [
        ("slow", False, 0),
        ("frozen", False, 20),
        ("errors", False, 60),
        ("slow", True, 60),
        ("frozen", True, 60),
        ("errors", True, 120),
    ],
)
def test_browsers_leave_a_bad_node(seed, fault, has_sessions, most_failed):
    site = site_with(visits.browsers(150, PAGE, present=150, stay_s=15, seed=seed), seed, has_sessions).run(3.5)
    vars(site.nodes[2]).update(FAULTS[fault])
    assert sum(site.run(12.5).failed) <= most_failed
    assert {node for _, node, _ in site.moves} == {2}


@AFFINITIES
def test_a_cdn_leaves_a_failing_node_and_only_good_answers_clear_it(seed, has_sessions):
    site = site_with(visits.proxy(60, PAGE, seed=seed), seed, has_sessions).run(4)
    victim = busiest(site)
    victim.error_rate = 1
    assert site.run(3).percents[site.nodes.index(victim)] <= 2
    for _ in range(60):
        assert not site.run(1).is_healthy
    assert sum(site.failed) < 0.03 * len(site.times)


@AFFINITIES
def test_errors_that_follow_their_client_end_the_moves(seed, has_sessions):
    plan = visits.proxy(10, [visits.page(0.001)], sources=PROXY_ADDRESSES[:1], seed=seed)
    site = site_with(plan, seed, has_sessions)
    site.broken_for = PROXY_ADDRESSES
    site.run(70)
    assert site.percents == [100] * 3
    assert len({node for _, node, _ in site.moves}) == 1
    # From the first move: while the client fails on two nodes at once, neither may move it.
    assert site.moves[-1][0] - site.moves[0][0] < 10
    assert [percent for _, _, percent in site.moves] == [2, 100]
    assert not site.is_healthy

    site.broken_for = ()
    assert site.run(4).is_healthy


@AFFINITIES
def test_the_visitors_of_a_healthy_site_move_nothing(seed, has_sessions):
    site = site_with(visits.ordinary(seed=seed), seed, has_sessions)
    site.is_varied = True
    assert (site.run(60).moves, sum(site.failed)) == ([], 0)


@pytest.mark.long
def test_a_favicon_does_not_hide_its_pages_error_and_no_visitor_is_left_on_the_node(seed):
    site = site_with(visits.ordinary(seed=seed), seed, has_sessions=True).run(20)
    site.nodes[2].error_rate = 1
    assert site.run(3).percents[2] <= 2
    failed = sum(site.run(2).failed)
    for _ in range(160):
        assert not site.run(1).is_healthy
    assert sum(site.failed) - failed < 0.01 * len(site.times)

    site.nodes[2].error_rate = 0
    assert site.run(300).is_healthy
    assert site.percents == [100] * 3
    assert 2 in map(site.owner_of, CROWD_ADDRESSES)


@pytest.mark.parametrize("seed", range(8))
def test_a_node_with_few_of_the_visitors_notices_its_errors_within_three_seconds(seed):
    """With 14 addresses, few seconds have eight clients, and the good answers from before the fault outvote errors."""
    site = site_with(visits.ordinary(seed=seed), seed, has_sessions=True)
    for number, address in enumerate((*CROWD_ADDRESSES, *PROXY_ADDRESSES)):
        site.send_to(address, 2 if number < 14 else number % 2)
    site.run(9).nodes[2].error_rate = 1

    assert site.run(3).percents == [100, 100, 2]
