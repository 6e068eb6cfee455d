# SPDX-License-Identifier: Apache-2.0
"""The life of one cluster of whole servers, which begins on the previous release. The tests are its steps, in order.

Visitors read the website and clients commit to PostgreSQL through every step. No visitor may fail unless the step says
so, and no commit may ever be lost.
"""

import json
import re
import shutil
from contextlib import contextmanager

import pytest

from farmd.lab.crowd import add_addresses
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.acceptance.visitors import AS_INSTALLED, Visitors
from tests.browser.conftest import Person, chromium_of
from tests.released import recordings
from tests.servers import database
from tests.servers.database import NODES
from tests.servers.installing import must

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]

PAGE = "/var/www/html/index.html"
SECOND_VIP = VIP + 1
FLOATING_VIP = VIP + 2
SECOND_SITE = f"""
[[vip]]
address = "{SECOND_VIP}"

[[rule]]
name = "second"
vip = "{SECOND_VIP}"
protocol = "tcp"
port = 80
"""
FLOATING = f"""
mode = "light"
floating = true
priorities = {{ node3 = 150, node2 = 120, node1 = 100 }}
failback = true

[[vip]]
address = "{FLOATING_VIP}"

[[check]]
command = "test ! -e /run/out-of-order"
interval = "1s"
"""


@pytest.fixture(scope="module")
def lab(module_servers):
    # With 40 addresses, each of three nodes has a visitor whatever the cluster's key.
    lab = module_servers(len(NODES), clients=1, client_addresses=40, packages=database.PACKAGES)
    for node in NODES:
        must(lab, node, f"{AS_INSTALLED}echo first >{PAGE}")
    database.protect(lab, recordings.package())
    must(lab, "node1", f"farmctl module add nginx --vip {VIP} --yes; farmctl sync --accept overwrite")
    wait_healthy(lab)
    return lab


@pytest.fixture(scope="module")
def visitors(lab):
    with Visitors(lab, VIP) as visitors:
        yield visitors


@pytest.fixture(autouse=True)
def commits(lab, visitors, tmp_path):
    """Judges each step by both kinds of clients."""
    with database.committing_clients(lab, tmp_path) as commits:
        yield commits
        visitors.wait_served_by(NODES)
    assert visitors.take_failed() == []


def wait_healthy(lab):
    for node in NODES:
        must(lab, node, "farmctl status --wait")


def verdicts(lab, node):
    return {
        one["name"]: one["state"]
        for one in json.loads(database.must(lab, node, "farmctl", "--json", "status"))["data"]["verdicts"]
    }


def runs_of_postgresql(commits):
    return len({commit.server for commit in commits.seen()})


def test_an_upgrade_costs_the_database_one_switchover_and_the_website_nothing(lab, package, visitors, commits):
    shutil.copy(package, lab.server("node1").path("/var/tmp"))

    must(lab, "node1", f"farmctl upgrade /var/tmp/{package.name}")

    for node in NODES:
        assert package.name.split("_")[1] in must(lab, node, "farmctl node version")
    database.goes_on(lab, commits)
    assert runs_of_postgresql(commits) == 2
    assert {visit.error or visit.page for visit in visitors.take()} == {"first"}
    wait_healthy(lab)


def test_a_publication_reaches_all_visitors_and_so_does_its_rollback(lab, visitors):
    """The rollback opens a version that the previous release has stored."""
    must(lab, "node2", f"echo second >{PAGE}.new; mv {PAGE}.new {PAGE}; farmctl sync")
    assert visitors.pages() == {"second"}

    must(lab, "node3", "farmctl rollback release --yes")
    assert visitors.pages() == {"first"}


def test_a_broken_release_reaches_no_visitor_and_a_good_one_reaches_all(lab, visitors, commits):
    deploy = "farmctl deploy /var/tmp/release --to /var/www/html --check-timeout 2"
    must(lab, "node1", "mkdir /var/tmp/release; install -m 600 /etc/hostname /var/tmp/release/index.html")

    refused = lab.server("node1").run(deploy.split())

    assert (refused.returncode, "403" in refused.stderr) == (1, True), refused
    assert {visit.error or visit.page for visit in visitors.take()} <= {"first"}
    must(lab, "node1", f"cd /var/tmp/release; echo released >index.html; chmod 644 index.html; {deploy}")
    assert visitors.pages() == {"released"}
    must(lab, "node2", "farmctl rollback release --yes")
    assert runs_of_postgresql(commits) == 1


