# SPDX-License-Identifier: Apache-2.0
"""HAProxy on every node before the reference site, without sessions. The tests share one site, and leave it healthy.

This is Debian 13 with HAProxy 3.0. The unit tests and `make acceptance` have Debian 12 with 2.6.
"""

import itertools
import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import pytest

from farmd.config import edit
from farmd.lab import pool, visits
from farmd.lab.plan import PROXY_ADDRESSES, SITE_NAME, VIP
from farmd.lab.pool import PoolFault
from farmd.lab.visits import RequestKind, SiteRequest
from farmd.model.cluster.nodes import Power
from tests.servers.documents import recipe
from tests.support.proxied_site import (
    ADD_PROXY,
    LINEAGE,
    PACKAGES,
    PLAIN_PORT,
    PROXY_TOML,
    client_connections,
    give_certificate,
    give_up_sessions,
    put_proxy_before,
    wait_proxied,
)
from tests.support.reference_site import failed, site_servers
from tests.support.website import CODE, HTTPS_PORT, SITE_CONFIG, SITE_LOG, UNIT, release_files

pytestmark = pytest.mark.lab

RELEASES = (f"r{number}" for number in itertools.count(2))


@pytest.fixture(scope="module")
def farm():
    """The site as the README leaves it, and the refusals that only this state has."""
    with site_servers(PACKAGES, debian=13) as site:
        site.run_on_all("sync --file-system /")
        site.form()
        give_up_sessions(site)
        give_certificate(site)
        site.before = site.run("node1", f"cat {SITE_CONFIG}")
        site.run_on_all(f"sed -i '/listen {HTTPS_PORT} /a listen {PLAIN_PORT};' {SITE_CONFIG}; systemctl reload nginx")
        site.refusals = [refusal(site, ADD_PROXY), refusal(site, f"{ADD_PROXY}0")]
        site.run("node3", "mv /usr/sbin/haproxy /usr/sbin/away")
        site.refusals.append(refusal(site, f"{ADD_PROXY} --port 81"))
        site.run("node3", "mv /usr/sbin/away /usr/sbin/haproxy")
        site.modules_after_refusals = site.run("node1", "ls /etc/farmd/modules").split()
        for node in site.nodes:
            site.write(node, {SITE_CONFIG: site.before})
        put_proxy_before(site)
        site.run_on_all("sync --file-system /")
        yield site


@pytest.fixture
def site(farm):
    wait_proxied(farm)
    return farm


def refusal(site, command):
    done = site.lab.server("node1").run(["sh", "-c", f"{command} --yes"], timeout=120)
    assert done.returncode, done
    return " ".join(done.stderr.split())


def readers():
    return visits.together(
        visits.browsers(30, [visits.page()], present=30, stay_s=15), visits.proxy(15, [visits.page()])
    )


@contextmanager
def nobody_fails(site, plan=None):
    with site.crowd(plan or readers()) as crowd:
        crowd.next_views(100)
        yield crowd
        crowd.next_views(100)
    assert failed(crowd.all_views()) == []


def causes(site, node="node1"):
    data = json.loads(site.lab.server(node).run(["farmctl", "--json", "top"]).stdout)["data"]
    return {(cause["code"], *cause["nodes"]) for cause in data["causes"]}


def application_rows(site):
    services = json.loads(site.lab.server("node1").run(["farmctl", "--json", "top"]).stdout)["data"]["services"]
    return {row["node"]: row for service in services if service["name"] == "nginx" for row in service["nodes"]}


def stage(site, *, app=lambda code: code):
    name = next(RELEASES)
    files = release_files(name)
    files["app.py"] = app(files["app.py"])
    site.write("node1", {f"/srv/{name}/{path}": text for path, text in files.items()})
    return name, f"farmctl deploy /srv/{name} --to {CODE} --check-timeout 5"


def test_what_stands_in_the_way_is_named_and_nothing_changes(site):
    taken, silent, missing = site.refusals
    assert "nginx listens on port 80 of node1 already" in taken
    assert "nothing listens on port 80800" in silent
    assert "not installed on node3" in missing
    assert site.modules_after_refusals == ["nginx"]


