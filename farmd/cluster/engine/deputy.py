# SPDX-License-Identifier: Apache-2.0
"""While there is no daemon, a child process of the engine does work that the daemon normally does.

The child runs from the engine's memory. So it needs no program file, which a failed upgrade may have broken.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import suppress

from farmd.base import libc

_PR_SET_PDEATHSIG = 1
_GONE_S = 1.0


class Deputy:
    """A child process that runs `work`, from `begin` until `work` returns or `kill_child` is called."""

    def __init__(self, work: Callable[[], None] | None) -> None:
        """Prepare to run `work` in a child process. With None, no child is ever started."""
        self._work = work
        self._pid = 0

    def begin(self) -> None:
        """Fork the child process that runs the work, unless it is already running. A failed fork is ignored."""
        if self._work is None or self._pid:
            return
        with suppress(OSError):
            self._pid = os.fork()
            if not self._pid:
                _run_in_child(self._work)

    @property
    def has_ended(self) -> bool:
        """Whether no child process is running. Reaps a child that has exited."""
        if self._pid and os.waitpid(self._pid, os.WNOHANG)[0]:
            self._pid = 0
        return not self._pid

    def kill_child(self) -> None:
        """Kill the child process, if one is running."""
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            asyncio.get_running_loop().call_later(_GONE_S, os.waitpid, self._pid, os.WNOHANG)
            self._pid = 0


def _run_in_child(work: Callable[[], None]) -> None:
    """Run `work` in the forked child, without the engine's descriptors and real-time priority. Never returns."""
    try:
        libc.call("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        signal.set_wakeup_fd(-1)  # Else each signal would write to the descriptor of the engine's loop.
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # The next engine needs the port.
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
        work()
    finally:
        os._exit(1)
