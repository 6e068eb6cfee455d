# SPDX-License-Identifier: Apache-2.0
"""One answer for all who ask at the same moment, so that many requests cost no more than one."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

_T = TypeVar("_T")


class SharedAnswer(Generic[_T]):
    """An answer that is asked for once and given to all requests within `life_s`. An error is not kept."""

    def __init__(self, ask: Callable[[], Awaitable[_T]], life_s: float) -> None:
        self._ask = ask
        self._life_s = life_s
        self._task: asyncio.Task[_T] | None = None
        self._until_s = 0.0

    async def get(self) -> _T:
        """Return the cached answer, or ask anew if it is older than `life_s`. Concurrent callers share one request.

        Raises what asking raises.
        """
        now_s = asyncio.get_running_loop().time()
        done = self._task is not None and self._task.done()
        if self._task is None or (done and now_s >= self._until_s):
            self._task = asyncio.create_task(self._fresh(), name="shared answer")
        return await asyncio.shield(self._task)

    async def _fresh(self) -> _T:
        answer = await self._ask()  # After an error, `_until_s` stays in the past.
        self._until_s = asyncio.get_running_loop().time() + self._life_s
        return answer
