# SPDX-License-Identifier: Apache-2.0
"""Symbolic links that lead to a mirror's directories, and out of them. Another process follows them: that may hang."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Container
from contextlib import suppress
from dataclasses import replace

from farmd.base.errors import FarmError
from farmd.config.mirror.reader import MirrorConfig
from farmd.host import datafolders
from farmd.model.mirror.agent_status import AgentStatus

_AGAIN_S = 60.0
_WAIT_S = 0.8
"""Seconds that a status waits for the search that it has begun. A later status shows what a slower search finds."""


class OutsideData:
    """Finds data that links lead to, and that a mirror does not replicate. `modules.readiness` does that for modules.

    A search begins only when somebody asks for the status. A mirror has one search at a time, even if that one hangs.
    """

    def __init__(self) -> None:
        # The keys are the paths of a mirror's directories.
        self._links_outside: dict[tuple[str, ...], list[str]] = {}
        self._due_s: dict[tuple[str, ...], float] = {}
        self._searches: dict[tuple[str, ...], asyncio.Task[None]] = {}

    async def added_to(self, status: AgentStatus, modules: Container[str]) -> AgentStatus:
        """Return a mirror's `status` with `outside` added: the folders outside the mirror to which its symlinks lead.

        The status is unchanged if there are none, this node is not primary, or the mirror is named in `modules`. The
        search is repeated at most once a minute; a slow one shows in a later status.
        """
        if status["role"] != "primary" or status["name"] in modules:
            return status
        paths = tuple(directory["path"] for directory in status["directories"])
        if time.monotonic() >= self._due_s.get(paths, 0.0):
            self._due_s[paths] = math.inf
            self._searches[paths] = asyncio.create_task(self._search(paths))
            await asyncio.wait([self._searches[paths]], timeout=_WAIT_S)
        return {**status, "outside": outside} if (outside := self._links_outside.get(paths)) else status

    async def _search(self, paths: tuple[str, ...]) -> None:
        """Search the directories `paths` for links that lead out of them, and cache the result."""
        try:
            with suppress(FarmError, OSError):  # Then the last search counts.
                self._links_outside[paths], _ = await datafolders.ask("outside", *paths)
        finally:
            self._due_s[paths] = time.monotonic() + _AGAIN_S


async def with_real_paths(config: MirrorConfig) -> MirrorConfig:
    """Make missing directories, and return `config` with their real paths: links may differ between the servers."""
    places = await datafolders.ask("make", *(directory.path for directory in config.directories))
    pairs = zip(config.directories, places, strict=True)
    return replace(
        config,
        directories=tuple(
            replace(directory, path=path, own_mount=is_own_mount) for directory, (path, is_own_mount) in pairs
        ),
    )
