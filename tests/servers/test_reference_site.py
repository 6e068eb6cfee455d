# SPDX-License-Identifier: Apache-2.0
"""The one list of the reference site's promises. Each runs with all defaults, and again with the proxy before the site.

The tests of each way share one cluster. `make acceptance` runs the first promise, without the proxy.
"""

import json
import math
import time

import pytest

from farmd.config import edit
from farmd.lab import pool, visits
from farmd.lab.plan import CRAWLER_ADDRESS, CROWD_ADDRESSES
from farmd.lab.pool import PoolFault
from farmd.lab.visits import PlannedVisit, RequestKind
from tests.support import proxied_site
from tests.support.reference_site import (
    assert_chromium_leaves_a_failing_node,
    cloned_site,
    edit_module,
    failed,
    form_site,
    share_changes,
)

pytestmark = pytest.mark.lab

STREAMS = (RequestKind.WEBSOCKET, RequestKind.EVENTS)
LEFT_OVER = "ss -Htnipo state connected exclude time-wait sport = :443"


@pytest.fixture(scope="module", params=["direct", "proxied"])
def is_proxied(request):
    return request.param == "proxied"


def form_proxied_site(lab, package):
    proxied_site.put_proxy_before(form_site(lab, package))


@pytest.fixture(scope="module")
def shared_site(is_proxied):
    with cloned_site(form_proxied_site, proxied_site.PACKAGES) if is_proxied else cloned_site() as site:
        yield site


@pytest.fixture
def site(shared_site, is_proxied):
    shared_site.forget_faults()
    if is_proxied:
        proxied_site.wait_proxied(shared_site)
    return shared_site


def status_of(site, node):
    """Return what `farmctl status` tells a person. It has the counts of all nodes."""
    return json.loads(site.lab.server(node).run(["farmctl", "--json", "status"]).stdout)["data"]


def causes_of(site, node):
    data = json.loads(site.lab.server(node).run(["farmctl", "--json", "top"]).stdout)["data"]
    return {cause["code"] for cause in data["causes"]}


def served_sources(site, sources):
    plan = [PlannedVisit(0, str(source), source, (visits.page(0),)) for source in sources]
    with site.crowd(plan, timeout_s=5) as crowd:
        return {view.source for view in crowd.all_views() if view.is_served}


def verdicts_until(site, nodes, end_s):
    """Return whether these nodes called the cluster healthy, as often as they were asked until then."""
    verdicts = []

    def has_ended():
        verdicts.extend(status_of(site, node)["healthy"] for node in nodes)
        return time.monotonic() >= end_s

    site.farm.wait("the time is over", has_ended, seconds=end_s - time.monotonic() + 60)
    return verdicts


@pytest.mark.real_time
def test_chromium_on_a_node_that_begins_to_answer_500_gets_good_pages_again_within_5_s(site, is_proxied):
    assert_chromium_leaves_a_failing_node(site, is_proxied=is_proxied)


def test_an_address_stays_on_one_node_over_all_its_connections(site):
    """The default answer to `init` says that the site keeps sessions on its nodes."""
    with site.crowd(visits.passers_by(20, [visits.page()], keep_s=0, sources=CROWD_ADDRESSES[:40])) as crowd:
        views = crowd.next_views(200)

    assert (failed(views), {view.node for view in views}) == ([], set(site.nodes))
    assert len({(view.source, view.node) for view in views}) == len({view.source for view in views})


def test_a_drain_ends_only_when_the_nodes_slow_pages_have_ended(site):
    node = site.nodes[-1]
    with site.crowd(visits.passers_by(20, [visits.page(0)], keep_s=0)) as crowd:
        sources = list({view.source for view in crowd.next_views(60) if view.node == node})
    # Behind the proxy, two of three come through another node.
    plan = [PlannedVisit(0, str(source), source, (visits.page(20),), keep_s=0) for source in sources[:2]]
    at_work = "ss -Htn state established sport = :8000 | wc -l"

    with site.crowd(plan, timeout_s=60) as crowd:
        site.farm.wait("it works on them", lambda: int(site.run(node, at_work)) >= len(plan))
        try:
            site.run(node, f"farmctl drain {node} --wait 60")
            drained_s = time.monotonic()
            views = crowd.all_views()
        finally:
            site.run(node, f"farmctl undrain {node}")

    assert [(view.status, view.node) for view in views] == [(200, node)] * 2
    assert drained_s >= max(view.began_s for view in views) + 20


def test_a_block_refuses_its_client_until_it_is_removed(site):
    blocked, other = CROWD_ADDRESSES[:2]
    site.run("node1", f"farmctl block {blocked}")
    try:
        assert served_sources(site, [blocked, other]) == {other}
    finally:
        site.run("node2", f"farmctl block --remove {blocked}")
    assert served_sources(site, [blocked, other]) == {blocked, other}


def test_the_modules_limits_hold_a_crawler_back_and_status_tells_of_it(site):
    edit_module(site, edit.Set(("client_limits",), {"connections": 1}))
    try:
        assert "clients-limited" not in causes_of(site, "node1")
        with site.crawler():
            site.farm.wait("status tells", lambda: "clients-limited" in causes_of(site, "node1"), seconds=90)
            told = " ".join(site.run("node2", "COLUMNS=300 farmctl status || :").split())
        assert str(CRAWLER_ADDRESS) in told
        assert "farmctl module edit nginx" in told
    finally:
        edit_module(site, edit.Remove(("client_limits",)))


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
            site.run(node, f"farmctl drain {node} --wait 60 || {{ {LEFT_OVER}; exit 1; }}")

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


def test_no_regular_visitor_is_left_on_a_node_that_answers_500_and_the_cluster_is_not_healthy(site, is_proxied):
    """A trial that reaches only one or two visitors must end too. Half of them keep their connections."""
    node = site.nodes[-1]
    keeping = visits.browsers(24, [visits.page()], present=24, stay_s=math.inf, sources=CROWD_ADDRESSES[:24])
    closing = visits.passers_by(24, [visits.page()], keep_s=0, sources=CROWD_ADDRESSES[24:48])

    with site.crowd(visits.together(keeping, closing)) as crowd:
        assert node in {view.node for view in crowd.next_views(200)}
        with site.fault(PoolFault.ERRORS, node):
            site.farm.wait("it knows", lambda: "node-fails-clients" in causes_of(site, node))
            verdicts = verdicts_until(site, [node], time.monotonic() + 130)
            views = crowd.views()

    assert set(verdicts) == {False}
    assert failed(views) == [] if is_proxied else 0 < longest_failure_s(views) < 15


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
