# SPDX-License-Identifier: Apache-2.0
"""Tasks that run beside their caller. asyncio itself keeps no reference to a task, so one could vanish half done."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


class Tasks:
    """A set of background tasks that can be cancelled or awaited together."""

    def __init__(self, failed: Callable[[BaseException], None] | None = None) -> None:
        """Start with no tasks. `failed` gets the exception that ends a task; without it, asyncio logs the exception."""
        self._running: set[asyncio.Task[Any]] = set()
        self._failed = failed

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run the coroutine `work` as a background task, and return the task."""
        task = asyncio.get_running_loop().create_task(work)
        self._running.add(task)
        task.add_done_callback(self._ended)
        return task

    def cancel(self) -> None:
        """Cancel all tasks that are still running."""
        for task in self._running:
            task.cancel()

    async def wait(self) -> None:
        """Wait until all tasks have ended, including those that start meanwhile."""
        while self._running:
            await asyncio.wait(set(self._running))

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if self._failed is not None and not task.cancelled() and (error := task.exception()) is not None:
            self._failed(error)
