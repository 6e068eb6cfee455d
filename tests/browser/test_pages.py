# SPDX-License-Identifier: Apache-2.0
"""Every page for everybody: nothing that axe-core finds, no sideways scrolling, light and dark, wide and narrow."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser

from farmd.lab.farm import Farm
from tests.browser.conftest import Person
from tests.support.config.safekit import SHOP, package

pytestmark = [pytest.mark.root, pytest.mark.lab]

PAGES = (
    "/",
    "/events",
    "/nodes/node1",
    "/rules/default",
    "/rules/default?client=10.77.0.201",
    "/order/drain?member=node2",
    "/order/weight?member=node2",
    "/add/server",
    "/add/module",
    "/add/vip",
    "/users",
    "/configuration",
    "/nodes/node1/doctor",
    "/nodes/nobody",
    "/upgrade",
    "/login",
)


def _answers(person: Person, package: Path) -> Iterator[str]:
    """The pages that come after an order, each when it is there."""
    page = person.page
    person.go("/add/server")
    page.get_by_role("button", name="Make the line").click()
    person.reads("The line works once")
    yield "an invitation"
    person.go("/users")
    page.get_by_label("Name").last.fill(package.parent.name)
    page.get_by_role("button", name="Make its token").click()
    page.get_by_role("button", name="Save").click()
    person.reads("This token is shown only now")
    yield "a token"
    person.go("/configuration")
    page.get_by_label("farm.toml", exact=True).fill("prot = 1")
    page.get_by_role("button", name="Check").click()
    person.reads("Line 1, column 1")
    yield "an error"
    person.go("/add/module")
    page.get_by_label("Package (.safe)").set_input_files(package)
    page.get_by_role("button", name="Open it").click()
    person.reads("Something is missing")
    yield "a package"


@pytest.mark.parametrize(("scheme", "width"), [("light", 1280), ("dark", 390)])
@pytest.mark.rotates(1)
def test_pages_are_for_everybody(farm: Farm, browser: Browser, scheme: str, width: int, tmp_path: Path) -> None:
    person = Person(browser, farm, "admin", color_scheme=scheme, viewport={"width": width, "height": 800})
    found: dict[str, list[str]] = {}

    def look(name: str) -> None:
        wrong = Axe().run(person.page).response["violations"]
        found[name] = [f"{one['id']}: {one['nodes'][0]['html'][:200]}" for one in wrong]
        if person.page.evaluate("document.documentElement.scrollWidth > innerWidth"):
            found[name].append("scrolls sideways")

    for path in PAGES:
        person.go(path)
        look(path)
    for answer in _answers(person, package(tmp_path / "shop.safe", {"conf/userconfig.xml": SHOP})):
        look(answer)
    assert {path: wrong for path, wrong in found.items() if wrong} == {}
