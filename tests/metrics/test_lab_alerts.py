# SPDX-License-Identifier: Apache-2.0
"""Each fault gives one alert in a real Prometheus, with the shipped rules and delays. Planned work gives none."""

import json
import signal
from ipaddress import ip_address

import pytest

from farmd.lab.crowd import TLS_KEEP_ALIVE, Crowd, VisitPattern
from farmd.lab.netns import ProcessRole
from farmd.lab.plan import CROWD_ADDRESSES, POOL_PORT
from farmd.lab.pool import PoolFault
from farmd.lab.pool_site import PoolSite
from tests.lab.application import PORT, LabModule
from tests.lab.conftest import farms
from tests.metrics.monitored import dashboard_queries, dropping, monitored, must

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(600)]
fault = pytest.mark.rotates(2, group="faults")

NODES = ("node1", "node2", "node3")
ALL = "node1, node2 and node3"


@pytest.fixture(scope="module")
def monitoring(tmp_path_factory):
    """The pool keeps each client on its node, as the default affinity does. Under TLS it does not."""
    with farms() as make:
        lab = make(clients=1, console=True, pool=True).lab
        file = lab.plan.home(lab.plan.host("node1")) / "farm.toml"
        file.write_text(file.read_text().replace('"client-ip-port"\ngroup = "pool"', '"client-ip"\ngroup = "pool"'))
        must(lab, "node1", "farmctl", "apply")
        with monitored(lab, tmp_path_factory.mktemp("prometheus")) as watched:
            yield watched


@pytest.fixture(scope="module")
def site(monitoring):
    """The modules come last: they name each node's own folder, and an `apply` would spread node1's."""
    site = PoolSite(monitoring.farm)
    site.add_tls_module()
    return site


@pytest.fixture(scope="module")
def web(site):
    web = LabModule(site.farm, add=False)
    for node in NODES:
        web.add_to(node)
    site.farm.wait_full_shares("web")
    return web


@pytest.fixture
def watched(monitoring, web):
    """Afterwards each query of the dashboard must have worked throughout."""
    monitoring.wait_calm()
    yield monitoring
    for query in dashboard_queries().values():
        monitoring.prometheus.since(monitoring.began_s, query)
    assert [rule["name"] for rule in monitoring.prometheus.rules() if rule["health"] == "err"] == []


def test_the_figures_are_those_of_the_clients(watched, site):
    with Crowd(site.visitors_namespace, 40, VisitPattern(path="/broken", timeout_s=20), count=4) as broken:
        assert [view.status for view in broken.all_views()] == [500] * 4
    heavy = Crowd(site.visitors_namespace, 40, VisitPattern(timeout_s=20), sources=CROWD_ADDRESSES[:1])
    with heavy, site.crowd(10, VisitPattern(timeout_s=20)) as others:
        others.next_views(40)
        top = json.loads(watched.farmctl("top", "--json", "--clients"))["data"]
    views = heavy.all_views() + others.all_views()

    (pool,) = (one for one in top["services"] if one["name"] == "pool")
    busiest = max(pool["nodes"], key=lambda one: one["measured_share"])
    assert (ip_address(top["clients"][0]["address"]), top["clients"][0]["nodes"]) == (
        CROWD_ADDRESSES[0],
        [views[0].text],
    )
    assert (busiest["node"], busiest["measured_share"] > 0.6 > busiest["assigned_share"]) == (views[0].text, True)
    for metric in ("response_duration_seconds_count", "connections_total"):
        watched.prometheus.wait_value(f'sum(farm_service_{metric}{{service="pool"}})', len(views) + 4)
    watched.prometheus.wait_value("sum(farm_service_errors_total)", 4)
    waited_s = watched.prometheus.value('sum(farm_service_response_duration_seconds_sum{service="pool"})')
    assert 0.02 * len(views) <= waited_s <= sum(view.took_s for view in views + broken.all_views())
    assert watched.fired() == []


def test_a_port_that_is_closed_everywhere_pages(watched):
    queries = dashboard_queries()
    with dropping(watched.lab, f"tcp dport {POOL_PORT}", *NODES):
        alert = watched.leads_to("FarmServiceDown", "port-closed", ALL, "pool is down.*a firewall drops it")
        tiles = {
            one["metric"]["service"]: one["value"][1] for one in watched.prometheus.query(queries["Is it served? A"])
        }
    assert (alert["severity"], alert["service"], tiles["pool"], tiles["web"]) == ("critical", "pool", "3", "0")


