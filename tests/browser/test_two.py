# SPDX-License-Identifier: Apache-2.0
"""Two administrators at once, each before a browser of their own: neither undoes what the other one did."""

from __future__ import annotations

import pytest
from playwright.sync_api import Browser

from farmd.lab.farm import Farm
from tests.browser.conftest import Person

pytestmark = [pytest.mark.root, pytest.mark.lab]


def _write_on_top(person: Person, comment: str) -> None:
    field = person.page.get_by_label("farm.toml", exact=True)
    field.fill(f"# {comment}\n{field.input_value()}")


def _check(person: Person) -> None:
    person.page.get_by_role("button", name="Check it").click()


def test_each_is_told_what_the_other_one_changed(farm: Farm, browser: Browser) -> None:
    for name in ("ada", "bob"):
        farm.lab.api("node1").set_user(name, role="admin", password=f"{name} {name} {name}")
    ada, bob = Person(browser, farm, "ada", "ada ada ada"), Person(browser, farm, "bob", "bob bob bob")

    bob.go("/nodes/node3", "node2")  # His browser asks another server.
    bob.sign_in("bob", "bob bob bob")
    ada.go("/order/drain?member=node3")
    ada.page.get_by_role("button", name="Drain").click()
    bob.reads("node3 has no clients")
    bob.page.get_by_role("link", name="Undrain").first.click()
    bob.page.get_by_role("button", name="Undrain").click()
    ada.reads("node3 serves")

    for person in (ada, bob):
        person.go("/configuration")
    _write_on_top(bob, "from Bob")  # Without typed text, his page would move to another node if farmd restarts slowly.
    _write_on_top(ada, "from Ada")
    _check(ada)
    ada.page.get_by_role("button", name="Try it on all nodes").click()
    ada.reads("Keep it")
    ada.page.get_by_role("button", name="Keep it").click()
    ada.reads("is confirmed", seconds=60)

    _check(bob)
    bob.reads("ada on node1 has changed the configuration since you opened this page")
    assert "# from Ada" in bob.page.locator(".diff .ins").first.inner_text()
    _write_on_top(bob, "from Ada")
    _check(bob)
    bob.page.get_by_role("button", name="Try it on all nodes").click()
    farm.wait("both are in force", lambda: _has_both(farm), seconds=60)
    ada.close()
    bob.close()


def _has_both(farm: Farm) -> bool:
    text = farm.lab.api("node1").configuration().data["farm_toml"]
    return bool(text.startswith("# from Ada\n# from Bob\n"))
