# SPDX-License-Identifier: Apache-2.0
"""Pages of clusters that a lab does not reach in seconds, in a real browser. No farm runs."""

from __future__ import annotations

import re
import ssl
from pathlib import Path

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Page, expect

from farmd.control.joining import certificates
from tests.unit.fake_farmd import member
from tests.unit.interfaces.console.browsing import PASSWORD, Site
from tests.unit.interfaces.console.stage import RunningStage, Stage


def sign_in(page: Page, port: int, name: str) -> None:
    page.goto(f"http://localhost:{port}/")
    page.get_by_label("Name").fill(name)
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Sign in").click()


PAGES = (
    "/modules/shopdb",
    "/modules/nfs",
    "/modules/website",
    "/modules/nfs/output/node3",
    "/stories/1",
    "/nodes/node1",
    "/order/configure?third_vote=",
    "/order/mirror-verify?name=nfs",
    "/order/remove-node?node:=%22node3%22",
    "/operations/1",
    "/order/drain?member=node3",
    "/add/module",
    "/add/module?ready=mariadb&node=node3",
    "/add/module?ready=mariadb&node=node3&vip=192.0.2.9&with=node4&directories=/srv",
    "/users?name=monitor",
    "/",
    "/add/vip",
    "/manual/no-quorum",
)


@pytest.mark.parametrize(("scheme", "width"), [("light", 1280), ("dark", 390), ("forced", 1280)])
@pytest.mark.rotates(1)
def test_pages_of_a_module_on_two_servers_are_for_everybody(
    tmp_path: Path, chromium: Browser, scheme: str, width: int
) -> None:
    found = {}
    with RunningStage(Stage(tmp_path, "dead")) as stage:
        port = stage.open()
        colours = {"forced_colors": "active"} if scheme == "forced" else {"color_scheme": scheme}
        context = chromium.new_context(viewport={"width": width, "height": 1080}, **colours)  # type: ignore[arg-type]
        page = context.new_page()
        sign_in(page, port, "admin")
        for path in PAGES:
            page.goto(f"http://localhost:{port}{path}")
            found[path] = [one["id"] for one in Axe().run(page).response["violations"]]
            if page.evaluate("document.documentElement.scrollWidth > innerWidth"):
                found[path].append("scrolls sideways")
        context.close()
    assert {path: wrong for path, wrong in found.items() if wrong} == {}


def test_a_refusal_and_the_last_of_64_servers_are_for_everybody(tmp_path: Path, chromium: Browser) -> None:
    alone, refused = Site(tmp_path / "alone"), Stage(tmp_path / "refused", "unsafe")
    alone.farm.current["members"] = [member(number, "failed" if number > 1 else "up") for number in range(1, 65)]
    found: dict[str, list[str]] = {}
    context = chromium.new_context(viewport={"width": 390, "height": 800})
    page = context.new_page()
    for site, path in ((alone, "/"), (refused, "/order/promote?module=shopdb&node=node1")):
        with RunningStage(site) as stage:
            port = stage.open()
            sign_in(page, port, "admin")
            page.goto(f"http://localhost:{port}{path}")
            if site is refused:
                page.get_by_label("I accept this risk").wait_for()
            for scheme in ("light", "dark"):
                page.emulate_media(color_scheme=scheme)
                wrong = [one["id"] for one in Axe().run(page).response["violations"]]
                is_wide = page.evaluate("document.documentElement.scrollWidth > innerWidth")
                found[f"{path} {scheme}"] = [*wrong, *(["scrolls sideways"] if is_wide else [])]
    context.close()
    assert {path: wrong for path, wrong in found.items() if wrong} == {}


_REACHABLE = """() => [...document.querySelectorAll("a, button, summary, input, select, textarea")]
    .filter((one) => one.checkVisibility() && one.type !== "hidden" && (one.type !== "radio" || one.checked)).length"""
_FOCUSED = """() => {
    const one = document.activeElement, seen = getComputedStyle(one);
    const shown = seen.outlineStyle !== "none" || getComputedStyle(one.parentElement).outlineStyle !== "none";
    one.dataset.reached = "yes";
    return [one.outerHTML.slice(0, 100), shown, document.querySelectorAll("[data-reached]").length];
}"""


def test_the_keyboard_reaches_everything_and_shows_where_it_is(tmp_path: Path, chromium: Browser) -> None:
    with RunningStage(Stage(tmp_path, "calm")) as stage:
        port = stage.open()
        context = chromium.new_context()
        page = context.new_page()
        sign_in(page, port, "admin")
        for path in ("/", "/modules/shopdb", "/order/drain?member=node3", "/add/module?ready=mariadb", "/users"):
            page.goto(f"http://localhost:{port}{path}")
            page.evaluate("document.activeElement.blur()")
            count = page.evaluate(_REACHABLE)
            for _ in range(count):
                page.keyboard.press("Tab")
                html, is_shown, reached = page.evaluate(_FOCUSED)
                assert is_shown, f"{path}: {html}"
            assert reached == count, f"{path}: {reached} of {count}"

        page.goto(f"http://localhost:{port}/modules/shopdb")
        more = page.locator("header .menu summary", has_text="More")
        more.press("Enter")
        for _ in range(3):
            page.keyboard.press("Tab")
        page.keyboard.press("Escape")
        expect(more).to_be_focused()
        for key in ("Enter", *["Tab"] * 4, "Enter"):
            page.keyboard.press(key)
        page.get_by_text("Compare both replicas of shopdb?").wait_for()
        context.close()