@fault
def test_ports_that_are_closed_on_one_node_warn_once(watched):
    with dropping(watched.lab, f"tcp dport {{ 80, {POOL_PORT} }}", "node2"):
        watched.leads_to("FarmServiceAtRisk", "port-closed", "node2", "node2 does not answer at .*a firewall")


@fault
def test_a_slow_node_that_keeps_its_sessions_is_named(watched, site):
    with site.crowd(20):
        with site.fault(PoolFault.SLOW, "node3"):
            watched.leads_to("FarmNodeSlow", "node-slow", "node3", "node3 is slower than the other nodes")
        watched.wait_calm()


@fault
def test_errors_under_tls_on_all_nodes_page_while_the_checks_pass(watched, site):
    with site.crowd(20, TLS_KEEP_ALIVE):
        with site.fault(PoolFault.ERRORS, *NODES):
            watched.leads_to("FarmServiceDown", "clients-get-errors", ALL, "pool-tls is down.*server errors")
            watched.evaluated('sum(farm_service_errors_total{service="pool-tls"}) > 100')
        watched.wait_calm()


@fault
def test_errors_on_one_node_warn(watched, site):
    with site.crowd(60, TLS_KEEP_ALIVE):
        with site.fault(PoolFault.ERRORS, "node2"):
            watched.leads_to("FarmServiceAtRisk", "node-fails-clients", "node2", "node2 fails clients of pool-tls")
        watched.wait_calm()


@fault
def test_a_dead_application_warns(watched):
    watched.lab.kill_application("node3")
    try:
        watched.leads_to("FarmApplicationGone", "no-listener", "node3", "node3.* nothing listens on")
    finally:
        watched.farmctl("module", "stop", "web", "--node", "node3")  # The lab would take that nginx for its own.
        watched.lab.start("node3")
        watched.farmctl("module", "start", "web", "--node", "node3")


@fault
def test_a_node_that_is_cut_off_warns_though_it_calls_everything_down(watched):
    for node in NODES[:2]:
        watched.lab.cut(node, "node3")
        watched.lab.cut("node3", node)
    try:
        watched.leads_to("FarmMemberDown", "node-failed", "node3", "node3")
        watched.evaluated('farm_service_state{node="node3", state="down"} == 1')
    finally:
        watched.lab.heal()


@fault
def test_a_lost_quorum_pages_once(watched):
    for node in NODES[1:]:
        watched.lab.link_down(node)
    try:
        assert watched.alert("FarmNoMemberServing")["severity"] == "critical"
        assert "no-lease on node1" in watched.farmctl("top")
    finally:
        watched.lab.heal()


@fault
def test_planned_work_fires_nothing(watched, site):
    with site.crowd(10, VisitPattern(PORT, path="/")):
        watched.farmctl("module", "restart", "web", "--node", "all")
        watched.farmctl("module", "stop", "web", "--node", "node2")
        watched.stays_quiet("module-stopped")
        watched.farmctl("module", "start", "web", "--node", "node2")
        watched.farmctl("drain", "node3")
        watched.lab.send_signal("node3", [ProcessRole.POOL], signal.SIGKILL)
        watched.stays_quiet("node-drained")
        watched.lab.start("node3")
        must(watched.lab, "node3", "farmctl", "node", "leave")
        watched.stays_quiet("node-left")
        watched.lab.start("node3")
        watched.evaluated('farm_up{node="node3"} == 1')
        watched.farmctl("undrain", "node3")
        watched.farmctl("status", "--wait")
    assert watched.fired() == []


@fault
def test_a_check_that_fails_everywhere_warns_while_clients_are_served(watched, web, site):
    """Last, because the module's restarts go on counting."""
    with site.crowd(20, VisitPattern(PORT, path="/")) as crowd:
        crowd.next_views(40)
        for node in NODES:
            (web.run_dir(node) / "sick").touch()
        watched.leads_to("FarmModuleSick", "module-not-serving", ALL, "At risk: web.*503")
        assert all(view.is_served for view in crowd.next_views(20))
