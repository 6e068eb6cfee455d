# SPDX-License-Identifier: Apache-2.0
"""A node's share follows what its clients get. `bench.balancers` measures how many of them notice."""

from contextlib import contextmanager
from dataclasses import replace

import pytest

from farmd.lab.connections import Connections
from farmd.lab.crowd import PLAIN, TLS_KEEP_ALIVE, Crowd
from farmd.lab.farm import FULL_WEIGHT
from farmd.lab.plan import CROWD_ADDRESSES, POOL_GROUP, POOL_PORT, POOL_TLS_GROUP
from farmd.lab.pool import BROKEN_PAGE, PoolFault
from farmd.lab.pool_site import PoolSite, group_of

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = ("node1", "node2", "node3")
RATE = 180
"""A third of it overloads a slow node, and half of it no healthy one."""
PATIENCE_S = 120
SLOW = "node-slow"
FAILS = "node-fails-clients"
"""Also of a slow node, once its clients wait for over a second."""


@pytest.fixture(scope="module")
def shared_site(module_farm):
    site = PoolSite(module_farm(clients=1, pool=True))
    site.add_tls_module()
    return site


@pytest.fixture
def site(shared_site):
    for group in (POOL_GROUP, POOL_TLS_GROUP):
        shared_site.farm.wait_full_shares(group)
    return shared_site


def data_of_events(farm, node, kind, after):
    return [event["data"] for event in farm.events(node, after=after) if event["type"] == kind]


@contextmanager
def nothing_moves(farm):
    before = {node: farm.last_event(node) for node in NODES}
    yield
    assert [one for node in NODES for one in data_of_events(farm, node, "share.adjusted", before[node])] == []
    assert all(farm.has_full_share(node, group) for node in NODES for group in (POOL_GROUP, POOL_TLS_GROUP))


def test_nothing_moves_when_all_nodes_are_slow(site):
    with nothing_moves(site.farm), site.fault(PoolFault.SLOW, *NODES), site.crowd(60) as crowd:
        views = crowd.next_views(500)

    assert {view.text for view in views if view.is_served} == set(NODES)


@pytest.mark.parametrize("pattern", [PLAIN, TLS_KEEP_ALIVE], ids=["plain", "tls"])
def test_one_client_among_others_that_provokes_errors_moves_nothing(site, pattern):
    """All of its requests are on one connection, and so on one node, where they outnumber the others."""
    provoking = replace(pattern, path=BROKEN_PAGE, requests=600, pause_s=0.005, idle_s=0, timeout_s=30)
    with nothing_moves(site.farm), site.crowd(90, pattern) as crowd:
        crowd.next_views(270)  # A node whose only client fails must shed, as behind a CDN.
        with Crowd(site.visitors_namespace, 200, provoking, sources=CROWD_ADDRESSES[:1], count=600) as client:
            errors = client.all_views()
        views = crowd.next_views(180)

    assert {(view.status, view.text) for view in errors} == {(500, errors[0].text)}
    assert {view.text for view in views if view.is_served} == set(NODES)


@pytest.mark.parametrize(
    ("fault", "pattern", "node", "codes"),
    [
        pytest.param(PoolFault.SLOW, PLAIN, "node1", {SLOW, FAILS}, id="slow"),
        pytest.param(PoolFault.FROZEN, PLAIN, "node2", {SLOW, FAILS}, id="frozen"),
        pytest.param(PoolFault.ERRORS, PLAIN, "node3", {FAILS}, id="errors"),
        pytest.param(PoolFault.ERRORS, TLS_KEEP_ALIVE, "node1", {FAILS}, id="tls-errors"),
    ],
)
def test_a_bad_node_loses_its_share_says_why_and_gets_it_back(site, fault, pattern, node, codes):
    farm = site.farm
    group = group_of(pattern)
    before = farm.last_event(node)

    def others_serve():
        """A node that is on trial keeps a few clients."""
        views = crowd.next_views(RATE)
        return (
            sum(view.is_served for view in views) > 0.97 * RATE and sum(view.text == node for view in views) < RATE / 5
        )

    def says_why():
        return codes & farm.problems(node).keys() and any(
            one["group"] == group and one["percent"] < 100 and one["cause"] for one in farm.status(node)["balancing"]
        )

    with Connections(farm.lab.plan, 24, period_s=2, ports=(POOL_PORT,)) as held, site.crowd(RATE, pattern) as crowd:
        assert node in {view.text for view in crowd.next_views(RATE)}
        with site.fault(fault, node):
            farm.wait(f"{node} says why", says_why)
            farm.wait("visitors are served, and few by the bad node", others_serve)

        farm.wait("its share is back", lambda: farm.has_full_share(node, group), seconds=PATIENCE_S)
        farm.wait("its problem is gone", lambda: codes.isdisjoint(farm.problems(node)))
        assert node in {view.text for view in crowd.next_views(RATE) if view.is_served}
        tally = held.tally()

    # Only a node that fails its clients resets connections, and it tells of each.
    told = sum(reset["count"] for reset in data_of_events(farm, node, "connections.reset", before))
    assert (tally.lost_except(node), tally.strays) == (0, 0)
    assert tally.lost <= told
    if fault is not PoolFault.SLOW and not pattern.is_tls:
        assert tally.lost > 0

    assert group in {one["group"] for one in data_of_events(farm, node, "share.adjusted", before)}


def test_the_users_weight_is_the_ceiling_also_across_a_restart_of_farmd(site):
    """In the group and on the node that no other test has slowed, since a repeated fault delays the return."""
    farm = site.farm
    ceiling = 80

    def weight():
        return farm.share("node2", POOL_TLS_GROUP)["weight"]

    def is_back():
        assert weight() <= ceiling
        return weight() == ceiling and all(one["percent"] == 100 for one in farm.status("node2")["balancing"])

    farm.lab.api("node1").set_weight("node2", ceiling, POOL_TLS_GROUP)
    try:
        farm.wait("the weight is set", lambda: weight() == ceiling)
        with site.crowd(RATE, TLS_KEEP_ALIVE) as crowd:
            with site.fault(PoolFault.ERRORS, "node2"):
                farm.wait("farmd has lowered it", lambda: weight() < ceiling)
                farm.lab.kill_daemon("node2")
            farm.lab.start("node2")

            farm.wait("the user's weight is back", is_back, seconds=PATIENCE_S)
            assert "node2" in {view.text for view in crowd.next_views(4 * RATE)}
            assert weight() <= ceiling
    finally:
        farm.lab.api("node1").set_weight("node2", FULL_WEIGHT, POOL_TLS_GROUP)
