# SPDX-License-Identifier: Apache-2.0
"""The proxies hold an application's requests: for a person, an operation, and a move of its database.

The tests build on each other.
"""

import contextlib
import http.client
import json

import pytest

from farmd.control.operations.apps.maintenance import is_suspended, resume, suspend
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import run
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.servers.bytecode import install_on_all
from tests.servers.database import get_power, lose_power
from tests.servers.terminal import type_in
from tests.support.apps.ledger import Ledger, join, wait_healthy
from tests.support.servers.bare import bare_servers

pytestmark = [pytest.mark.lab, pytest.mark.long]

NODES = ("node1", "node2", "node3")
SHOP = """
databases = ["postgresql", "redis"]
static = { "/static/" = "static" }
[worker.mail]
instances = "all"
command = "sleep infinity"
[worker.beat]
command = "sleep infinity"
instances = "one"
[timer.sweep]
command = "sleep 3"
schedule = "*:*:0/10"
"""
PATIENCE_S = 40
"""A visitor waits longer than the proxy holds."""


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = bare_servers(module_servers, len(NODES))
    install_on_all(lab, package)
    type_in(lab, "node1", f"farmctl init --vip {VIP}")
    for node in NODES[1:]:
        join(lab, node)
    return lab


def cluster_at(lab, node):
    return Clients(lab.api(node).path)


def answer_to(lab, path):
    def ask():
        with contextlib.closing(http.client.HTTPConnection(str(VIP), timeout=PATIENCE_S)) as connection:
            connection.request("GET", path, headers={"Host": "shop.example"})
            answer = connection.getresponse()
            return answer.status, answer.read().decode()

    return netns.in_namespace(lab.plan.host("client1").namespace, ask)


def processes(ledger, nodes=NODES):
    return [line for node in nodes for line in ledger.run(f"pgrep -au app-{ledger.name}", node).stdout.splitlines()]


def verdict(ledger, node="node1"):
    """Return the application's state, and the codes of what makes the cluster unhealthy."""
    status = json.loads(ledger.run("farmctl --json status", node).stdout)["data"]
    state = next(service["state"] for service in status["verdicts"] if service["name"] == ledger.name)
    return state, {reason["code"] for reason in status["unhealthy_because"]}


def failures(lab, name):
    """Return the failures that the nodes have counted for the application, and the stories about it."""
    names = (name, f"{name}-jobs")
    statuses = [lab.api(node).status().data for node in NODES]
    modules = [module for status in statuses for module in status["modules"] if module["name"] in names]
    stories = [story for status in statuses for story in status.get("stories", ()) if story["about"] in names]
    return sum(module["restarts"] for module in modules), {story["id"] for story in stories}


def primary_of(lab, module):
    modules = {node: lab.api(node).status().data["modules"] for node in NODES}
    return next(node for node in NODES for data in modules[node] if data["name"] == module and data["serving"])


def test_a_first_deployment_starts(lab):
    shop = Ledger(lab, "shop")
    shop.write_file(SHOP)
    shop.must("mkdir -p static; echo body > static/site.css; echo 'Back at noon' > maintenance.html")

    shop.must("farmctl deploy . --yes")

    assert shop.get("/write/1") == ""
    wait_healthy(lab, NODES)


def test_a_person_shows_the_own_page_and_raises_no_alarm(lab):
    shop = Ledger(lab, "shop")

    shop.must("farmctl module maintenance shop on", "node2")
    shop.must("systemctl restart farmd; systemctl reload farm-proxy@proxy", "node3")

    assert {answer_to(lab, "/") for _ in range(40)} == {(503, "Back at noon\n")}
    assert answer_to(lab, "/static/site.css") == (200, "body\n")
    wait_healthy(lab, NODES)
    assert verdict(shop) == ("maintenance", set())
    assert any("gunicorn" in line for line in processes(shop))
    shop.must("farmctl module maintenance shop off")
    assert {answer_to(lab, "/") for _ in range(10)} == {(200, "ok")}
    assert verdict(shop) == ("served", set())


