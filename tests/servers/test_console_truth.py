# SPDX-License-Identifier: Apache-2.0
"""What a real browser shows while whole servers join, are cut off, drained and switched off; and whom they let in.

The tests share one cluster, which the first one forms.
"""

import http.server
import re
import socketserver
import threading
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect

from farmd.base.clock import utc_text
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, VIP
from farmd.model.cluster.nodes import Power
from tests.browser.conftest import Person, chromium_of
from tests.servers.bytecode import install_on_all
from tests.servers.database import NODES, must
from tests.support.lab.inbox import Inbox
from tests.support.web.sessions import admits, cookie_of, sign_out, ticket_path

pytestmark = pytest.mark.lab

PASSWORD = "a long enough password"
OUTAGE = r"(?i)nobody (?:serve[sd]|takes|has taken)|no node (?:serves|has heard)|(?:port-80|default) is down"


@pytest.fixture(scope="module")
def farm(module_servers, package):
    lab = module_servers(len(NODES), clients=1)
    install_on_all(lab, package)
    for node in NODES:
        must(lab, node, "ip", "route", "add", "default", "via", str(GATEWAY))
    must(lab, "node1", "farmctl", "init", "--vip", str(VIP), "--port", "80")
    lab.api("node1").set_user("ops", role="admin", password=PASSWORD)
    return Farm(lab)


@pytest.fixture(scope="module")
def browser(farm, tmp_path_factory):
    expect.set_options(timeout=60_000)
    yield from chromium_of(farm, tmp_path_factory.mktemp("browser"))


@pytest.fixture
def person(farm, browser):
    person = Person(browser, farm, "ops", PASSWORD)
    person.reads("Live from")
    yield person
    person.page.context.close()
    farm.lab.heal()


def url(farm, node, path="/"):
    return f"https://{farm.lab.plan.host(node).addresses[0].ip}:4807{path}"


def headings(person):
    return person.page.locator("[data-live=answers] h2")


def wait_left(farm, node, state):
    def is_seen():
        return {member["name"]: member["state"] for member in farm.status("node2")["members"]}[node] == state

    farm.wait(f"{node} is {state}", is_seen, seconds=90)


def test_the_open_join_page_shows_each_new_node(farm, person):
    for count, node in enumerate(NODES[1:], start=2):
        person.go("/add/server")
        person.page.get_by_role("button", name="Make the line").click()
        must(farm.lab, node, *person.page.locator(".copyline code").first.inner_text().split())
        person.reads(f"In the cluster now: {', '.join(NODES[:count])}.")
    farm.wait_serving(NODES, seconds=120)


class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.mails.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.send_response(204)
        self.end_headers()


@contextmanager
def receiver(farm, port, handler):
    """A server on the lab's client. Yields the list of what it gets."""
    client = farm.lab.plan.client_hosts[0]
    address = (str(client.addresses[0].ip), port)
    with netns.in_namespace(client.namespace, lambda: socketserver.ThreadingTCPServer(address, handler)) as server:
        server.mails = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.mails
        finally:
            server.shutdown()


def test_a_change_counts_down_until_it_is_kept(farm, person):
    client = farm.lab.plan.client_hosts[0].addresses[0].ip
    notify = f'\n[notify]\nmail = ["ops@example.com"]\nsmtp = "{client}:2525"\nwebhooks = ["http://{client}:8025/"]\n'
    person.go("/configuration")
    field = person.page.get_by_label("farm.toml", exact=True)
    field.fill(field.input_value() + notify)
    person.page.get_by_role("button", name="Try it on all nodes").click()

    timer = person.page.get_by_role("timer")
    first = timer.inner_text()
    expect(timer).not_to_have_text(first)
    assert 0 < int(timer.inner_text().split()[0]) < int(first.split()[0]) <= 120
    person.page.get_by_role("button", name="Keep it").click()
    person.reads("is confirmed")
    expect(timer).to_have_count(0)


def test_the_test_message_reaches_mail_and_webhook_and_a_failure_is_told(farm, person):
    def send():
        person.go("/configuration")
        person.page.get_by_role("link", name="Send a test message").click()
        person.page.get_by_role("button", name="Send a test message").click()

    with receiver(farm, 2525, Inbox) as mails:
        send()
        expect(person.page.locator(".problem")).to_contain_text(":8025")
        with receiver(farm, 8025, Hook) as posts:
            send()
            person.page.wait_for_url(url(farm, "node1", "/configuration"))

    assert [sum("This is a test" in text for text in texts) for texts in (mails, posts)] == [2, 1]


def test_filtered_events_stay_live_and_a_node_has_only_its_own_buttons(farm, person):
    person.go("/events?find=node3+drain")
    person.reads("No events match")
    farm.lab.api("node3").drain("node3")
    expect(person.page.get_by_role("log").get_by_role("cell", name=re.compile("drain")).first).to_be_visible()

    wait_left(farm, "node3", "drained")
    person.go("/nodes/node3")
    expect(person.page.get_by_role("link", name="Undrain").first).to_have_attribute("href", re.compile("node3"))
    person.go("/nodes/node2")
    expect(headings(person).first).to_have_text("node2 serves")
    assert person.page.locator('a[href^="/order/"]:not([href*="node2"])').count() == 0
    assert person.page.get_by_role("link", name="Undrain").count() == 0


