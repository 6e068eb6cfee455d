# SPDX-License-Identifier: Apache-2.0
"""With the default affinity, a CDN's two addresses bring more requests than one node can answer."""

from collections import defaultdict

import pytest

from farmd.lab import render, visits
from farmd.lab.crowd import PlannedCrowd
from farmd.lab.plan import CROWD_ADDRESSES, POOL_TLS_GROUP, POOL_TLS_PORT, VIP
from farmd.lab.pool import PoolFault
from farmd.lab.pool_site import PoolSite

pytestmark = [pytest.mark.root, pytest.mark.lab]

NODES = {"node1", "node2", "node3"}


def by_address(home):
    return render.pool_module_toml(home).replace('affinity = "client-ip-port"\n', "")


def wait_parted(farm, crowd, nodes):
    """Wait until each address is served by a node of its own among `nodes`, and return them by address."""
    homes = defaultdict(set)

    def are_parted():
        homes.clear()
        views = crowd.next_views(150)
        for view in views:
            homes[view.source].add(view.node)
        used = set().union(*homes.values())
        is_steady = [len(of_address) for of_address in homes.values()] == [1, 1]
        return all(view.is_served for view in views) and is_steady and len(used) == 2 and used <= nodes

    farm.wait(f"two of {nodes} serve one address each", are_parted, seconds=90)
    return {address: node for address, (node,) in homes.items()}


def test_two_addresses_on_one_node_part_and_only_the_one_on_a_failing_node_moves_on(make_farm):
    farm = make_farm(clients=1, pool=True)
    site = PoolSite(farm)
    farm.add_module(POOL_TLS_GROUP, by_address)
    farm.wait_full_shares(POOL_TLS_GROUP)
    api = farm.lab.api("node1")
    answers = {source: api.explain(str(source), vip=str(VIP), vport=POOL_TLS_PORT) for source in CROWD_ADDRESSES}
    sources = [source for source, answer in answers.items() if answer.data["owner"] == "node2"][:2]
    plan = visits.proxy(130, [visits.page(0.04)], sources=sources)

    with PlannedCrowd(site.visitors_namespace, plan, port=POOL_TLS_PORT, is_tls=True, timeout_s=10) as crowd:
        homes = wait_parted(farm, crowd, NODES)
        assert "node2" in homes.values()
        assert "share.address_moved" in {event["type"] for event in farm.events("node2")}

        with site.fault(PoolFault.ERRORS, "node2"):
            farm.wait("it has failed", lambda: "node-fails-clients" in farm.problems("node2"))
            later = wait_parted(farm, crowd, NODES - {"node2"})
        assert [homes[source] for source in sources if later[source] != homes[source]] == ["node2"]