def test_a_restart_on_all_nodes_fails_no_visitor(lab):
    def masters():
        return {must(lab, node, "systemctl show -P InvocationID nginx") for node in NODES}

    before = masters()

    must(lab, "node1", "farmctl module restart nginx --node all")

    assert not masters() & before


def test_an_apply_serves_a_new_vip_on_all_nodes_and_leaves_the_database_running(lab, commits):
    file = lab.server("node3").path("/etc/farmd/farm.toml")
    file.write_text(file.read_text() + SECOND_SITE)

    must(lab, "node3", "farmctl apply")

    with Visitors(lab, SECOND_VIP) as others:
        others.wait_served_by(NODES)
        assert others.pages() == {"first"}
    assert runs_of_postgresql(commits) == 1


def test_top_and_the_metrics_show_the_traffic_of_website_and_database(lab):
    targets = json.loads(database.must(lab, "node2", "farmctl", "--json", "cluster", "metrics", "on"))["data"][
        "targets"
    ]
    busy = {("db", database.primary(lab)), *(("nginx", node) for node in NODES)}

    def in_top():
        services = json.loads(database.must(lab, "node2", "farmctl", "--json", "top"))["data"]["services"]
        return {(one["name"], row["node"]) for one in services for row in one["nodes"] if row["measured_share"]}

    def in_metrics():
        scraped = lab.exec("client1", ["curl", "-fsS", *(f"http://{one}/metrics" for one in targets.values())]).stdout
        counted = re.findall(r'response_duration_seconds_count{.*node="(\w+)",service="(\w+)"} [1-9]', scraped)
        return {(service, node) for node, service in counted}

    Farm(lab).wait("both show requests on each node that serves", lambda: busy <= in_top() & in_metrics(), seconds=90)
    wait_healthy(lab)
    assert re.search(r"(?m)^nginx +served", must(lab, "node3", "farmctl top --once --clients"))


def test_a_block_on_one_node_refuses_a_client_on_all_until_it_is_removed(lab):
    add_addresses(lab.plan)

    def served():
        ask = f"curl -fs -o /dev/null -m 5 --interface $a http://{VIP}/ && echo $a"
        return len(
            lab.exec(
                "client1", ["sh", "-c", f"for a in $(seq -f 10.77.0.%g 160 175); do {ask} & done; wait"]
            ).stdout.split()
        )

    must(lab, "node2", "farmctl block 10.77.0.160/28 --for 1h")
    assert served() == 0
    must(lab, "node3", "farmctl block --list | farmctl block --remove --file -")
    assert served() == 16


def test_a_power_cut_of_the_primary_loses_no_commit_and_the_node_returns_with_the_new_site(lab, visitors, commits):
    primary = database.primary(lab)
    wait_healthy(lab)

    database.lose_power(lab, primary)

    Farm(lab).wait("the standby commits", lambda: runs_of_postgresql(commits) == 2, seconds=90)
    visitors.wait_served_by(set(NODES) - {primary})
    assert len(visitors.take_failed()) <= 1, "only the visitor that the dead node had accepted may fail"
    at_risk = {"db": "at-risk", "nginx": "at-risk"}.items()
    left = set(NODES) - {primary}
    Farm(lab).wait(
        "both say what is at risk", lambda: all(verdicts(lab, node).items() >= at_risk for node in left), seconds=30
    )
    must(lab, "node3", f"echo third >{PAGE}.new; mv {PAGE}.new {PAGE}; farmctl sync /var/www/html")
    assert visitors.take_failed() == []

    database.get_power(lab, primary)

    visitors.wait_served_by(NODES)
    assert {visit.error or visit.page for visit in visitors.take()} == {"third"}
    database.in_order(lab, database.other(primary))
    must(lab, database.other(primary), "farmctl switchover db")
    Farm(lab).wait("the returned node commits", lambda: runs_of_postgresql(commits) == 3, seconds=90)
    wait_healthy(lab)
    Farm(lab).wait("nothing is at risk", lambda: set(verdicts(lab, "node3").values()) == {"served"}, seconds=30)