def test_the_board_shows_drained_nodes_that_take_over_and_the_story_stays_open_while_the_cable_is_out(farm, person):
    farm.lab.api("node2").drain("node2")
    wait_left(farm, "node2", "drained")
    person.page.goto(url(farm, "node2", ticket_path(person.page)))
    farm.lab.link_down("node1")

    cells = person.page.locator(".board tbody tr").first.get_by_role("cell")
    expect(cells).to_have_class(["tile gone", "tile serves", "tile serves"])
    assert {node for node, buckets in farm.buckets("node2").items() if buckets} == {"node2", "node3"}
    person.go("/nodes/node1", "node2")
    expect(headings(person).nth(1)).to_have_text("Its clients are on node2, node3")
    person.go("/nodes/node2", "node2")
    expect(person.page.locator("main")).not_to_contain_text("It has no clients")

    def told():
        stories = farm.status("node2").get("stories", []) + farm.status("node3").get("stories", [])
        return [story for story in stories if story["about"] == "node1" and story["is_over"]]

    farm.wait("the failover is told", told, seconds=120)
    person.go(f"/stories/{told()[-1]['id']}", "node2")
    expect(headings(person).last).to_have_text("It is not over yet")
    farm.lab.link_up("node1")
    expect(headings(person).last).to_have_text("It ended by itself")


def test_a_node_that_is_cut_off_claims_no_outage_and_learns_of_a_sign_out_when_it_is_back(farm, browser, person):
    for node in NODES[1:]:
        farm.lab.api(node).ready(node)
    farm.wait_serving(NODES, seconds=120)
    elsewhere = person.page.context.new_page()
    elsewhere.goto(url(farm, "node2", ticket_path(person.page)))
    service = person.page.locator(".board tbody a").first.get_attribute("href")

    cut_at = utc_text()
    earlier = {story["id"] for story in farm.lab.api("node1").stories().data["stories"]}
    for other in NODES[1:]:
        farm.lab.cut("node1", other)
        farm.lab.cut(other, "node1")
    farm.wait_serving(NODES[1:], seconds=60)

    def told():
        return {story["id"] for story in farm.lab.api("node1").stories().data["stories"]} - earlier

    def has_judged():
        return any(event["type"] == "verdict.changed" and event["at"] >= cut_at for event in farm.events("node1"))

    farm.wait("node1 tells what has happened", lambda: told() and has_judged(), seconds=90)
    pages = ("/", "/nodes/node1", "/nodes/node2", service)
    for path in (*pages, *(f"/stories/{story}" for story in told())):
        person.go(path)
        if path in pages:
            expect(headings(person).first).to_have_text("node1 cannot see the other nodes")
        text = person.page.inner_text("main")
        assert not re.findall(OUTAGE, text), text

    person.reads("Live from node1")
    cookie = cookie_of(person.page)
    sign_out(elsewhere)
    farm.wait("node2 has signed it out", lambda: bool(farm.first_event("node2", "user.logged_out", after=0)))
    assert admits(browser, url(farm, "node1"), cookie)
    farm.lab.heal()
    # Sooner than the comparison with a random node.
    farm.wait("node1 knows it", lambda: not admits(browser, url(farm, "node1"), cookie), seconds=20)
    expect(person.page.get_by_label("Password")).to_be_visible()


def test_a_removed_user_gets_nothing_more_while_another_one_reads_the_same_page(farm, browser, person):
    farm.lab.api("node1").set_user("ada", role="admin", password=PASSWORD)
    ada = Person(browser, farm, "ada", PASSWORD)
    for reader in (person, ada):
        reader.reads("Live from")
        reader.go("/events")
    ada.page.evaluate(
        "() => { new EventSource('/live?at=/events').onmessage = (news) => sessionStorage.last += news.data }"
    )
    ada.page.wait_for_function("() => sessionStorage.last")

    farm.lab.api("node2").remove_user("ada")

    person.reads("may not use the cluster any more")
    ada.page.get_by_label("Password").wait_for()
    assert "may not use the cluster" not in ada.page.evaluate("sessionStorage.last")
    ada.page.context.close()


def test_a_page_moves_to_another_node_and_signing_out_there_holds_on_the_node_that_was_off(farm, browser, person):
    farm.wait_serving(NODES, seconds=120)
    person.go("/nodes/node3")
    cookie = cookie_of(person.page)
    ticket_path(person.page)
    farm.lab.power("node1", Power.CUT)
    person.page.wait_for_url(url(farm, "node2", "/nodes/node3"))
    person.reads("Live from node2")
    ticket = ticket_path(person.page)
    tab = person.page.context.new_page()
    tab.goto(url(farm, "node3", ticket))
    tab.goto(url(farm, "node3", "/users"))
    assert admits(browser, url(farm, "node3"), cookie)

    sign_out(person.page)

    tab.get_by_label("Password").wait_for()
    for node in NODES[1:]:
        assert not admits(browser, url(farm, node), cookie)
        assert not admits(browser, url(farm, node, ticket))
    farm.lab.power("node1", Power.ON)
    must(farm.lab, "node3", "systemctl", "restart", "farmd")
    for node in ("node1", "node3"):
        assert not admits(browser, url(farm, node), cookie)
