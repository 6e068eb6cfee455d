# SPDX-License-Identifier: Apache-2.0
"""An administrator has only the console: servers join, a database is protected and fails over, a server leaves."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, VIP
from farmd.model.cluster.nodes import Power
from tests.browser.conftest import Person, chromium_of
from tests.servers.bytecode import install_on_all
from tests.servers.conftest import MakeServers
from tests.servers.database import NODES, PACKAGES, PAIR, must, sql

pytestmark = pytest.mark.lab


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    """One server that serves a database, and two with nothing but farmd's package."""
    lab = module_servers(len(NODES), clients=1, packages=PACKAGES)
    install_on_all(lab, package)
    for node in NODES:
        must(lab, node, "ip", "route", "add", "default", "via", str(GATEWAY))
    entry = "host all all 10.77.0.0/24 trust"
    must(lab, "node1", "sh", "-c", f"echo {entry} >>/etc/postgresql/15/main/pg_hba.conf; systemctl reload postgresql")
    must(lab, "node1", "farmctl", "init", "--vip", str(VIP), "--port", "80")
    return lab


@pytest.fixture(scope="module")
def browser(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    yield from chromium_of(Farm(lab), tmp_path_factory.mktemp("browser"))


@pytest.fixture(scope="module")
def password(lab: Lab) -> str:
    return str(json.loads(must(lab, "node1", "farmctl", "--json", "user", "add", "ops"))["data"]["password"])


@pytest.fixture(scope="module")
def person(lab: Lab, browser: Browser, password: str) -> Person:
    return Person(browser, Farm(lab), "ops", password)


def test_servers_join_by_the_line_that_the_console_makes(lab: Lab, person: Person) -> None:
    for number, node in enumerate(NODES[1:], start=2):
        person.go("/")
        person.page.get_by_role("link", name="Add a node").last.click()
        person.page.get_by_role("button", name="Make the line").click()
        line = person.page.locator(".copyline code").first.inner_text()
        person.go("/")
        must(lab, node, *line.split())
        person.reads(f"Votes present: {number} of {number}", seconds=60)  # The open page says so by itself.


def _protect(lab: Lab, person: Person, *, again: bool = False) -> None:
    """PostgreSQL, with a second replica on node2."""
    offer = person.page.get_by_role("link", name="Protect it PostgreSQL (node1)")

    def is_found() -> bool:
        person.go("/add/module")
        return offer.is_visible()

    Farm(lab).wait("PostgreSQL is found on node1", is_found, seconds=60)
    offer.click()
    person.page.get_by_label("Address for clients").fill(str(VIP))
    person.page.get_by_label("Node for the second replica").select_option("node2")
    person.page.get_by_label("Clients beside the nodes").fill("10.77.0.0/24")
    person.page.get_by_role("button", name="Show the plan").click()
    if again:  # Both servers have a copy from the first time, so a person must agree to the loss of one.
        person.page.locator("input[type=checkbox][required]").check(timeout=60_000)
    person.page.get_by_role("button", name="Add it on all nodes").click(timeout=60_000)


def test_a_database_that_is_not_kept_protected_runs_as_before(lab: Lab, person: Person) -> None:
    _protect(lab, person)
    Farm(lab).wait("it answers clients of the farm", lambda: "1" in sql(lab, "SELECT 1"), seconds=120)
    person.go("/configuration")
    person.page.get_by_role("button", name="Put it back now").click()
    query = "runuser -u postgres -- psql -Atc 'SHOW data_directory'"
    command = ["sh", "-c", f"systemctl is-active --quiet postgresql@15-main && {query}"]

    def runs() -> bool:
        is_gone = not Farm(lab).status("node1").get("modules") and not Farm(lab).status("node1").get("mirrors")
        return is_gone and "/main" in lab.server("node1").run(command).stdout

    Farm(lab).wait("it runs by itself", runs, seconds=120)


def test_a_database_is_protected_and_both_replicas_are_compared(lab: Lab, person: Person) -> None:
    _protect(lab, person, again=True)
    person.page.get_by_role("button", name="Keep it").click(timeout=60_000)
    person.reads("is confirmed", seconds=60)
    person.go("/modules/postgresql")
    person.reads("The data is safe on two nodes", seconds=180)

    person.page.locator("header .menu summary", has_text="More").click()
    person.page.get_by_role("link", name="Compare both replicas").click()
    person.page.get_by_role("button", name="Compare both replicas").click()
    person.reads("Both replicas are equal", seconds=180)


def test_an_open_page_says_that_the_database_goes_on_elsewhere_and_why(lab: Lab, person: Person, password: str) -> None:
    person.page.context.clear_cookies()  # An open page may have gone on at node2 while farmd on node1 started again.
    person.go("/modules/postgresql", PAIR[1])
    person.sign_in("ops", password)
    person.reads("node1 serves")
    lab.power(PAIR[0], Power.CUT)
    person.reads("node2 serves", seconds=60)
    person.reads("Switch node1 on")
    Farm(lab).wait("it answers", lambda: "1" in sql(lab, "SELECT 1"), seconds=60)
    person.page.get_by_role("link", name="node1 fell silent").click(timeout=60_000)
    person.reads("postgresql moved to node2")
    lab.power(PAIR[0], Power.ON)
    person.go("/modules/postgresql", PAIR[1])
    person.reads("The data is safe on two nodes", seconds=180)


def test_a_server_leaves_the_cluster(lab: Lab, person: Person, password: str) -> None:
    person.go("/nodes/node1", PAIR[1])
    person.page.get_by_role("link", name="Remove it from the cluster").click()
    person.reads("That was not done")

    person.go("/nodes/node3", PAIR[1])
    person.page.get_by_role("link", name="Remove it from the cluster").click()
    person.page.get_by_role("button", name="Remove it").click()
    person.page.get_by_label("Password").wait_for(timeout=300_000)  # The cluster has new keys.
    person.sign_in("ops", password)
    person.reads("node3 is no longer in the cluster", seconds=300)
    Farm(lab).wait("two are left", lambda: len(Farm(lab).status("node2")["members"]) == 2, seconds=60)
