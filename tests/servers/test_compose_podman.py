# SPDX-License-Identifier: Apache-2.0
"""The main path of a Compose file, with Podman."""

import pytest

from farmd.lab.plan import VIP
from tests.servers import stacks
from tests.servers.database import get_power, lose_power, wait_state
from tests.servers.stacks import FOLDER, Shoppers, compose, containers, ctl, orders, page

pytestmark = pytest.mark.lab


def test_it_is_protected_fails_over_is_updated_and_is_given_back(make_servers, package):
    lab = stacks.cluster(make_servers, package, "podman")
    compose(lab, "node1", "up --detach --wait")
    assert page(lab, "/cgi-bin/order?1", address="10.77.0.11") == "ordered\n"

    ctl(lab, "node1", f"module add compose {FOLDER} --vip {VIP} --with node2 --yes")
    stacks.healthy(lab)
    with Shoppers(lab) as shoppers:
        lose_power(lab, "node1")
        wait_state(lab, "node2", "ALONE (Ready)", 240, "shop")
        shoppers.wait_served()
        get_power(lab, "node1")
        stacks.healthy(lab, "node2")
        assert containers(lab, "node1") == []

        stacks.write(lab, {"www/index.html": "2\n"})
        ctl(lab, "node1", f"deploy {FOLDER} --yes")
        assert page(lab) == "2\n"

        lab.link_down("node2")
        wait_state(lab, "node1", "ALONE (Ready)", 240, "shop")
        lab.link_up("node2")
        stacks.healthy(lab)
        shoppers.wait_served()
        assert containers(lab, "node2") == []

    ctl(lab, "node1", "module remove shop --yes")
    assert containers(lab, "node1") != []
    compose(lab, "node1", "up --detach --wait")
    assert {1, *shoppers.acknowledged} <= orders(lab, address="10.77.0.11")
