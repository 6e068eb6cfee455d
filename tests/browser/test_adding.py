# SPDX-License-Identifier: Apache-2.0
"""A module from the console onto all servers."""

from __future__ import annotations

import pytest
from playwright.sync_api import Browser, expect

from farmd.lab.farm import Farm
from tests.browser.conftest import Person

pytestmark = [pytest.mark.root, pytest.mark.lab]


_MODULE = """
[[vip]]
address = "10.77.0.101"

[[rule]]
port = 80

[[check]]
tcp = "127.0.0.1:80"
"""
# The page may go on at another server while farmd starts anew, so nobody waits for the answer there.
_ADD = """async text => {
    const body = new URLSearchParams({name: 'shop', text});
    const page = await (await fetch('/add/module', {method: 'POST', body})).text();
    body.set('plan', new DOMParser().parseFromString(page, 'text/html').querySelector('[name=plan]').value);
    body.set('do', 'add');
    fetch('/add/module', {method: 'POST', keepalive: true, body});
}"""


def test_an_administrator_adds_a_module_on_all_servers_and_stops_it_on_one(farm: Farm, browser: Browser) -> None:
    person = Person(browser, farm, "admin")
    person.reads("Everything is running")
    person.page.evaluate(_ADD, _MODULE)
    nodes = ["node1", "node2", "node3"]
    farm.wait("all have it", lambda: all(farm.status(node).get("modules") for node in nodes), seconds=60)
    person.go("/configuration")
    person.reads("module shop is added")
    person.page.get_by_role("button", name="Keep it").click()
    person.reads("is confirmed", seconds=60)

    person.go("/")
    person.page.get_by_role("link", name="shop", exact=True).first.click(timeout=60_000)
    person.reads("All 3 nodes serve", seconds=90)
    person.page.get_by_role("link", name="Stop on node2").click()
    person.page.get_by_role("button", name="Stop").click()
    person.reads("2 of 3 nodes serve", seconds=60)

    person.page.get_by_text("More on node1").click()
    person.page.get_by_role("link", name="Pause its checks").click()
    person.page.get_by_role("button", name="Pause its checks").click()
    person.reads("Its checks are paused")
    assert farm.status("node1")["modules"][0]["paused"] is True
    person.go("/events?find=paused")
    person.reads("shop has its checks paused")

    person.go("/modules/shop")
    person.page.locator("header .menu summary", has_text="More").click()
    person.page.get_by_role("link", name="Remove it").click()
    person.page.get_by_role("button", name="Remove").click()
    farm.wait("nobody has it", lambda: not any(farm.status(node).get("modules") for node in nodes), seconds=60)
    person.close()


def test_an_administrator_adds_a_vip_in_a_form_and_sees_every_error(farm: Farm, browser: Browser) -> None:
    person = Person(browser, farm, "admin")
    page = person.page
    person.go("/configuration")
    field = page.get_by_label("farm.toml", exact=True)
    field.fill("prot = 1\nadress = 2\n" + field.input_value())
    expect(page.locator(".gutter .wrong")).to_have_text(["1", "2"], timeout=60_000)

    person.go("/")
    page.get_by_role("link", name="Add a VIP or ports").click()
    page.get_by_label("VIP").fill("10.77.0.123")
    page.get_by_label("Ports").fill("70000")
    page.get_by_role("button", name="Show what changes").click()
    expect(page.locator(".problem")).to_contain_text("65535", timeout=60_000)
    page.get_by_label("Ports").fill("80 53/udp")
    page.get_by_role("button", name="Show what changes").click()
    page.get_by_role("button", name="Try it on all nodes").click()
    page.get_by_role("button", name="Keep it").click()
    person.reads("is confirmed")
    farm.wait("all have it", lambda: "10.77.0.123" in farm.status("node3")["vips"], seconds=60)
    person.go("/")
    person.reads("port 80, 53/udp")
    person.reads("Requests a second by node")
    person.close()
