# SPDX-License-Identifier: Apache-2.0
"""A stack of release 7227c079 goes through the upgrade, and then gets its own names and its left-out folder."""

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.released import recordings
from tests.servers import stacks
from tests.servers.stacks import FOLDER, Shoppers, compose, containers, ctl, orders, sh

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]


def primary(lab):
    return next(node for node in ("node1", "node2") if containers(lab, node))


def test_it_serves_through_the_upgrade_and_its_next_release_has_all_its_data(make_servers, package):
    lab = stacks.cluster(make_servers, recordings.package("7227c079"), "docker")
    stacks.write(lab, {"compose.override.yaml": "services: {web: {volumes: ['/usr/local/parcels:/parcels']}}\n"})
    sh(lab, "node2", "mkdir /usr/local/parcels")
    compose(lab, "node1", "up --detach --wait")
    ctl(lab, "node1", f"module add compose {FOLDER} --vip {VIP} --with node2 --yes")
    stacks.healthy(lab)
    lab.server("node1").path("/var/tmp/new.deb").write_bytes(package.read_bytes())

    with Shoppers(lab) as shoppers:
        ctl(lab, "node1", "upgrade /var/tmp/new.deb")
        shoppers.wait_served()
        node = primary(lab)
        sh(lab, node, "docker exec farm-shop-web-1 sh -c 'echo 1 >/parcels/one'")
        Farm(lab).wait("it is told", lambda: "container-data-not-mirrored" in stacks.problems(lab, node), seconds=90)

        ctl(lab, "node1", f"deploy {FOLDER} --yes")
        stacks.healthy(lab)
        ctl(lab, "node1", "switchover shop")
        shoppers.wait_served()

    assert containers(lab, primary(lab), "--all") == ["shop-database", "shop-web-1", "shop-worker-1"]
    assert (containers(lab, node, "--all"), set(shoppers.acknowledged) <= orders(lab)) == ([], True)
    assert sh(lab, primary(lab), "docker exec shop-web-1 cat /parcels/one") == "1\n"
