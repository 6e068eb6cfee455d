# SPDX-License-Identifier: Apache-2.0
"""Changes in a real browser, on whole servers: the console meets the same guards as farmctl.

The tests share one cluster, and each leaves it as the next one needs it.
"""

import json
import re

import pytest
from playwright.sync_api import expect

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.browser.conftest import Person, chromium_of
from tests.servers import database
from tests.servers.database import NODES, must, sql
from tests.support.config.safekit import package as pack

pytestmark = pytest.mark.lab

PASSWORD = "a long enough password"
SITE = "10.77.0.101"
MODULE = f'# {{mark}}\nservices = ["nginx"]\n\n[[vip]]\naddress = "{SITE}"\n\n[[rule]]\nport = 80\n'


@pytest.fixture(scope="module")
def farm(module_servers, package):
    lab = module_servers(len(NODES), clients=1, packages=database.PACKAGES)
    database.form_farm(lab, package)
    lab.api("node1").set_user("ops", role="admin", password=PASSWORD)
    return Farm(lab)


@pytest.fixture(scope="module")
def browser(farm, tmp_path_factory):
    expect.set_options(timeout=90_000)
    yield from chromium_of(farm, tmp_path_factory.mktemp("browser"))


@pytest.fixture
def people(farm, browser):
    """Makes browsers in which `ops` is signed in."""
    made = []

    def make():
        made.append(Person(browser, farm, "ops", PASSWORD))
        made[-1].reads("Live from")
        return made[-1]

    yield make
    for person in made:
        person.page.context.close()


@pytest.fixture
def person(people):
    return people()


def press(person, name):
    person.page.get_by_role("button", name=name, exact=True).click()


def choose(person, module, link, node="node1"):
    """Follow a link in the menu of a module's page."""
    person.go(f"/modules/{module}", node)
    person.page.locator("header .menu summary", has_text="More").click()
    person.page.get_by_role("link", name=link, exact=True).click()


def plan_for_the_night(person, at="02:00"):
    person.page.get_by_text("Not now, but tonight").click()
    person.page.locator("#at").fill(at)
    press(person, "Plan it")


def is_refused(person, finding):
    expect(person.page.locator("[data-finding]")).to_have_attribute("data-finding", finding)


def refusal_of_farmctl(farm, node, *words):
    done = farm.lab.server(node).run(["farmctl", "--json", *words])
    assert done.returncode, done.stdout
    return json.loads(done.stdout or done.stderr.splitlines()[-1])["data"]["finding"]


def modules(farm, node):
    return [module["name"] for module in farm.status(node).get("modules", ())]


def wait_settled(farm):
    """Until each farmd has started again with the newest revision."""
    farm.wait(
        "the revision is in force",
        lambda: all(farm.lab.api(node).configuration().data["is_in_force"] for node in NODES),
        seconds=120,
    )


def keep(farm, person):
    press(person, "Keep it")
    farm.wait("it is kept", lambda: not farm.lab.api("node1").configuration().data["revision"]["confirm_s"], seconds=60)
    wait_settled(farm)


def site_answers(farm, address=SITE):
    return farm.lab.exec("client1", ["curl", "-sf", "-m", "5", f"http://{address}/"]).returncode == 0


def runs_postgresql(farm, node):
    return farm.lab.server(node).run(["pgrep", "-x", "postgres"]).returncode == 0


def test_the_last_administrator_cannot_remove_their_own_account(farm, person):
    farm.lab.api("node1").set_user("robot", role="admin", token=True)
    person.go("/users")
    person.page.get_by_role("link", name="Remove ops").click()

    is_refused(person, "last-admin")
    assert person.page.get_by_role("button", name="Remove").count() == 0


def test_an_empty_time_is_asked_for_after_do_it_anyway_and_a_planned_change_runs(farm, person):
    for node in NODES[1:]:
        person.go(f"/nodes/{node}")
        person.page.get_by_role("link", name="Drain", exact=True).click()
        press(person, "Drain")
        person.page.wait_for_url(f"**/nodes/{node}")
    farm.wait_serving(["node1"])
    person.go("/order/drain?member=node1")
    is_refused(person, refusal_of_farmctl(farm, "node1", "drain", "node1"))
    press(person, "Do it anyway")
    expect(person.page.locator("[data-code]")).to_have_attribute("data-code", "forced")

    plan_for_the_night(person, at="")

    expect(person.page.locator("#at")).to_have_attribute("aria-invalid", "true")
    assert person.page.get_by_role("button", name=re.compile("Drain|Do it anyway")).count() == 0
    assert (site_answers(farm, VIP), farm.status("node1").get("planned", [])) == (True, [])

    must(farm.lab, "node1", "farmctl", "undrain", "node2")
    person.go("/order/undrain?member=node3")
    plan_for_the_night(person, at=must(farm.lab, "node1", "date", "-d", "+75 seconds", "+%H:%M").strip())
    person.reads("Undrain node3 (ops)")
    farm.wait_serving(NODES, seconds=150)


