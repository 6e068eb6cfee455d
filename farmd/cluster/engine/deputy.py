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
    """Runs `work`, from `begin` until it returns, or until `end`."""

    def __init__(self, work: Callable[[], None] | None) -> None:
        """None: there is nothing to do."""
        self._work = work
        self._pid = 0

    def begin(self) -> None:
        """Start, if it does not run."""
        if self._work is None or self._pid:
            return
        with suppress(OSError):
            self._pid = os.fork()
            if not self._pid:
                _be_child(self._work)

    @property
    def has_ended(self) -> bool:
        """Whether it does not run."""
        if self._pid and os.waitpid(self._pid, os.WNOHANG)[0]:
            self._pid = 0
        return not self._pid

    def end(self) -> None:
        """End it, if it runs."""
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            asyncio.get_running_loop().call_later(_GONE_S, os.waitpid, self._pid, os.WNOHANG)
            self._pid = 0


def _be_child(work: Callable[[], None]) -> None:
    try:
        libc.call("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        signal.set_wakeup_fd(-1)  # Else each signal would write to the descriptor of the engine's loop.
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # The next engine needs the port.
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
        work()
    finally:
        os._exit(1)