def test_an_error_in_the_configuration_is_told_while_it_is_typed(tmp_path: Path, chromium: Browser) -> None:
    with RunningStage(Stage(tmp_path, "calm")) as stage:
        port = stage.open()
        context = chromium.new_context()
        page = context.new_page()
        sign_in(page, port, "admin")
        page.goto(f"http://localhost:{port}/configuration")
        field = page.get_by_label("farm.toml", exact=True)
        field.press("Control+End")
        field.press_sequentially("prot = 1")
        page.get_by_text("Line 2, column 1").wait_for()
        expect(field).to_be_focused()
        expect(page.locator(".gutter .wrong")).to_have_text(["2"])
        for _ in range(8):
            field.press("Backspace")
        page.get_by_role("button", name="Try it on all nodes").wait_for()
        expect(page.locator(".gutter .wrong")).to_have_count(0)
        field.press("Enter")
        expect(page.locator(".gutter span")).to_have_text(["1", "2", "3"])
        context.close()


@pytest.mark.parametrize("has_scripts", [True, False])
def test_who_types_a_weight_sees_what_it_does(tmp_path: Path, chromium: Browser, has_scripts: bool) -> None:
    with RunningStage(Stage(tmp_path, "calm")) as stage:
        port = stage.open()
        context = chromium.new_context(java_script_enabled=has_scripts)
        page = context.new_page()
        sign_in(page, port, "control")
        page.goto(f"http://localhost:{port}/order/weight?member=node3")
        page.get_by_label("Weight").fill("50")
        if not has_scripts:
            page.get_by_role("button", name="Show what it does").click()
        expect(page.get_by_role("row", name="Then")).to_contain_text("14 %")
        context.close()


def test_tabs_in_the_background_leave_the_connections_to_the_one_in_front(tmp_path: Path, chromium: Browser) -> None:
    """Browsers open six to a server."""
    with RunningStage(Stage(tmp_path, "calm")) as stage:
        port = stage.open()
        context = chromium.new_context()
        sign_in(context.new_page(), port, "control")
        for _ in range(6):
            tab = context.new_page()
            tab.add_init_script("Object.defineProperty(document, 'hidden', { get: () => !window.inFront })")
            tab.goto(f"http://localhost:{port}/")
            expect(tab.locator(".old a").first).to_have_attribute("href", re.compile("ticket="))
        page = context.new_page()
        page.goto(f"http://localhost:{port}/order/switchover?module=shopdb&node=node2")
        page.get_by_role("button", name="Switch over").click()
        page.wait_for_url(f"http://localhost:{port}/modules/shopdb")

        tab.evaluate("window.inFront = true; document.querySelector('.answer h2').textContent = 'old'")
        tab.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
        expect(tab.get_by_text("Everything is running")).to_be_visible()
        context.close()


def test_a_cut_connection_is_told_and_an_open_page_goes_on_after_it(tmp_path: Path, chromium: Browser) -> None:
    with RunningStage(Stage(tmp_path, "calm")) as stage:
        port = stage.open()
        context = chromium.new_context()
        page = context.new_page()
        page.clock.install()
        sign_in(page, port, "monitor")
        expect(page.locator(".old a").first).to_have_attribute("href", re.compile("ticket="))
        stage.close(port)
        page.clock.run_for(4_000)
        expect(page.get_by_role("alert")).to_contain_text("No news since")
        stage.open(port)
        page.evaluate("document.querySelector('.answer h2').textContent = 'old'")
        page.clock.run_for(9_000)
        expect(page.get_by_text("Everything is running")).to_be_visible()
        page.clock.run_for(1_000)
        expect(page.get_by_role("alert")).to_be_hidden()
        context.close()


def test_an_open_page_goes_on_at_another_server(
    tmp_path: Path, chromium: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority, key = certificates.make_authority("stage")
    for name, text in zip(("pem", "key"), certificates.make_server(authority, key, "node2", "127.0.0.1"), strict=True):
        (tmp_path / f"web.{name}").write_text(text)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(tmp_path / "web.pem", tmp_path / "web.key")
    site = Stage(tmp_path, "calm")
    site.cluster.said["node1"]["members"][1]["address"] = "127.0.0.1"
    with RunningStage(site) as stage:
        first, second = stage.open(), stage.open(tls=tls)
        monkeypatch.setattr("farmd.interfaces.console.renderer.PORT", second)
        context = chromium.new_context(ignore_https_errors=True)
        page = context.new_page()
        sign_in(page, first, "monitor")
        page.clock.install()
        page.goto(f"http://localhost:{first}/nodes/node3")
        expect(page.locator(".old a").first).to_have_attribute("href", re.compile("ticket="))
        stage.close(first)
        page.clock.run_for(10_000)
        page.wait_for_url(f"https://127.0.0.1:{second}/nodes/node3")
        expect(page.get_by_text("monitor has read-only access")).to_be_attached()
        context.close()
