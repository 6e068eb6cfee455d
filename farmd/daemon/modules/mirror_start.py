# SPDX-License-Identifier: Apache-2.0
"""Starts a module's mirror, and tells people why it does not start."""

from __future__ import annotations

import time

from farmd.base.errors import FarmError, reason_and_file
from farmd.config.mirror.reader import MirrorConfig
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.mirrors.problems import disk_advice
from farmd.daemon.modules.checkpoint import ApplicationCheckpoint
from farmd.findings.catalogue.host import START_FAILED
from farmd.modules.keeper import ModuleKeeper
from farmd.modules.machine import Obstacle
from farmd.modules.outside import TellWhy

_AGAIN_S = 2.0
"""Seconds between two attempts."""
_STARTS = Obstacle("its mirror is still starting")
_FAILS = "its mirror does not start"
"""Keep this short: headlines, tables and stories repeat it. The reason goes into the advice, and into an event."""


class MirrorStarter:
    """Starts one module's mirror, even if somebody has stopped the mirror: the module cannot run without it."""

    def __init__(
        self,
        mirror: MirrorConfig,
        mirrors: Mirrors,
        keeper: ModuleKeeper,
        checkpoint: ApplicationCheckpoint,
        tell: TellWhy,
    ) -> None:
        self.obstacle = _STARTS
        """What the module waits for while its mirror does not run."""
        self._mirror, self._mirrors, self._keeper = mirror, mirrors, keeper
        self._checkpoint, self._tell = checkpoint, tell
        self._due_s = 0.0
        mirrors.is_explained[mirror.name] = lambda: self.obstacle is not _STARTS and keeper.waits_for == self.obstacle

    async def start(self) -> None:
        """Make an attempt, if one is due."""
        if time.monotonic() < self._due_s:
            return
        self._due_s = time.monotonic() + _AGAIN_S
        try:
            # Create the mirror before `stop_strays`: if creating it fails, the application serves on.
            await self._mirrors.ensure(self._mirror)
            await self._checkpoint.write()
            await self._keeper.stop_strays()
            await self._mirrors.keep_running(self._mirror)
        except (FarmError, OSError) as error:
            reason = self._reason(error)
            before, self.obstacle = self.obstacle, Obstacle(_FAILS, f"Fix this, then it starts by itself: {reason}")
            if self.obstacle != before:
                self._tell("module.failed", f"waits, because {_FAILS}: {reason}", _FAILS)
        else:
            self.obstacle = _STARTS

    def _reason(self, error: FarmError | OSError) -> str:
        """What is wrong, and what helps."""
        if isinstance(error, OSError):
            cause, step = reason_and_file(error), ""
        elif START_FAILED.matches(error):
            cause, step = error.values["said"], error.next_step
        elif error.subject == f"mirror {self._mirror.name}":
            cause, step = error.cause, error.next_step
        else:
            cause, step = f"{error.subject}: {error.cause}", error.next_step
        return ". ".join(filter(None, (cause, disk_advice(cause) or step)))
