# SPDX-License-Identifier: Apache-2.0
"""Takes the pictures in docs/console from a lab under load: `make pictures`, as root."""

import io
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

from rich.console import Console
from rich.terminal_theme import TerminalTheme

from farmd.interfaces.cli.top.polling import TopPoller
from farmd.interfaces.cli.top.screen import TopChoices, as_text, screen_lines
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import LabPlan
from tests.browser.conftest import Person, chromium_of
from tests.metrics.monitored import PASSWORD
from tests.metrics.shop import customers, open_shop, slow_shop
from tests.servers import database
from tests.servers.conftest import newest_package

FOLDER = Path(__file__).parents[2] / "docs/console"
_GRAPHS_S = 80
"""The graphs need some past."""
_COLOURS = ("0f1412", "ff8678", "5ccb95", "f2c14e", "72aef5", "cf9bee", "55cfe0", "dfe6e2")
_TERMINAL = """<body style="margin: 0"><pre style="margin: 0; padding: 16px; width: 80ch; white-space: pre;
font: 20px/24px 'DejaVu Sans Mono'; color: {foreground}; background: {background}">{code}</pre>"""


def draw_terminal(browser, text, file):
    """Save styled text as a terminal of 80 columns shows it."""
    console = Console(file=io.StringIO(), record=True, width=80)
    console.print(text, no_wrap=True, overflow="ellipsis")
    colours = [tuple(bytes.fromhex(one)) for one in _COLOURS]
    theme = TerminalTheme(colours[0], colours[-1], colours)
    page = browser.new_page()
    page.set_content(console.export_html(theme=theme, code_format=_TERMINAL, inline_styles=True))
    page.locator("pre").screenshot(path=file)
    page.close()


def take_all(lab, browser):
    farm = Farm(lab)
    lab.api("node3").set_user("ops", role="control", password=PASSWORD)
    person = Person(browser, farm, "ops", PASSWORD)
    person.go("/", "node3")
    person.sign_in("ops", PASSWORD)

    def take(name, path, words):
        """The page down to the end of its traffic."""
        person.go(path, "node3")
        person.reads(words, seconds=120)
        box = person.page.evaluate("document.querySelector('.traffic').getBoundingClientRect().toJSON()")
        clip = {"x": 0, "y": 0, "width": 1280, "height": box["bottom"] + 24}
        person.page.screenshot(path=FOLDER / f"{name}.png", animations="disabled", full_page=True, clip=clip)
        print(f"took {name}.png", flush=True)

    time.sleep(_GRAPHS_S)
    take("overview", "/", "Nothing to do")
    take("mirror", "/modules/db", "The data is safe")
    with slow_shop(lab, "node3"):
        time.sleep(_GRAPHS_S / 2)
        farm.wait("node3 is slow", lambda: "node-slow" in farm.problems("node3"), seconds=120)
        reading = TopPoller(lab.api("node1")).poll(with_clients=False)
        draw_terminal(browser, as_text(screen_lines(reading, TopChoices(), 80, 24)), FOLDER / "top.png")
        take("slow", "/modules/shop", "node3 is slower")
    farm.wait_full_shares("shop")
    database.lose_power(lab, "node1")
    time.sleep(_GRAPHS_S / 4)
    take("failure", "/", "Everything is still running")


def main():
    lab = Lab(LabPlan(name="pictures", servers=True, clients=1, packages=database.PACKAGES))
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(lab.down)
        lab.up(print)
        print("installing farmd and three services", flush=True)
        open_shop(lab, newest_package())
        stack.enter_context(customers(lab, folder, 60))
        take_all(lab, stack.enter_context(contextmanager(chromium_of)(Farm(lab), folder)))


if __name__ == "__main__":
    main()
