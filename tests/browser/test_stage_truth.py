# SPDX-License-Identifier: Apache-2.0
"""The end of a session, menus on a phone and time zones, in a real browser before farmd's real API. No farm runs."""

import re
import ssl
import time

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from farmd.control.access import accounts
from farmd.control.joining import certificates
from farmd.model.runtime.callers import AccessRole
from tests.support.web.openid import provider
from tests.support.web.sessions import admits, cookie_of, sign_out, ticket_path
from tests.unit.interfaces.console.browsing import PASSWORD
from tests.unit.interfaces.console.stage import RunningStage, Stage

TYPED = "# ours\n# <b>half an hour of work</b> ü\n"


@pytest.fixture
def site(tmp_path):
    return Stage(tmp_path, "dead")


@pytest.fixture
def stage(site):
    with RunningStage(site) as running:
        yield running


@pytest.fixture
def console(stage, tmp_path):
    """The console's URL."""
    authority, key = certificates.make_authority("stage")
    file = tmp_path / "console.pem"
    file.write_text("".join(certificates.make_server(authority, key, "node2", "127.0.0.1")))
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(file)
    return f"https://localhost:{stage.open(tls=tls)}"


@pytest.fixture
def page(chromium, console):
    with chromium.new_context(ignore_https_errors=True, base_url=console) as context:
        yield context.new_page()


def sign_in(page, name):
    page.get_by_label("Name").fill(name)
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Sign in").click()
    page.locator("header.top").wait_for()
    page.wait_for_load_state()


def open_as(page, name, path):
    page.goto(path)
    sign_in(page, name)


def other_tab(page, path):
    tab = page.context.new_page()
    tab.goto(path)
    return tab


def test_signing_out_ends_the_cookie_the_ticket_and_other_tabs_but_not_another_browser(chromium, console, page):
    open_as(page, "admin", "/")
    cookie, ticket = cookie_of(page), ticket_path(page)
    tabs = [other_tab(page, path) for path in ("/events", "/users", "/configuration")]
    assert (admits(chromium, console, cookie), admits(chromium, console + ticket)) == (True, True)
    with chromium.new_context(ignore_https_errors=True, base_url=console) as phone:
        open_as(on_phone := phone.new_page(), "admin", "/")

        sign_out(page)

        for tab in tabs:
            expect(tab.get_by_label("Password")).to_be_visible()
        assert (admits(chromium, console, cookie), admits(chromium, console + ticket)) == (False, False)
        assert admits(chromium, console, cookie_of(on_phone))


def test_a_demoted_administrator_loses_the_open_page_of_accounts(site, page):
    open_as(page, "admin", "/users")
    ticket_path(page)

    promoted = accounts.with_account(site.guard.accounts, "control", AccessRole.ADMIN, None)
    site.guard.accounts = accounts.with_account(promoted, "admin", AccessRole.MONITOR, None)

    expect(page.get_by_role("link", name="To the overview")).to_be_visible()
    expect(page.get_by_role("table")).to_have_count(0)


@pytest.mark.parametrize("is_checked", [False, True])
def test_the_editor_keeps_its_text_when_the_session_ends(site, page, is_checked):
    open_as(page, "admin", "/configuration")
    field = page.get_by_label("farm.toml", exact=True)
    field.fill(TYPED)
    if is_checked:  # The text comes back as a part of the page.
        with page.expect_navigation():
            page.get_by_role("button", name="Check it").click()
    page.get_by_role("button", name="Try it on all nodes").wait_for()

    sign_out(other_tab(page, "/"))

    with page.context.expect_page() as opened:
        page.get_by_role("link", name="Sign in again").click()
    expect(field).to_have_value(TYPED)
    sign_in(opened.value, "admin")
    expect(page.get_by_role("link", name="Sign in again")).to_be_hidden()
    with page.expect_navigation():
        page.get_by_role("button", name="Try it on all nodes").click()
    assert site.commands[-1]["farm_toml"] == TYPED


def test_text_that_is_sent_just_after_the_end_of_the_session_comes_back(site, page):
    page.route("**/live?*", lambda route: route.abort())
    open_as(page, "admin", "/configuration")
    page.get_by_label("farm.toml", exact=True).fill(TYPED)
    page.get_by_role("button", name="Try it on all nodes").wait_for()
    tab = other_tab(page, "/")
    sign_out(tab)

    page.get_by_role("button", name="Try it on all nodes").click()

    expect(page.get_by_label("Your text")).to_have_value(TYPED)
    assert (site.commands, Axe().run(page).response["violations"]) == ([], [])
    sign_in(tab, "admin")
    with page.expect_navigation():
        page.get_by_role("button", name="Send it again").click()
    assert site.commands[-1]["farm_toml"] == TYPED


def test_a_session_by_openid_ends_like_any_other(chromium, site, stage, console, page, tmp_path, monkeypatch):
    def sign_in_at_the_company():
        page.get_by_role("link", name="Sign in with your company").click()
        page.get_by_role("link", name="Go on as Control").click()

    with stage.entered(provider(tmp_path, monkeypatch)):
        page.goto("/nodes/node3")
        sign_in_at_the_company()
        page.wait_for_url("/nodes/node3")
        cookie = cookie_of(page)
        assert admits(chromium, console, cookie)
        sign_out(page)
        assert not admits(chromium, console, cookie)

        sign_in_at_the_company()
        ticket_path(page)
        site.guard.accounts = accounts.without_account(site.guard.accounts, "control")
        sign_in_at_the_company()  # The open page has ended by itself.
        expect(page.get_by_role("alert")).to_contain_text("There is no account of that name")


@pytest.mark.parametrize("width", [320, 390, 600, 760])
def test_each_menu_opens_on_the_screen_of_a_phone(page, width):
    page.set_viewport_size({"width": width, "height": 800})
    open_as(page, "admin", "/")
    for path in ("/modules/nfs", "/modules/website", "/modules/shopdb"):
        page.goto(path)
        menus = page.locator(".menu").all()
        assert len(menus) > 2
        for menu in menus:
            menu.locator("summary").click()
            box = menu.locator("> div").bounding_box()
            assert 0 <= box["x"] <= width - box["width"], (path, menu.inner_text())
            page.keyboard.press("Escape")


@pytest.fixture
def server_in_japan(monkeypatch):
    with monkeypatch.context() as changed:
        changed.setenv("TZ", "JST-9")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("server_in_japan")
def test_each_time_of_day_names_its_zone(stage, console, page):
    page.clock.install()
    open_as(page, "admin", "/")
    for path in ("/", "/events", "/nodes/node1", "/nodes/node2", "/modules/shopdb", "/stories/1", "/configuration"):
        page.goto(path)
        ticks = page.locator(".chart text[dy]").all_text_contents()
        assert not ticks or any(tick.endswith(" JST") for tick in ticks)
        text = page.evaluate("""() => {
            const main = document.querySelector("main").cloneNode(true);
            for (const tick of main.querySelectorAll(".chart text[dy]")) tick.remove();
            return main.innerHTML.replace(/<[^>]*>/g, " ");
        }""")
        assert set(re.findall(r"\b\d\d:\d\d(?::\d\d)?(.{0,4})", text)) == {" JST"}, path
    page.goto("/order/drain?member=node3")
    expect(page.locator(".later .acts")).to_contain_text("JST")

    page.goto("/")
    ticket_path(page)
    stage.close(int(console.rpartition(":")[2]))
    page.clock.run_for(4_000)
    expect(page.get_by_role("alert")).to_contain_text(re.compile(r"No news since [\d:]{8} [A-Z]{3}"))
