# SPDX-License-Identifier: Apache-2.0
"""Which nodes a proxy leaves out, and what the diagnosis makes of the proxies' counts."""

import random
from collections import Counter
from dataclasses import asdict

import pytest

from farmd.model.measured.proxy import NO_REQUESTS, RequestCounts
from farmd.modules.proxy.routing import DRAWS, NodeOutliers, route
from farmd.status.diagnosis.proxied import ProxiedRequests

NODES = (0, 1, 2)


def ever_ejected(fails, rate=40, seconds=120):
    """Node 0's proxy, with a tenth of the requests spilled. `fails(node, page)` gets a number below 1 for the page."""
    draw = random.Random(1)
    outliers = NodeOutliers()
    ejected = {}
    for step in range(4 * seconds):
        now_s = step / 4
        serving = list(route(dict.fromkeys(NODES, 100), outliers.ejected(now_s), 0, has_canary=False).weights)
        news = dict.fromkeys(NODES, NO_REQUESTS)
        for _ in range(int(rate / 4 + draw.random())):
            page = draw.random()
            node = 0 if 0 in serving and draw.random() > 0.1 else draw.choice(serving)
            if fails(node, page):
                news[node] += RequestCounts(repeated=1)
                node = draw.choice([other for other in serving if other != node])
                news[node] += RequestCounts(lost=1) if fails(node, page) else RequestCounts(answered=1)
            else:
                news[node] += RequestCounts(answered=1)
        outliers.add(now_s, news, {})
        ejected = dict.fromkeys(outliers.ejected(now_s), now_s) | ejected
    return ejected


@pytest.mark.parametrize(("rate", "share", "within_s"), [(40, 1.0, 1), (40, 0.25, 6), (0.5, 1.0, 30)])
def test_a_node_that_fails_alone_is_ejected(rate, share, within_s):
    (ejected,) = ever_ejected(lambda node, page: node == 0 and page < share, rate).items()
    assert ejected[0] == 0
    assert ejected[1] <= within_s


@pytest.mark.parametrize("share", [0.02, 0.3, 1.0])
def test_a_fault_of_all_nodes_ejects_none(share):
    chance = random.Random(2)
    assert ever_ejected(lambda _, page: page < share) == {}
    assert ever_ejected(lambda *_: chance.random() < share) == {}


def test_half_of_the_nodes_stay_and_so_does_the_last():
    assert list(route(dict.fromkeys(NODES, 100), NODES, 0, has_canary=False).weights) == [1, 2]
    assert list(route({0: 100, 1: 0}, [0], 0, has_canary=False).weights) == [0]


def test_a_canary_has_its_share_of_the_draws_and_gets_no_repeats():
    routing = route({0: 100, 1: 11, 2: 100}, (), 0, has_canary=True)
    assert (len(routing.first_choices), Counter(routing.first_choices.values())[1]) == (DRAWS, 5)
    assert routing.weights[1] == 0


def status(standing="up", has_lease=True, **counts):
    """A proxy that has sent 100 good requests to node1, and `counts` to node2."""
    nodes = [
        {"node": "node1", "standing": "up", "recent": asdict(RequestCounts(answered=100))},
        {"node": "node2", "standing": standing, "recent": asdict(RequestCounts(**counts))},
    ]
    nodes = [data | {"waiting": 1, "response_mean_seconds": 0.02} for data in nodes]
    return {"lease": {"valid": has_lease}, "proxies": [{"application": "shop", "seconds": 10, "nodes": nodes}]}


def codes(**statuses):
    return [(found.kind.code, found.subject.nodes) for found in ProxiedRequests("shop", statuses).findings()]


def test_what_several_proxies_see_is_one_finding_and_hidden_failures_are_errors_of_their_node():
    statuses = {"node1": status("fails", repeated=30), "node2": status("fails", repeated=10, answered=40)}
    assert codes(**statuses) == [("node-fails-clients", ("node2",))]
    requests = ProxiedRequests("shop", statuses)
    assert (requests.rates(["node2"]).error_ratio, requests.rates(["node1"]).error_ratio) == (0.5, 0)
    assert (requests.are_served, requests.all_fail) == (True, False)


def test_failures_that_clients_see_are_an_outage_and_a_node_without_a_lease_blames_nobody():
    assert codes(node1=status(lost=1000)) == [("clients-get-errors", ("node2",))]
    assert ProxiedRequests("shop", {"node1": status(lost=1000)}).all_fail
    assert codes(node1=status("unreachable")) == [("application-unreachable", ("node2",))]
    assert codes(node1=status("unreachable", has_lease=False)) == []
