# SPDX-License-Identifier: Apache-2.0
"""Before a planned move, has the application write its memory to disk while it still serves.

Otherwise a database writes everything when it stops. Its clients wait for that, often much longer than for the move.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.host import command, systemd
from farmd.modules import catalogue

_WITHIN_S = 60.0
"""After this long the module moves anyway: the application may hang."""


class ApplicationCheckpoint:
    """The checkpoint of one module on this node."""

    def __init__(self, services: Sequence[str], done: Callable[[], None]) -> None:
        """`done` is called when the application has written everything, or cannot."""
        self._services, self._done = services, done
        self._writing: asyncio.Task[None] | None = None

    def is_over(self) -> bool:
        """Whether the checkpoint has ended, with or without success. The first call starts the checkpoint."""
        if self._writing is None:
            self._writing = asyncio.create_task(self._write_and_tell(), name="checkpoint")
        return self._writing.done()

    def forget(self) -> None:
        """The module stays on this node, so its next move needs a new checkpoint."""
        if self._writing is not None:
            self._writing.cancel()
            self._writing = None

    async def write(self) -> None:
        """Run the services' checkpoint script, if there is one. Errors are ignored: the services may not run."""
        script = catalogue.checkpoint_script(self._services)
        if script and systemd.present():
            script = f"({script}\n) || true"  # Otherwise the journal shows a failed unit.
            argv = systemd.unconfined(["sh", "-c", script], "farmd asks a database for a checkpoint", Path("/"), ())
            with suppress(FarmError, TimeoutError):
                await command.run(argv, "See `journalctl`", _WITHIN_S)

    async def _write_and_tell(self) -> None:
        await self.write()
        self._done()