def test_a_browser_gets_http2_its_streams_and_its_redirect(site):
    with nobody_fails(site, visits.ordinary(10)) as crowd, site.chromium() as tab:
        site.farm.wait("visitors ask for everything", lambda: {view.kind for view in crowd.views()} == set(RequestKind))
        streams = {RequestKind.EVENTS, RequestKind.WEBSOCKET}
        site.farm.wait("the tab has its streams", lambda: streams <= {view.kind for view in tab.views()})
        assert (tab.protocol(), failed(tab.views())) == ("h2", [])
        assert all(row["traffic"]["requests_per_second"] for row in application_rows(site).values())
    closed = site.lab.exec("client1", ["curl", "-m", "2", f"http://{VIP}:{PLAIN_PORT}/"])
    assert closed.returncode, "the VIP does not serve the application's port"


@pytest.mark.parametrize("fault", [PoolFault.ERRORS, PoolFault.FROZEN])
def test_a_bad_node_fails_no_get_and_is_named(site, fault):
    with nobody_fails(site), site.fault(fault, "node2"):
        site.farm.wait("it is named", lambda: any(cause[1:] == ("node2",) for cause in causes(site)), seconds=60)
        if fault is PoolFault.ERRORS:
            assert causes(site) == {("node-fails-clients", "node2")}
            site.farm.wait(
                "top shows its errors", lambda: application_rows(site)["node2"]["traffic"]["errors_per_second"]
            )


def test_a_page_that_fails_everywhere_takes_no_node_out(site):
    broken = visits.proxy(20, [SiteRequest(RequestKind.ASSET, pool.BROKEN_PAGE)], seed=5)
    with site.crowd(visits.together(readers(), broken)) as crowd:
        views = crowd.next_views(800)
        assert causes(site) == set()
    assert {view.kind for view in failed(views)} == {RequestKind.ASSET}
    assert {view.node for view in views[-200:] if view.is_served} == set(site.nodes)


def test_a_report_that_blocks_a_nodes_checks_runs_once_and_restarts_nothing(site):
    def with_one_worker(code):
        assert "(PAGE, ARTICLE, FORM)" in code
        return code.replace("WORKERS = 4", "WORKERS = 1").replace("(PAGE, ARTICLE, FORM)", '("/", PAGE, ARTICLE, FORM)')

    def web_servers():
        return [site.run(node, "systemctl show --property=InvocationID nginx") for node in site.nodes]

    site.run("node1", stage(site, app=with_one_worker)[1])
    try:
        wait_proxied(site)
        before = web_servers()
        ask = ["curl", "-fksS", "--resolve", f"{SITE_NAME}:443:{VIP}", f"https://{SITE_NAME}{pool.PAGE}?work_s=20"]
        with ThreadPoolExecutor() as threads:
            report = threads.submit(site.lab.exec, "client1", ask, timeout=90)
            site.farm.wait("its node is named", lambda: causes(site), seconds=60)
            assert report.result().returncode == 0
        wait_proxied(site)
        assert web_servers() == before
        assert sum(site.run(node, f"cat {SITE_LOG}").count("work_s=20 ") for node in site.nodes) == 1
    finally:
        site.run("node1", stage(site)[1])


def orders(rate):
    """Browsers that stay on their connections for the whole test. Each POST has a number."""
    for number, visit in enumerate(visits.browsers(rate, (), present=20, stay_s=10_000)):
        order = SiteRequest(RequestKind.FORM, f"{pool.FORM}?order={number}")
        yield replace(visit, requests=(visits.page() if number % 5 else order,), keep_s=1000, repeats=False)


def test_ten_deployments_end_no_connection_and_repeat_no_post(site):
    site.run_on_all(f": >{SITE_LOG}")
    with nobody_fails(site, orders(60)) as crowd:
        crowd.next_views(300)
        before = client_connections(site)
        history = [crowd.next_views(1)[0].release]
        for operation in ["good", "broken", "good", "rollback", "good", "broken", "good", "good", "rollback", "good"]:
            name, command = stage(site, app=lambda code, is_good=operation != "broken": code if is_good else "wrong(")
            done = site.lab.server("node1").run(
                ["sh", "-c", "farmctl rollback release --yes" if operation == "rollback" else command], timeout=300
            )
            assert (done.returncode, " cut " in done.stderr) == (operation == "broken", False), done.stderr
            history += {"good": [name], "rollback": history[-2:-1], "broken": []}[operation]
            assert {view.release for view in crowd.next_views(100)} == {history[-1]}
        ended = before - client_connections(site)
    # A visitor's second connection may be idle for longer than the proxy keeps it.
    assert len(before) - len(ended) >= 20
    assert not any(event["type"].startswith("connections.") for node in site.nodes for event in site.farm.events(node))
    logged = [line for node in site.nodes for line in site.run(node, f"grep -o 'order=[0-9]*' {SITE_LOG}").split()]
    assert len(logged) == len(set(logged)) == sum(view.kind is RequestKind.FORM for view in crowd.all_views())


