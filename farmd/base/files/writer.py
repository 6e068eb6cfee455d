# SPDX-License-Identifier: Apache-2.0
"""Runs disk writes in a thread, so that a disk that hangs does not block the caller for long.

Who waits for it stands still with all that it does; and a process whose disk hangs can't even be killed.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait

_PATIENCE_S = 0.25


def _one_thread() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(max_workers=1, thread_name_prefix="disk")


class PatientWriter:
    """Runs disk writes one after the other in a thread of its own, and waits only briefly for each."""

    def __init__(self) -> None:
        self._thread = _one_thread()
        self._last: Future[None] | None = None

    @property
    def is_behind(self) -> bool:
        """Whether a write has not finished yet, because the disk is slow or hangs."""
        return self._last is not None and not self._last.done()

    def do(self, action: Callable[[], None]) -> None:
        """Run `action` in the writer's thread, and wait up to `_PATIENCE_S` for it.

        If it fails within that time, its exception is raised; a later one is not. While an earlier action is not done,
        `action` is queued behind it, and the call does not wait. If the kernel gives no thread, the caller does
        `action` itself, however long that takes.
        """
        within_s = 0.0 if self.is_behind else _PATIENCE_S
        try:
            self._last = self._thread.submit(action)
        except RuntimeError:
            self._thread = _one_thread()  # The old one has queued `action`, and would do it again.
            action()
            return
        if self.finish(within_s):
            self._last.result()

    def finish(self, within_s: float) -> bool:
        """Wait up to `within_s` for all queued writes, and return whether they have finished."""
        return self._last is None or bool(wait([self._last], within_s).done)
