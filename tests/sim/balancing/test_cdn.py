# SPDX-License-Identifier: Apache-2.0
"""With the default affinity, two addresses bring all visitors. Each node can answer 100 requests a second."""

from dataclasses import replace
from math import inf

import pytest

from farmd.lab import visits
from farmd.lab.plan import PROXY_ADDRESSES
from tests.sim.balancing.site import Site

PAGE = [visits.page(0.04)]
BEGIN_S = 2.0
TOGETHER, APART = (0, 0), (0, 1)


@pytest.fixture(params=[1, 2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 9))])
def seed(request):
    return request.param


def site_with(homes, seed):
    site = Site(seed, rate=0, has_sessions=True, patience_s=3.0)
    site.reloads = True
    site.buckets = site.draw.sample(site.buckets, len(site.buckets))
    for address, number in zip(PROXY_ADDRESSES, homes, strict=True):
        site.send_to(address, number)
    return site.run(BEGIN_S)


def add_cdn(site, rate, seed, page=PAGE, **options):
    begin_s = site.now_s
    return site.invite(
        replace(visit, at_s=begin_s + visit.at_s) for visit in visits.proxy(rate, page, seed=seed, **options)
    )


def owners(site):
    return [site.owner_of(address) for address in PROXY_ADDRESSES]


@pytest.mark.parametrize("homes", [TOGETHER, APART], ids=["together", "apart"])
@pytest.mark.parametrize(
    ("fault", "most_failed"),
    [({"error_rate": 1}, 60), ({"work_s": 0.1}, 200), ({"frozen_until_s": inf}, 200)],
    ids=["errors", "slow", "frozen"],
)
def test_the_addresses_leave_a_bad_node_and_each_ends_on_a_node_of_its_own(seed, homes, fault, most_failed):
    site = add_cdn(site_with(homes, seed), 150, seed).run(3.5)
    vars(site.nodes[0]).update(fault)
    site.run(12.5)
    assert sum(site.failed) <= most_failed
    assert sorted(owners(site)) == [1, 2]
    assert {giver for _, giver, _ in site.gifts} == {0}, "no address went to the node of the other"


def test_an_address_leaves_a_failing_node_also_if_it_is_in_the_last_two_percent(seed):
    site = Site(seed, rate=0, has_sessions=True)
    site.reloads = True
    site.send_to(PROXY_ADDRESSES[0], 0)  # Its lowest bucket, which a node gives up last.
    add_cdn(site, 75, seed, sources=PROXY_ADDRESSES[:1]).run(5).nodes[0].error_rate = 1
    assert sum(site.run(5).failed) <= 60


def test_addresses_that_outgrow_their_node_part_once_before_a_request_fails(seed):
    site = add_cdn(site_with(TOGETHER, seed), 60, seed).run(30)
    assert site.gifts == []
    add_cdn(site, 90, seed + 100).run(30)
    assert (len(site.gifts), len(set(owners(site))), site.moves, sum(site.failed)) == (1, 2, [], 0)


def test_addresses_keep_a_node_that_is_only_slow(seed):
    site = add_cdn(site_with(TOGETHER, seed), 70, seed).run(5)
    site.nodes[0].workers = [0.0] * 64
    site.nodes[0].work_s *= 15
    site.run(30)
    assert (site.gifts, site.moves, owners(site)) == ([], [], [0, 0])


def test_addresses_that_were_there_before_farmd_started_are_not_new(seed):
    site = Site(seed, rate=0, has_sessions=True)
    for address in PROXY_ADDRESSES:
        site.send_to(address, 0)
    site.nodes[0].workers = [0.0] * 64
    assert add_cdn(site, 150, seed, [visits.page(0.2)]).run(10).gifts == []


def test_one_address_that_no_node_can_carry_moves_only_when_it_is_failed(seed):
    site = add_cdn(site_with(APART, seed), 130, seed, sources=PROXY_ADDRESSES[:1])
    site.run(30)
    sheddings = {(at_s, number) for at_s, number, percent in site.moves if percent == 2}
    assert {(at_s, giver) for at_s, giver, _ in site.gifts} <= sheddings


def test_no_address_moves_for_a_database_that_slows_all_nodes(seed):
    site = add_cdn(site_with(TOGETHER, seed), 60, seed)
    third = PROXY_ADDRESSES[-1] + 1
    site.send_to(third, 1)
    add_cdn(site, 30, seed, sources=[third]).run(5)
    for node in site.nodes:
        node.workers, node.work_s = [0.0] * 256, 35 * node.work_s
    assert site.run(20).gifts == []


@pytest.mark.parametrize("broken", [(0, 1, 2), (0,)], ids=["all nodes", "one node of a quiet site"])
def test_half_a_second_of_errors_ends_no_session(seed, broken):
    site = add_cdn(site_with(APART, seed), 150 if len(broken) > 1 else 30, seed).run(5)
    for error_rate, seconds in ((1, 0.5), (0, 10)):
        for number in broken:
            site.nodes[number].error_rate = error_rate
        site.run(seconds)
    assert sum(site.failed) > 0
    assert (site.moves, site.gifts) == ([], [])


@pytest.mark.parametrize("rate", [0, 100], ids=["alone", "among others"])
def test_one_visitors_burst_of_broken_pages_takes_no_node_out(seed, rate):
    site = site_with(APART, seed)
    if rate:
        add_cdn(site, rate, seed, [visits.page(0.001)]).run(5)
    site.send_to(visitor := PROXY_ADDRESSES[-1] + 1, 0)
    site.broken_for = [visitor]
    burst = visits.proxy(100, [visits.page(0.001)], sources=[visitor], seed=seed)
    site.invite(replace(next(burst), at_s=begin_s + n / 100) for begin_s in [site.now_s] for n in range(60))
    assert (site.run(10).moves, sum(site.failed)) == ([], 60)
