# SPDX-License-Identifier: Apache-2.0
"""The plans of a website's visitors."""

from collections import Counter

from farmd.lab import visits
from farmd.lab.plan import CROWD_ADDRESSES, PROXY_ADDRESSES
from farmd.lab.visits import RequestKind


def test_a_seed_gives_one_plan_in_the_order_of_time():
    first, again, other = (list(visits.until(20, visits.ordinary(seed=seed))) for seed in (1, 1, 2))

    assert first == again != other
    assert [visit.at_s for visit in first] == sorted(visit.at_s for visit in first)


def test_ordinary_visitors_ask_for_everything_from_all_addresses():
    plan = list(visits.until(60, visits.ordinary()))

    assert {request.kind for visit in plan for request in visit.requests} == set(RequestKind)
    assert {visit.source for visit in plan} == {*CROWD_ADDRESSES, *PROXY_ADDRESSES}
    assert len({(visit.visitor, visit.source) for visit in plan}) == len({visit.visitor for visit in plan})


def test_browsers_come_at_their_rate_and_each_leaves_after_its_stay():
    plan = list(visits.until(100, visits.browsers(150, [visits.page()], present=150, stay_s=15)))
    first_s = {visit.visitor: visit.at_s for visit in reversed(plan)}

    assert 14_500 < len(plan) < 15_500
    assert 14 < max(visit.at_s - first_s[visit.visitor] for visit in plan) < 15


def test_a_proxy_is_as_many_visitors_as_it_has_addresses():
    asked = Counter(visit.visitor for visit in visits.until(10, visits.proxy(100, [visits.page()])))

    assert len(asked) == len(PROXY_ADDRESSES)
    assert min(asked.values()) > 400


def test_as_many_tabs_are_open_at_any_time_as_were_asked_for():
    plan = list(visits.until(100, visits.tabs(RequestKind.WEBSOCKET, 7, stay_s=30)))

    for now_s in (6, 31, 64, 99):
        assert sum(visit.at_s <= now_s < visit.at_s + visit.requests[0].hold_s for visit in plan) == 7
