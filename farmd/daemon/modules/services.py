# SPDX-License-Identifier: Apache-2.0
"""What farmd does to a module's services besides running them: checkpoints, and stopping stray ones."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence, Set
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.host import systemd
from farmd.modules.supervisor import ModuleSupervisor
from farmd.modules.templates import catalogue

_WITHIN_S = 60.0
"""After this long the module moves anyway: the application may hang."""
_POLL_S = 10.0
"""Seconds between checks whether another program has started the application where it must not run."""
_RETRY_S = 1.0


class ApplicationCheckpoint:
    """Before a planned move, has a module's application write its memory to disk while it still serves.

    Otherwise a database writes everything when it stops. Its clients wait for that, often longer than for the move.
    """

    def __init__(self, services: Sequence[str], done: Callable[[], None]) -> None:
        """Prepare a checkpoint of `services`. `done` is called when they have written everything, or cannot."""
        self._services, self._done = services, done
        self._writing: asyncio.Task[None] | None = None

    def is_over(self) -> bool:
        """Return whether the checkpoint has ended, with or without success. The first call starts the checkpoint."""
        if self._writing is None:
            self._writing = asyncio.create_task(self._write_and_report(), name="checkpoint")
        return self._writing.done()

    def forget(self) -> None:
        """Cancel and forget the checkpoint: the module stays on this node, so its next move needs a new one."""
        if self._writing is not None:
            self._writing.cancel()
            self._writing = None

    async def write(self) -> None:
        """Run the services' checkpoint script, if there is one. Errors are ignored: the services may not run."""
        script = catalogue.checkpoint_script(self._services)
        if script and systemd.present():
            script = f"({script}\n) || true"  # Otherwise the journal shows a failed unit.
            about = "farmd asks a database for a checkpoint"
            with suppress(FarmError, TimeoutError):
                await systemd.run_unconfined(["sh", "-c", script], about, timeout_s=_WITHIN_S)

    async def _write_and_report(self) -> None:
        await self.write()
        self._done()


class StraySweep:
    """Stops a module's services on a node that must not run them: systemd starts enabled services at boot."""

    def __init__(self, supervisor: ModuleSupervisor) -> None:
        self._supervisor = supervisor
        self._due_s = 0.0
        self.may_run = True
        """No sweep has succeeded since farmd last ran the application here. Its stop may have failed."""

    async def poll(self, *, is_forbidden: bool, at_once: bool = False, but: Set[str] = frozenset()) -> None:
        """Stop the module's services if the application `is_forbidden` on this node. Raises FarmError.

        That is done at the first such call and then at most every `_POLL_S` seconds; with `at_once`, now. The units in
        `but` are spared. Does nothing while farmd runs the module here, or while its checks are paused.
        """
        now_s = time.monotonic()
        if self._supervisor.machine.runs or self._supervisor.is_paused or not is_forbidden:
            self._due_s = now_s
            self.may_run = self._supervisor.machine.runs or (self.may_run and not self._supervisor.is_paused)
        elif at_once or now_s >= self._due_s:
            self._due_s = now_s + _RETRY_S
            await self._supervisor.stop_strays(but)
            self._due_s, self.may_run = now_s + _POLL_S, False