def test_a_floating_vip_leaves_a_node_whose_check_fails_and_comes_back(lab):
    must(lab, "node1", "mkdir /var/tmp/front")
    lab.server("node1").path("/var/tmp/front/module.toml").write_text(FLOATING)

    must(lab, "node1", "farmctl module add /var/tmp/front --yes")

    with Visitors(lab, FLOATING_VIP) as others:
        others.wait_served_by(["node3"])
        must(lab, "node3", "touch /run/out-of-order")
        others.wait_served_by(["node2"])
        must(lab, "node3", "rm /run/out-of-order")
        others.wait_served_by(["node3"])


def test_a_floating_vip_and_the_database_leave_nodes_whose_firewall_shuts_clients_out(lab, commits):
    farm = Farm(lab)
    primary = database.primary(lab)
    closed = {"node3": (FLOATING_VIP, 80), primary: (VIP, 5432)}
    farm.wait("its port has answered", lambda: any(one.get("port") == 80 for one in farm.status("node3")["probes"]))

    for node, (vip, port) in closed.items():
        chain = f"type filter hook input priority 0; iif != lo ip daddr {vip} tcp dport {port} drop"
        database.must(lab, node, "nft", f"table inet wall {{ chain in {{ {chain}; }}; }}")

    try:
        farm.wait("the standby commits", lambda: runs_of_postgresql(commits) == 2, seconds=90)
        with Visitors(lab, FLOATING_VIP) as others:
            others.wait_served_by(["node2"])
        farm.wait("the one cause is named", lambda: set(farm.problems(database.other(primary))) == {"node-cut-off"})
    finally:
        for node in closed:
            must(lab, node, "nft delete table inet wall")
    wait_healthy(lab)


def test_a_drain_in_the_console_moves_the_visitors(lab, visitors, tmp_path):
    password = json.loads(database.must(lab, "node1", "farmctl", "--json", "user", "add", "ops"))["data"]["password"]
    with contextmanager(chromium_of)(Farm(lab), tmp_path) as browser:
        person = Person(browser, Farm(lab), "ops", password)
        person.reads("Votes present: 3 of 3")
        person.go("/modules/db")
        person.reads("The data is safe on two nodes")

        person.go("/nodes/node3")
        person.page.get_by_role("link", name="Drain").click()
        person.page.get_by_role("button", name="Drain").click()
        person.reads("node3 has no clients")
        visitors.wait_served_by(["node1", "node2"])

        person.page.get_by_role("link", name="Undrain").first.click()
        person.page.get_by_role("button", name="Undrain").click()
        visitors.wait_served_by(NODES)
        person.close()


def test_recover_serves_all_clients_from_the_last_of_three_servers(lab, visitors, commits):
    wait_healthy(lab)
    last = database.other(database.primary(lab))
    lost = [node for node in NODES if node != last]
    server = lab.server(last)

    database.lose_power(lab, *reversed(lost))  # The third voter first, so that the standby cannot take over.

    Farm(lab).wait("status names the way out", lambda: "farmctl recover" in server.run(["farmctl", "status"]).stdout)
    assert f"off:{lost[0]}" in server.run(["farmctl", "recover", "--yes"]).stderr
    must(lab, last, f"farmctl recover --yes --off {lost[0]} --off {lost[1]} --accept-loss db")
    database.goes_on(lab, commits)
    visitors.wait_served_by([last])

    database.get_power(lab, *lost)
    visitors.wait_served_by(NODES)
    database.in_order(lab, last)
    wait_healthy(lab)
    assert visitors.take_failed(), "visitors have seen the outage"


def test_the_standby_of_an_upgraded_module_proves_itself(lab, commits):
    standby = lab.api(database.other(database.primary(lab)))

    Farm(lab).wait("it has read the rows", lambda: "rows:" in standby.module("db").data["trial"]["text"], seconds=180)
    assert "the standby of db last passed its drill" in must(lab, "node3", "farmctl status")
    assert runs_of_postgresql(commits) == 1
