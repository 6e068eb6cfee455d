# SPDX-License-Identifier: Apache-2.0
"""What people do in the console, in a real browser before a real farm."""

from __future__ import annotations

import pytest
from playwright.sync_api import Browser

from farmd.lab.farm import Farm
from tests.browser.conftest import Person

pytestmark = [pytest.mark.root, pytest.mark.lab]


def test_a_server_dies_and_the_open_page_says_so(farm: Farm, browser: Browser) -> None:
    person = Person(browser, farm, "monitor", viewport={"width": 1280, "height": 900})
    person.reads("Everything is running")

    farm.lab.kill("node2")
    person.reads("Switch node2 on")
    person.reads("Everything is still running")
    assert person.page.title().startswith("Not healthy")

    farm.lab.start("node2")
    person.reads("Nothing to do", seconds=60)
    person.go("/events")
    person.page.get_by_role("link", name="Why?").last.click(timeout=60_000)
    person.reads("What happened")
    person.close()


def test_an_administrator_drains_a_server_and_takes_it_back(farm: Farm, browser: Browser) -> None:
    person = Person(browser, farm, "control")
    person.page.get_by_role("link", name="node3", exact=True).click()
    person.page.get_by_role("link", name="Drain").click()
    person.reads("Drain node3?")
    person.page.get_by_role("button", name="Drain").click()
    person.reads("node3 has no clients")
    farm.wait_serving(["node1", "node2"])
    person.page.get_by_role("link", name="Undrain").first.click()
    person.page.get_by_role("button", name="Undrain").click()
    person.reads("node3 serves")
    farm.wait_serving(["node1", "node2", "node3"])
    person.close()
    # The server itself is asked: it knows which of its modules can move.
    asked = [event for event in farm.events("node3") if event["type"] == "drain.requested"]
    assert asked[-1]["data"]["by"] == "control on node1"


def test_a_server_is_examined_and_an_order_waits_for_the_night(farm: Farm, browser: Browser) -> None:
    person = Person(browser, farm, "control")
    person.page.get_by_role("link", name="node2", exact=True).click()
    person.page.get_by_role("link", name="Run the doctor").click()
    person.page.get_by_role("button", name="Run the doctor").click()
    person.reads("Is node2 fit to serve?")
    person.reads("kernel", seconds=60)

    person.go("/order/drain?member=node2")
    person.page.get_by_text("Not now, but tonight").click()
    person.page.get_by_role("button", name="Plan it").click()
    person.page.get_by_role("link", name="Forget it").click()
    person.page.get_by_role("button", name="Forget it").click()
    person.reads("Nothing to do")
    farm.wait("it is forgotten", lambda: not farm.status("node1").get("planned"))
    person.close()
