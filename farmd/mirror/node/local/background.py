# SPDX-License-Identifier: Apache-2.0
"""Runs long work of a child process in a thread, so that the process can take commands. An event reports the end."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from farmd.mirror.node.local.worker_calls import WorkerEvent


class Background:
    """Runs one kind of work in a thread, one job at a time."""

    def __init__(self, what: str, send: Callable[[WorkerEvent], None]) -> None:
        """Create an idle runner. `what` names the work in errors, and `send` gets the event that ends each job."""
        self._what, self._send = what, send
        self._thread: threading.Thread | None = None
        self.is_over = True
        """The last work has ended, so the next may begin.

        The owner may also set this after it has aborted the work. That work then reports no end, and `begin` waits for
        its thread.
        """

    def begin(self, work: Callable[..., WorkerEvent], *fds: int) -> None:
        """Start `work` in a thread, with copies of the descriptors `fds` as its arguments, which it must close.

        `work` returns the event that is then sent to report its end. Raises ValueError if the last job still runs.
        """
        if not self.is_over:
            raise ValueError(f"{self._what} is already running")
        self.wait()  # the previous thread exits soon: its work has ended, or the owner has aborted it
        self._thread = threading.Thread(target=self._run, args=(work, *map(os.dup, fds)))
        self.is_over = False
        self._thread.start()

    def wait(self) -> None:
        """Wait until the work has ended."""
        if self._thread is not None:
            self._thread.join()

    def _run(self, work: Callable[..., WorkerEvent], *fds: int) -> None:
        """Run `work` with `fds` in the thread, and send its final event unless the owner has aborted it."""
        ended = work(*fds)
        # Set this before sending the event: the agent may then begin the next job at once.
        was_aborted, self.is_over = self.is_over, True
        if not was_aborted:  # The agent would take the event for the end of the next job.
            self._send(ended)
