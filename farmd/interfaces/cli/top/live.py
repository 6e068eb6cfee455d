# SPDX-License-Identifier: Apache-2.0
"""Runs `farmctl top` in a terminal. A thread polls, so that keys work while a node keeps it waiting."""

from __future__ import annotations

import os
import re
import select
import signal
import sys
import termios
import tty
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Event, Thread

from rich.console import Console
from rich.control import Control

from farmd.base.errors import FarmError
from farmd.interfaces.cli.top.polling import TopPoller, TopReading
from farmd.interfaces.cli.top.screen import TopChoices, as_text, screen_lines

_KEY = re.compile(r"\x1b[\[O][0-9;]*.|.", re.DOTALL)
_SCROLLS = {"k": -1, "\x1b[A": -1, "\x1bOA": -1, "j": 1, "\x1b[B": 1, "\x1bOB": 1, "\x1b[5~": -10, "\x1b[6~": 10}
_LOOK_S = 0.1


class LiveTop:
    """The interactive screen of `farmctl top`, which redraws with each reading until the user quits."""

    def __init__(self, console: Console, poller: TopPoller, first: TopReading, every_s: float) -> None:
        self._console = console
        self._poller = poller
        self._reading = first
        self._every_s = every_s
        self._choices = TopChoices(shows_clients=first.clients is not None)
        self._failure: Exception | None = None
        self._poll_now = Event()
        self._is_outdated = True

    def run(self) -> None:
        """Draw the screen and handle keys until the user presses `q`, then restore the terminal."""
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        Thread(target=self._poll_forever, daemon=True).start()
        size = None
        with _cbreak_stdin() as keyboard, self._console.screen() as terminal:
            while True:
                if self._is_outdated or size != self._console.size:
                    self._is_outdated = False
                    size = self._console.size
                    lines = screen_lines(
                        self._reading, self._choices, size.width, size.height, self._staleness_warning()
                    )
                    self._console.control(Control.home())
                    terminal.update(as_text(lines, is_ascii=self._console.options.ascii_only))
                if select.select([keyboard], [], [], _LOOK_S)[0]:
                    keys = _KEY.findall(os.read(keyboard, 256).decode(errors="ignore") or "q")
                    if {"q", "Q"}.intersection(keys):
                        return
                    for key in keys:
                        self._handle_key(key)

    def _staleness_warning(self) -> str:
        """Return a warning if the last poll has failed, else "". Re-raise a failure that is no FarmError."""
        if (failure := self._failure) is not None and not isinstance(failure, FarmError):
            raise failure
        return f"The figures are old. {failure}" if failure else ""

    def _handle_key(self, key: str) -> None:
        """Apply a pressed `key` to the user's display choices, and mark the screen for redrawing."""
        choices = self._choices
        choices.scroll += _SCROLLS.get(key, 0)
        match key:
            case "c":
                choices.shows_clients = not choices.shows_clients
                self._poll_now.set()
            case "g":
                choices.graph += 1
            case "n":
                choices.shows_nodes = choices.is_folded
            case "p":
                choices.shows_problems = not choices.shows_problems
                choices.scroll = 0
        self._is_outdated = True

    def _poll_forever(self) -> None:
        """Fetch a new reading at each interval, or sooner on request. Runs in a background thread."""
        while True:
            self._poll_now.wait(self._every_s)
            self._poll_now.clear()
            try:
                self._reading = self._poller.poll(with_clients=self._choices.shows_clients)
                self._failure = None
            except Exception as error:  # The main thread shows it, or raises it.
                self._failure = error
            self._is_outdated = True


@contextmanager
def _cbreak_stdin() -> Iterator[int]:
    """Put stdin into cbreak mode, so that each key arrives at once and without echo. Yields its file descriptor."""
    keyboard = sys.stdin.fileno()
    before = termios.tcgetattr(keyboard)
    try:
        tty.setcbreak(keyboard)
        mode = termios.tcgetattr(keyboard)
        mode[tty.CC][termios.VSUSP] = b"\0"  # Ctrl-Z would leave the shell on this screen, without a cursor.
        termios.tcsetattr(keyboard, termios.TCSANOW, mode)
        yield keyboard
    finally:
        termios.tcsetattr(keyboard, termios.TCSADRAIN, before)