def test_a_suspension_fails_no_request_and_is_no_failure(lab):
    shop, before = Ledger(lab, "shop", timeout_s=PATIENCE_S), failures(lab, "shop")

    with shop.visitors() as writes:
        for node in ("node1", "node2"):
            run(suspend(cluster_at(lab, node), "shop", "a test", 60))
        assert processes(shop) == []
        assert verdict(shop) == ("maintenance", set())
        assert run(resume(cluster_at(lab, "node3"), "shop", 60))
        assert verdict(shop)[1] == set()
        writes.wait_for_more()

    assert writes.failed == []
    assert set(writes.acknowledged) <= shop.numbers()
    Farm(lab).wait("all workers run", lambda: sum("sleep infinity" in line for line in processes(shop)) == 4)
    Farm(lab).wait("the timer runs", lambda: any(line.endswith("sleep 3") for line in processes(shop)))
    assert failures(lab, "shop") == before
    assert not is_suspended(cluster_at(lab, "node1"), "shop")


def test_a_switchover_and_a_patch_fail_no_request(lab):
    shop = Ledger(lab, "shop", timeout_s=PATIENCE_S)
    wait_healthy(lab, NODES)

    with shop.visitors() as writes:
        for module in ("postgresql", "shop-redis"):
            shop.must(f"farmctl switchover {module} --yes", primary_of(lab, module))
            writes.wait_for_more()
        assert writes.failed == []
        shop.must("farmctl patch --yes -- true")
        writes.wait_for_more()

    assert writes.failed == []
    assert set(writes.acknowledged) <= shop.numbers() & shop.numbers("/keys")


def test_a_node_that_returns_stays_suspended_and_an_overrun_is_an_error(lab):
    shop, farm = Ledger(lab, "shop"), Farm(lab)
    lose_power(lab, "node3")
    run(suspend(cluster_at(lab, "node1"), "shop", "a test", 5))

    get_power(lab, "node3")

    assert answer_to(lab, "/") == (503, "Back at noon\n")
    farm.wait(
        "only the overrun is wrong",
        lambda: verdict(shop) == ("down", {"service-down", "maintenance-overrun"}),
        seconds=120,
    )
    assert "farmctl deploy --attach" in shop.run("farmctl status").stdout
    assert processes(shop) == []
    assert shop.must("journalctl -b -q -u 'farm-app-shop@*' | wc -l", "node3").strip() == "0"
    assert run(resume(cluster_at(lab, "node3"), "shop", 60))
    assert shop.get("/") == "ok"
    farm.wait("the timer runs", lambda: any(line.endswith("sleep 3") for line in processes(shop)))
    assert not any(shop.run("journalctl -q -u farmd --since -1min -g timer.missed", node).stdout for node in NODES)
    wait_healthy(lab, NODES)


def test_a_node_that_missed_a_release_starts_only_the_newest(lab):
    shop = Ledger(lab, "shop")
    lose_power(lab, "node3")
    shop.must("sed -i 's/sleep infinity/sleep 77777777/' farm-app.toml; farmctl deploy . --yes")

    get_power(lab, "node3")

    Farm(lab).wait(
        "node3 runs the worker", lambda: any("77777777" in line for line in processes(shop, ["node3"])), seconds=120
    )
    assert shop.must("journalctl -b -q -u farm-app-shop@worker-mail -g Started | wc -l", "node3").strip() == "1"
    wait_healthy(lab, NODES)


def test_an_application_with_data_is_suspended_in_place_and_moves_without_a_failed_request(lab):
    notes = Ledger(lab, "notes", timeout_s=PATIENCE_S)
    notes.write_file('data = "storage"')
    notes.must("sed -i 's|config()|parse(\"sqlite:///storage/db.sqlite3\")|' settings.py; farmctl deploy . --yes")
    wait_healthy(lab, NODES)
    primary = primary_of(lab, "notes")

    with notes.visitors() as writes:
        run(suspend(cluster_at(lab, "node1"), "notes", "a test", 60))
        assert processes(notes) == []
        assert verdict(notes) == ("maintenance", set())
        assert run(resume(cluster_at(lab, "node1"), "notes", 60))
        assert primary_of(lab, "notes") == primary
        writes.wait_for_more()
        notes.must("farmctl switchover notes --yes", primary)
        writes.wait_for_more()

    assert primary_of(lab, "notes") != primary
    assert writes.failed == []


def test_the_removal_of_an_application_ends_its_maintenance(lab):
    notes = Ledger(lab, "notes")
    run(suspend(cluster_at(lab, "node1"), "notes", "a test", 600))

    notes.must("farmctl module remove notes --yes")

    Farm(lab).wait("it has ended", lambda: not is_suspended(cluster_at(lab, "node2"), "notes"), seconds=60)
