# SPDX-License-Identifier: Apache-2.0
"""Visitors that keep their connections, on the reference site with all defaults. The tests share one cluster."""

import math
import time

import pytest

from farmd.lab import pool, visits
from farmd.lab.plan import CROWD_ADDRESSES
from farmd.lab.pool import PoolFault
from farmd.lab.visits import RequestKind
from tests.support.reference_site import failed, reference_site, share_changes

pytestmark = pytest.mark.lab

STREAMS = (RequestKind.WEBSOCKET, RequestKind.EVENTS)


@pytest.fixture(scope="module")
def shared_site():
    with reference_site() as site:
        yield site


@pytest.fixture
def site(shared_site):
    shared_site.forget_faults()
    return shared_site


def verdicts_until(site, nodes, end_s):
    """Return whether these nodes called the cluster healthy, as often as they were asked until then."""
    verdicts = []

    def has_ended():
        verdicts.extend(site.farm.status(node)["healthy"] for node in nodes)
        return time.monotonic() >= end_s

    site.farm.wait("the time is over", has_ended, seconds=end_s - time.monotonic() + 60)
    return verdicts


def test_visitors_get_all_that_they_ask_for_and_see_each_fault(site):
    """All nodes have the fault, so that no visitor is moved."""

    def statuses():
        views = crowd.next_views(100)
        return {view.status for view in views if view.kind is RequestKind.PAGE}

    with site.crowd() as crowd:
        site.farm.wait("all tabs are open", lambda: crowd.open_streams().total() == 40)
        site.farm.wait("visitors ask for everything", lambda: {view.kind for view in crowd.views()} == set(RequestKind))
        views = crowd.views()
        assert failed(views) == []
        assert {(view.node, view.release) for view in views if view.kind is RequestKind.PAGE} == {
            (node, "v1") for node in site.nodes
        }
        with site.fault(PoolFault.MAINTENANCE, *site.nodes):
            site.farm.wait("all pages are a 503", lambda: statuses() == {503})
        site.farm.wait("all pages are good", lambda: statuses() == {200}, seconds=120)


def test_websockets_that_gathered_on_one_node_while_the_others_were_away_change_no_share(site):
    """The server pings, and each browser's answer looks like a request that is never answered."""
    full, *away = site.nodes
    sockets = visits.tabs(RequestKind.WEBSOCKET, 200, stay_s=3600)
    pages = visits.passers_by(6, [visits.page()], keep_s=0)
    for node in away:
        site.run(full, f"farmctl drain {node} --wait 60")

    with share_changes(site) as changes, site.crowd(visits.together(sockets, pages)) as crowd:
        try:
            site.farm.wait("one node has all", lambda: crowd.open_streams() == {full: 200}, seconds=60)
        finally:
            site.run(full, "\n".join(f"farmctl undrain {node}" for node in away))
        site.wait_healthy()
        verdicts = verdicts_until(site, site.nodes, time.monotonic() + 3 * pool.HEARTBEAT_S)
        assert crowd.open_streams() == {full: 200}

    assert (changes, set(verdicts), failed(crowd.views())) == ([], {True}, [])
    assert {view.node for view in crowd.views()} == set(site.nodes)


def test_a_drain_under_http2_and_an_open_tab_fails_no_request_and_ends_within_a_minute(site):
    """Only Chromium posts forms: in HTTP/1.1 a request can cross the end of an idle connection, with any server."""
    with site.crowd(visits.ordinary(form_share=0)) as crowd, site.chromium() as tab:
        node = tab.node()
        site.farm.wait("it holds tabs of the crowd", lambda: crowd.open_streams()[node] > 0)
        assert (tab.protocol(), {tab.node(kind) for kind in STREAMS}) == ("h2", {node})

        try:
            site.run(node, f"farmctl drain {node} --wait 60")

            drained_s = time.monotonic()
            site.farm.wait("the tab goes on", lambda: len(tab.pages(drained_s)) >= 8)
            assert [view.node for view in tab.views() if view.kind in STREAMS] == [node, node], "a drain resets nothing"
            assert node not in {view.node for view in crowd.views(drained_s) + tab.views(drained_s)}
            assert failed(crowd.views() + tab.views()) == []
        finally:
            site.run(node, f"farmctl undrain {node}")


def test_a_browser_that_asks_seldom_leaves_a_node_that_answers_500_and_stays_away(site):
    with site.crowd() as crowd, site.chromium(pause_s=4) as tab:
        node = tab.node()
        crowd.next_views(200)

        with site.fault(PoolFault.ERRORS, node):
            fault_s = time.monotonic()
            site.farm.wait("a minute has passed", lambda: len(tab.pages(fault_s)) >= 15, seconds=180)
            pages = tab.pages(fault_s)

    assert len(failed(pages)) <= 4, pages
    assert next(view for view in pages if view.is_served).began_s - fault_s < 15


def test_no_regular_visitor_is_left_on_a_node_that_answers_500_and_the_cluster_is_not_healthy(site):
    """A trial that reaches only one or two visitors must end too. Half of them keep their connections."""
    node = site.nodes[-1]
    keeping = visits.browsers(24, [visits.page()], present=24, stay_s=math.inf, sources=CROWD_ADDRESSES[:24])
    closing = visits.passers_by(24, [visits.page()], keep_s=0, sources=CROWD_ADDRESSES[24:48])

    with site.crowd(visits.together(keeping, closing)) as crowd:
        assert node in {view.node for view in crowd.next_views(200)}
        with site.fault(PoolFault.ERRORS, node):
            site.farm.wait("it knows", lambda: "node-fails-clients" in site.farm.problems(node))
            verdicts = verdicts_until(site, [node], time.monotonic() + 130)
            views = crowd.views()

    assert set(verdicts) == {False}
    assert 0 < longest_failure_s(views) < 15


def longest_failure_s(views):
    """Return the longest time in which one address got nothing but errors."""
    failing_since_s = {}
    longest_s = 0
    for view in views:
        if view.is_served:
            failing_since_s.pop(view.source, None)
        else:
            since_s = failing_since_s.setdefault(view.source, view.began_s)
            longest_s = max(longest_s, view.began_s + view.took_s - since_s)
    return longest_s
