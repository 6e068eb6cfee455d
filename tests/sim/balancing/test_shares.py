# SPDX-License-Identifier: Apache-2.0
"""What clients get while shares follow load."""

from math import inf

import pytest

from tests.sim.balancing.site import Site

SLOW = {"work_s": 0.1}
FROZEN = {"frozen_until_s": inf}
ERRORS = {"error_rate": 1}
WELL = {"work_s": 0.02, "frozen_until_s": 0, "error_rate": 0}


@pytest.fixture(params=[1, *(pytest.param(seed, marks=pytest.mark.long) for seed in (2, 3, 4))])
def seed(request):
    return request.param


def make(site, state, *numbers):
    for number in numbers or [-1]:
        vars(site.nodes[number]).update(state)
    return site


@pytest.mark.parametrize(("fault", "most_failed"), [(SLOW, 0), (FROZEN, 60), (ERRORS, 60)])
@pytest.mark.parametrize("kind", [{}, {"nodes": 2, "rate": 150}, {"long_polls": 0.2}])
def test_a_bad_node_sheds_its_clients_and_gets_them_back(seed, kind, fault, most_failed):
    site = make(Site(seed, **kind).run(1), fault).run(19)
    assert sum(site.failed) <= most_failed
    assert sorted(site.times)[len(site.times) * 95 // 100] <= 0.101
    site.rate /= 3
    assert set(make(site, WELL).run(30).percents) == {100}
    assert {node for _, node, _ in site.moves} == {len(site.nodes) - 1}


@pytest.mark.parametrize(
    "kind", [{"rate": 500, "is_varied": True}, {"rate": 3, "long_polls": 0.3}, {"rate": 60, "long_polls": 0.5}]
)
def test_equal_nodes_keep_their_shares(seed, kind):
    assert Site(seed, **kind).run(70).moves == []


def test_bursts_move_nothing(seed):
    site = Site(seed)
    for tenths in range(2, 14, 2):
        site.rate = 1200
        site.run(tenths / 10)
        site.rate = 50
        site.run(4)
    assert max(site.times) > 1
    assert site.moves == []


@pytest.mark.parametrize("heavy", [(0.8, 3.0, 200), (0.8, 0.01, 500), (0.8, 0.01, 200)])
def test_one_heavy_client_among_others_moves_nothing(seed, heavy):
    site = Site(seed, nodes=2, rate=50, long_polls=0.1).run(2)
    site.heavy = heavy
    assert site.run(30).moves == []


@pytest.mark.parametrize("fault", [SLOW, FROZEN, ERRORS])
def test_a_fault_of_all_nodes_moves_nothing(seed, fault):
    site = make(Site(seed).run(3), fault, 0, 1, 2).run(5)
    assert all(site.failed)
    assert make(site, WELL, 0, 1, 2).run(12).moves == []


@pytest.mark.parametrize("fault", [FROZEN, ERRORS])
def test_the_other_nodes_are_not_overloaded(seed, fault):
    site = make(Site(seed, rate=510).run(1), fault).run(40)
    assert site.failed[:2] == [0, 0]
    assert site.nodes[2].balancer.state.is_failing


@pytest.mark.parametrize("fault", [SLOW, ERRORS])
def test_a_short_stall_of_the_others_sends_nobody_back_to_a_bad_node(seed, fault):
    site = make(Site(seed).run(1), fault).run(3)
    make(site, {"frozen_until_s": site.now_s + 0.7}, 0, 1).run(4)
    assert max(percent for _, _, percent in site.moves) <= 16


def test_a_node_that_fails_its_only_client_goes_out(seed):
    site = make(Site(seed, rate=24).run(5), ERRORS)
    while site.percents[2] == 100:
        site.run(0.1)
    own = site.run(0.5).nodes[2].own
    site.buckets = [own.bit_length() - 1, *(one for one in range(60) if not own >> one & 1)]
    assert [percent for _, _, percent in site.run(12).moves] == [2, 0]


def test_half_of_the_weight_stays_whatever_fails(seed):
    site = Site(seed, nodes=5, rate=200).run(1)
    for number in (4, 3, 2, 1):
        assert 250 <= sum(make(site, ERRORS, number).run(4).percents) < 500


def test_sessions_stay_on_a_slow_node_and_leave_one_that_fails_them(seed):
    site = make(Site(seed, rate=60, has_sessions=True).run(1), SLOW).run(20)
    assert make(site, {"frozen_until_s": site.now_s + 1}).run(10).moves == []
    assert make(make(site, ERRORS).run(0.7), {"error_rate": 0}).run(10).moves == []
    assert make(site, ERRORS).run(5).percents[2] <= 2


def test_a_small_node_is_tried_less_and_less_often(seed):
    site = make(Site(seed, rate=240).run(1), {"workers": [0.0]}).run(200)
    early = [move for move in site.moves if move[0] < 100]
    assert len(site.moves) - len(early) < len(early)
    assert site.failed == [0, 0, 0]
