# SPDX-License-Identifier: Apache-2.0
"""Copies of a browser's cookie and ticket, and whether a node still takes them."""

import re
from urllib.parse import urlsplit

from playwright.sync_api import expect

from farmd.interfaces.console.visit import COOKIE


def cookie_of(page):
    return next(cookie["value"] for cookie in page.context.cookies(page.url) if cookie["name"] == COOKIE)


def ticket_path(page):
    """Return the path with which the open `page` would go on at another node."""
    link = page.locator(".old a").first
    expect(link).to_have_attribute("href", re.compile("ticket="), timeout=60_000)
    return "/login" + link.get_attribute("href").partition("/login")[2]


def admits(browser, url, cookie=""):
    """Return whether a new browser gets in at `url`, with nothing but that address and the `cookie`."""
    with browser.new_context(ignore_https_errors=True) as context:
        if cookie:
            context.add_cookies(
                [{"name": COOKIE, "value": cookie, "url": f"https://{urlsplit(url).netloc}", "secure": True}]
            )
        page = context.new_page()
        page.goto(url)
        page.locator("header.top, form.login").wait_for(timeout=90_000)  # An error page asks again by itself.
        return page.locator("header.top").is_visible()


def sign_out(page):
    page.locator("header.top .menu summary").click()
    page.get_by_role("button", name="Sign out").click()
    page.get_by_label("Password").wait_for()