def test_neither_a_package_nor_an_old_page_overwrites_a_module(farm, people, tmp_path):
    def open_package(mark):
        person, folder = people(), tmp_path / mark
        folder.mkdir()
        person.go("/add/module")
        file = pack(folder / "web.safe", {"module.toml": MODULE.format(mark=mark)})
        person.page.get_by_label("Package (.safe)").set_input_files(file)
        press(person, "Open it")
        person.reads("Plan:")
        return person

    slow, quick = open_package("slow"), open_package("quick")
    press(quick, "Add it on all nodes")
    keep(farm, quick)

    press(slow, "Add it on all nodes")

    is_refused(slow, "plan-stale")
    for person in (slow, open_package("late")):
        expect(person.page.locator('[data-code="module-replaced"]')).to_be_visible()
    assert farm.lab.api("node1").configuration().data["modules"]["web"].startswith("# quick")
    farm.wait("the site answers", lambda: site_answers(farm), seconds=60)


def test_a_removal_that_is_refused_stops_nothing_and_is_not_planned(farm, people):
    now, later, editor = people(), people(), people()
    for person in (now, later):
        choose(person, "web", "Remove it from all nodes")
        expect(person.page.locator('[data-code="module-removed"]')).to_be_visible()
    editor.go("/configuration")
    text = editor.page.get_by_label("farm.toml", exact=True)
    text.fill(f"# on trial\n{text.input_value()}")
    press(editor, "Try it on all nodes")
    editor.page.get_by_role("button", name="Keep it").wait_for()
    wait_settled(farm)
    finding = refusal_of_farmctl(farm, "node1", "module", "remove", "web", "--yes")

    press(now, "Remove")
    plan_for_the_night(later)

    is_refused(now, finding)
    is_refused(later, finding)
    assert farm.status("node1").get("planned", []) == []
    assert [database.state(farm.lab, node, "web") for node in NODES] == ["UP (Ready)"] * 3
    assert site_answers(farm)
    keep(farm, editor)


def test_a_database_that_is_stopped_everywhere_does_not_run(farm, person):
    database.add_database(farm.lab)
    assert runs_postgresql(farm, "node1")

    choose(person, "db", "Stop everywhere")
    press(person, "Stop everywhere")

    person.reads("Nobody serves it")
    for node in database.PAIR:
        database.wait_state(farm.lab, node, "STOP")
        assert not runs_postgresql(farm, node)

    choose(person, "db", "Start everywhere")
    press(person, "Start everywhere")
    database.in_order(farm.lab, "node1")


def test_while_the_newer_replica_is_away_its_module_stays_and_another_is_removed(farm, person):
    lab = farm.lab
    person.page.context.clear_cookies()
    person.go("/", "node3")
    person.sign_in("ops", PASSWORD)
    choose(person, "db", "Remove it from all nodes", "node3")
    database.lose_power(lab, "node2")
    database.wait_state(lab, "node1", "ALONE (Ready)")
    sql(lab, "INSERT INTO t VALUES (7, 7)")
    database.lose_power(lab, "node1")
    database.get_power(lab, "node2")
    database.wait_state(lab, "node2", "WAIT")
    farm.wait_serving(["node2", "node3"], seconds=120)
    finding = refusal_of_farmctl(farm, "node3", "module", "remove", "db", "--yes")

    press(person, "Remove")  # The page is from before.
    is_refused(person, finding)
    choose(person, "db", "Remove it from all nodes", "node3")
    is_refused(person, finding)
    assert (finding, "db" in modules(farm, "node2")) == ("peer-may-be-newer", True)

    choose(person, "web", "Remove it from all nodes", "node3")
    press(person, "Remove")
    expect(person.page.locator("[data-phase]")).to_have_attribute("data-phase", "done")
    assert site_answers(farm, "10.77.0.12")

    database.get_power(lab, "node1")
    database.in_order(lab, "node1")
    farm.wait("no node has web", lambda: all("web" not in modules(farm, node) for node in NODES), seconds=60)
    assert sql(lab, "SELECT n FROM t") == "7\n"


def test_setting_data_aside_needs_its_tick_also_when_the_form_comes_back(farm, person):
    choose(person, "db", "Remove it from all nodes")
    press(person, "Remove")
    expect(person.page.locator("[data-phase]")).to_have_attribute("data-phase", "done")
    farm.wait("the database goes on", lambda: sql(farm.lab, "SELECT n FROM t", "10.77.0.11") == "7\n", seconds=60)
    wait_settled(farm)

    page = person.page
    person.go(f"/add/module?ready=postgresql&node=node1&with=node2&vip={VIP}&name=again")
    tick, editor = page.locator('[name="accept.data-set-aside"]'), page.get_by_label("module.toml", exact=True)
    text = editor.input_value()
    tick.check()
    editor.fill(f"prot = 1\n{text}")
    press(person, "Add it on all nodes")
    person.reads("Line 1, column 1")
    editor.fill(text)
    press(person, "Check it")
    expect(tick).to_be_checked()
    expect(tick).to_have_attribute("required", "")

    tick.evaluate("box => box.remove()")  # As in a browser that checks no form.
    press(person, "Add it on all nodes")
    is_refused(person, "risk-not-accepted")
    assert modules(farm, "node1") == []

    tick.check()
    press(person, "Add it on all nodes")
    page.get_by_role("button", name="Keep it").wait_for()
    farm.wait("it is added", lambda: modules(farm, "node1") == ["again"], seconds=60)