def test_a_canary_gets_its_share_of_a_cdns_requests_and_fails_for_errors_that_nobody_sees(site):
    with nobody_fails(site, visits.proxy(60, [visits.page(0.002)])) as crowd:
        name, deploy = stage(site)
        said = site.run("node1", f"{deploy} --canary 10 --canary-time 15 2>&1")
        first_s = next(view.began_s for view in crowd.views() if view.release == name)
        trial = [view for view in crowd.views(first_s + 1) if view.began_s < first_s + 13]
        assert 0.05 < sum(view.release == name for view in trial) / len(trial) < 0.16
        assert "requests got errors, against 0 of" in " ".join(said.split())

        fails = "self._fault: PoolFault | None = PoolFault.ERRORS"
        _, deploy = stage(site, app=lambda code: code.replace("self._fault: PoolFault | None = None", fails))
        done = site.lab.server("node1").run(["sh", "-c", f"{deploy} --canary 10 --canary-time 60"], timeout=300)
        assert (done.returncode, "canary" in done.stderr.splitlines()[-1]) == (1, True), done.stderr
        assert {view.release for view in crowd.next_views(100)} == {name}


def test_a_drain_takes_the_proxy_and_the_application_out_and_back(site):
    with nobody_fails(site) as crowd:
        site.run("node1", "farmctl drain node3")
        assert "node3" not in {view.node for view in crowd.next_views(200)}
        site.run("node1", "farmctl undrain node3")
        site.farm.wait("it serves again", lambda: "node3" in {view.node for view in crowd.next_views(50)})


def test_without_farmd_the_proxies_serve_on_and_repeat(site):
    try:
        with nobody_fails(site) as crowd:
            site.run_on_all("systemctl stop farmd")
            site.run("node2", f"systemctl stop {UNIT} nginx")
            assert "node2" not in {view.node for view in crowd.next_views(200)}
    finally:
        site.run_on_all(f"systemctl start {UNIT} nginx farmd")


def test_the_guides_settings_load_under_clients_and_wrong_ones_change_nothing(site):
    before = site.run("node1", f"cat {PROXY_TOML}")
    settings = recipe("reference/haproxy.md", "trusted_proxies").replace("shop:8000", f"nginx:{PLAIN_PORT}")
    # A regular expression needs rights that farmd's own unit lacks.
    settings = settings.replace("backend rates", "http-request deny if { path_reg ^/hidden/.*[.]git }\nbackend rates")
    edited = edit.edit(settings + before[before.index("[[vip]]") :], edit.Set(("proxy", "cookie"), "node"))
    ask = ["curl", "-ksI", "--resolve", f"{SITE_NAME}:443:{VIP}", f"https://{SITE_NAME}/static/logo.svg"]
    with nobody_fails(site):
        site.write("node1", {PROXY_TOML: edited.replace("deny_status", "deny_stats")})
        assert "deny_stats" in refusal(site, "farmctl apply #")
        site.write("node1", {PROXY_TOML: edited})
        site.run("node1", "farmctl apply")
        site.farm.wait("it sets the cookie", lambda: "set-cookie: node=id" in site.lab.exec("client1", ask).stdout)
        site.run("node1", "farmctl rollback --yes")


