# SPDX-License-Identifier: Apache-2.0
"""An event loop for tests that wait for no real time."""

from __future__ import annotations

import asyncio
import selectors
from functools import wraps
from types import SimpleNamespace
from typing import Any

from farmd.base import waiting


class HurriedLoop(asyncio.SelectorEventLoop):
    """Its clock begins at 0, and jumps where another loop would wait."""

    def __init__(self) -> None:
        self._now_s = 0.0
        selector: Any = selectors.DefaultSelector()
        selector.select = self._jump
        super().__init__(selector)

    def _jump(self, seconds: float | None) -> list[object]:
        self._now_s += seconds or 0.0
        return []

    def time(self) -> float:
        return self._now_s

    def stand_still(self, seconds: float) -> None:
        """As `time.sleep` in another loop: time passes, and no timer fires."""
        self._now_s += seconds


def in_hurried_loop(coroutine):
    """Decorate an `async def` test or helper, so that a plain call runs it in a `HurriedLoop`."""

    @wraps(coroutine)
    def run(*arguments, **named):
        with asyncio.Runner(loop_factory=HurriedLoop) as runner:
            return runner.run(coroutine(*arguments, **named))

    return run


def turn_with_the_loop(monkeypatch):
    """Have periodic work take its turns by the loop's clock, at multiples of its period."""
    monkeypatch.setattr(waiting, "_PHASE_S", 0.0)
    monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=lambda: round(asyncio.get_running_loop().time(), 3)))
