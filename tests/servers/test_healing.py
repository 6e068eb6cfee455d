# SPDX-License-Identifier: Apache-2.0
"""A short form of `python -m tests.servers.healing`, and a cluster that does without a node."""

import random

import pytest

from farmd.lab.farm import Farm
from tests.servers import healing
from tests.servers.customers import Customers
from tests.servers.database import get_power, lose_power
from tests.servers.shop import open_shop

pytestmark = pytest.mark.lab


def test_status_agrees_with_the_clients_and_the_cluster_heals_after_each_fault(package):
    seed = random.randrange(1 << 32)
    print("seed", seed)
    outcomes = list(healing.run(healing.draw(seed, 4), package))
    assert [outcome for outcome in outcomes if outcome.wrongs] == []


def test_four_servers_survive_two_losses_in_turn_and_take_both_back(package):
    with open_shop(package) as shop, Customers(shop) as customers:
        shop.shorten_wait()
        shop.join_fresh_server(package)
        shop.wait_healthy()

        def voters():
            return [member["name"] for member in Farm(shop).status("node2")["members"] if member["voter"]]

        shop.nodes.remove("node3")
        lose_power(shop, "node3")
        Farm(shop).wait("node3 has no vote", lambda: voters() == ["node1", "node2", "node4"], seconds=90)
        shop.wait_healthy()

        shop.nodes.remove("node1")
        lose_power(shop, "node1")
        customers.wait_served()
        assert shop.check("node2")[0] != 0

        get_power(shop, "node1", "node3")
        shop.nodes += ["node1", "node3"]
        Farm(shop).wait("all vote", lambda: len(voters()) == 4, seconds=120)
        shop.wait_healthy(180)
        customers.wait_served()
