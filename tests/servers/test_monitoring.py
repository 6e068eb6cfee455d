# SPDX-License-Identifier: Apache-2.0
"""Alerts about a database, and the dashboard's queries, in a real Prometheus. The tests are steps, in order."""

import pytest

from tests.metrics.monitored import dashboard_queries, monitored
from tests.metrics.shop import customers, open_shop, standby_behind
from tests.servers import database
from tests.servers.installing import must

pytestmark = pytest.mark.lab


@pytest.fixture(scope="module")
def watched(module_servers, package, tmp_path_factory):
    lab = module_servers(3, clients=1, packages=(*database.PACKAGES, "syncthing"))
    open_shop(lab, package)
    must(lab, "node1", "install -d -o www-data -g www-data /srv/uploads")
    must(lab, "node1", "farmctl module add nginx --name website --uploads /srv/uploads --yes; farmctl status --wait")
    folder = tmp_path_factory.mktemp("monitoring")
    with monitored(lab, folder, "node3") as watched, customers(lab, folder, 10):
        yield watched


def test_a_deployment_and_a_switchover_fire_nothing(watched):
    watched.wait_calm()
    must(watched.lab, "node3", "mkdir /srv/new; seq 9 >/srv/new/index.html; farmctl deploy /srv/new --to /var/www/html")
    watched.farmctl("switchover", "db")
    watched.evaluated('farm_module_serving{module="db", node="node2"} == 1 and on () absent(ALERTS)')
    assert watched.fired() == []


def test_a_standby_that_is_behind_is_named(watched):
    watched.wait_calm()
    with standby_behind(watched.lab):
        watched.leads_to(
            "FarmMirrorNotInSync", "mirror-port-blocked", "node1", "db is on node2 only.*port 7800.*Behind"
        )


def test_a_dead_primary_gives_one_alert_for_its_three_services(watched):
    watched.wait_calm()
    database.lose_power(watched.lab, "node2")
    watched.leads_to("FarmMemberDown", "node-failed", "node2", "Everything is still running node2")


def test_each_query_of_the_dashboard_has_had_something_to_show(watched):
    found = {name: watched.prometheus.since(watched.began_s, query) for name, query in dashboard_queries().items()}

    assert [name for name, series in found.items() if not series] == []
    assert {value for _, value in found["Mirrors A"][0]["values"]} >= {"1", "2"}
    assert {one["values"][-1][1] for one in found["Would it survive a failure? A"]} == {"0"}
    assert {one["values"][-1][1] for one in found["Is it served? A"]} == {"2"}, "at risk"
