# SPDX-License-Identifier: Apache-2.0
"""A lab whose nodes have the console, and a browser on one of its clients."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright
from playwright.sync_api import TimeoutError as PlaywrightTimeout

from farmd.lab.farm import Farm
from tests.lab.conftest import farms


@pytest.fixture(scope="module")
def farm() -> Iterator[Farm]:
    """Three nodes with the console, and somebody for each role, whose password is the role's name twice."""
    with farms() as make:
        farm = make(console=True)
        for role in ("monitor", "control", "admin"):
            body = {"role": role, "password": f"{role} {role}"}
            farm.lab.api("node1").set_user(role, **body)
        yield farm


@pytest.fixture(scope="module")
def browser(farm: Farm, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    """Debian's Chromium on the lab's first client.

    It ends with its file: as long as Playwright runs, no other test of this process can run an event loop.
    """
    yield from chromium_of(farm, tmp_path_factory.mktemp("browser"))


@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    """Chromium in this network, for a stage. It ends with its file, too."""
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path="/usr/bin/chromium", args=["--no-sandbox"])
        expect.set_options(timeout=30_000)
        yield browser
        browser.close()


def chromium_of(farm: Farm, folder: Path) -> Iterator[Browser]:
    """Chromium in the network of a lab's first client."""
    client = farm.lab.plan.client_hosts[0]
    program = folder / "chromium"
    program.write_text(f'#!/bin/sh\nexec nsenter --net=/run/netns/{client.namespace} chromium "$@"\n')
    program.chmod(0o755)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=["--no-sandbox"])
        yield browser
        browser.close()


class Person:
    """Somebody before a browser. Words are waited for: a page refreshes by itself."""

    def __init__(self, browser: Browser, farm: Farm, name: str, password: str = "", **settings: object) -> None:
        self._context = browser.new_context(ignore_https_errors=True, bypass_csp=False, **settings)  # type: ignore[arg-type]
        self._context.set_default_timeout(90_000)  # An order for all servers takes its time on a busy machine.
        self.page: Page = self._context.new_page()
        self.errors: list[str] = []
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))
        self.page.on("console", lambda said: self.errors.append(said.text) if said.type == "error" else None)
        self._at = {host.name: f"https://{host.addresses[0].ip}:4807" for host in farm.lab.plan.members}
        self.go("/")
        self.sign_in(name, password or f"{name} {name}")

    def sign_in(self, name: str, password: str) -> None:
        """On the page that asks for it."""
        self.page.get_by_label("Name").fill(name)
        self.page.get_by_label("Password").fill(password)
        self.page.get_by_role("button", name="Sign in").click()

    def go(self, path: str, node: str = "node1") -> None:
        """Open a page of the console on a node."""
        self.page.goto(self._at[node] + path)

    def reads(self, words: str, *, seconds: float = 60) -> None:
        """Wait until the page says so."""
        try:
            self.page.get_by_text(words).first.wait_for(timeout=seconds * 1000)
        except PlaywrightTimeout:
            pytest.fail(f"{self.page.url} does not say {words!r}, but:\n{self.page.inner_text('body')}")

    def close(self) -> None:
        """Nothing went wrong in the browser. 409 is a refusal, 503 came while farmd started again."""
        self._context.close()
        assert [error for error in self.errors if not re.search("status of (409|503)", error)] == []