def test_a_block_holds_for_a_visitor_of_a_trusted_cdn_also_after_haproxy_has_restarted(site):
    cdn, visitor, other = PROXY_ADDRESSES[0], "203.0.113.7", "203.0.113.8"

    def statuses(address):
        """Each connection has another port, so all three proxies get some."""
        curl = f"curl -ks -o /dev/null -w '%{{http_code}} ' --interface {cdn} -H 'X-Forwarded-For: {address}'"
        script = f"for n in $(seq 15); do {curl} --resolve {SITE_NAME}:443:{VIP} https://{SITE_NAME}/; done"
        return set(site.lab.exec("client1", ["sh", "-c", script]).stdout.split())

    before = site.run("node1", f"cat {PROXY_TOML}")
    site.write("node1", {PROXY_TOML: edit.edit(before, edit.Set(("proxy", "trusted_proxies"), [str(cdn)]))})
    site.run("node1", "farmctl apply")
    try:
        site.run("node2", f"farmctl block {visitor}")
        site.farm.wait("all refuse it", lambda: statuses(visitor) == {"403"})
        assert statuses(other) == {"200"}
        site.run("node3", "systemctl restart farm-proxy@proxy")
        wait_proxied(site)
        assert statuses(visitor) == {"403"}
        site.run("node3", f"farmctl block --remove {visitor}")
        site.farm.wait("all serve it", lambda: statuses(visitor) == {"200"})
    finally:
        site.write("node1", {PROXY_TOML: before})
        site.run("node1", "farmctl apply")


def test_after_a_power_cut_only_that_nodes_connections_fail_and_it_comes_back(site):
    with site.crowd(readers()) as crowd:
        crowd.next_views(200)
        site.lab.power("node3", Power.CUT)
        cut_s = time.monotonic()
        assert failed(crowd.next_views(600)[200:]) == []
        site.lab.power("node3", Power.ON)
        wait_proxied(site)
        site.farm.wait("it serves again", lambda: "node3" in {view.node for view in crowd.next_views(50)})
    assert all(view.began_s < cut_s + 3 and not view.status for view in failed(crowd.all_views()))


def test_a_new_node_needs_only_join_and_what_it_lacks_is_named_without_a_restart(site):
    accepted = "ct state established,related accept; iif lo accept; meta l4proto icmp accept;"
    site.run("node1", "farmctl node remove node3 --yes")
    site.run(
        "node3",
        f"""systemctl stop farmd farm-engine farm-web farm-drain; farmd --purge; systemctl stop 'farm-*'
        systemctl disable --now {UNIT}; rm -r /var/lib/farmd/* /etc/farmd/* {CODE} {SITE_CONFIG} {LINEAGE}
        systemctl restart nginx; mv /usr/sbin/haproxy /etc/systemd/system/{UNIT}.service /srv
        systemctl daemon-reload""",
    )
    site.run(
        "node1",
        f"""sed -i '/^flush ruleset/d; s/hook input priority filter;/& policy drop; {accepted}/' /etc/nftables.conf
        systemctl enable --now nftables; farmctl node firewall --open""",
    )
    invitation = json.loads(site.run("node1", "farmctl --json invite"))["data"]
    join = f"farmctl join --yes {invitation['address']} {invitation['token']} 2>&1"

    with nobody_fails(site) as crowd:
        output = " ".join(site.run("node3", join).split())
        assert "node3 is in, but" in output
        assert f"its unit {UNIT}" in output, output
        assert "the program /usr/sbin/haproxy is missing" in output
        assert "opened in nftables on node1" in output
        site.run(
            "node3", f"mv /srv/haproxy /usr/sbin; mv /srv/{UNIT}.service /etc/systemd/system; systemctl daemon-reload"
        )
        site.farm.wait(
            "it names the next", lambda: "certificate" in site.lab.api("node3").module("proxy").data["waits_for"]
        )
        give_certificate(site)
        wait_proxied(site)
        site.farm.wait("it serves", lambda: "node3" in {view.node for view in crowd.next_views(50)})

    assert [module["restarts"] for module in site.lab.api("node3").modules().data["modules"]] == [0, 0]
    site.run("node1", "systemctl disable nftables; nft delete table inet filter")


def test_the_site_goes_back_to_the_filter_alone(site):
    assert "remove proxy before it" in refusal(site, "farmctl module remove nginx")
    site.run("node1", "farmctl module remove proxy --yes")
    site.write("node1", {SITE_CONFIG: site.before})
    site.run("node1", "farmctl sync")
    site.wait_healthy()
    with nobody_fails(site):
        pass
