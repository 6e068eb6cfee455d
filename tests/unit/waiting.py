# SPDX-License-Identifier: Apache-2.0
"""How a test waits for code that runs in its own event loop."""

import asyncio
from contextlib import asynccontextmanager, suppress


async def until(condition, within_s=60):
    """Wait for a state that no event announces. Raises TimeoutError."""
    async with asyncio.timeout(within_s):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


@asynccontextmanager
async def in_background(work):
    """Run the coroutine `work` during the block, then cancel it. If it has failed, so does the test."""
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
