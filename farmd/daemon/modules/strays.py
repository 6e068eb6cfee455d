# SPDX-License-Identifier: Apache-2.0
"""Ends a module's services on a node that must not run them: systemd starts enabled services at boot."""

from __future__ import annotations

import time
from collections.abc import Set

from farmd.modules.keeper import ModuleKeeper

_LOOK_S = 10.0
"""Seconds between checks whether another program has started the application where it must not run."""


class StraySweep:
    """Stops the stray services of one module, which runs on one node at a time."""

    def __init__(self, keeper: ModuleKeeper) -> None:
        self._keeper = keeper
        self._due_s = 0.0

    async def look(self, *, is_forbidden: bool, at_once: bool = False, but: Set[str] = frozenset()) -> None:
        """While the application `is_forbidden` here, stop its services: now, then every `_LOOK_S`. Raises FarmError.

        Spares the units in `but`. Does nothing while farmd runs the module here, or while its checks are paused.
        """
        now_s = time.monotonic()
        if self._keeper.machine.runs or self._keeper.is_paused or not is_forbidden:
            self._due_s = now_s
        elif at_once or now_s >= self._due_s:
            self._due_s = now_s + _LOOK_S
            await self._keeper.stop_strays(but)
