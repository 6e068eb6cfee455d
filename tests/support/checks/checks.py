# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/modules/checks/test_checks.py` shares with other tests."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator
from typing import Any

from farmd.config.module.values import CheckKind, ModuleCheck
from farmd.modules.checks.kinds import build
from farmd.modules.checks.probe import CheckContext, CheckFailed, ModuleProbe


async def look(kind: CheckKind, target: str, around: CheckContext | None = None, **settings: Any) -> str:
    """What one look says; its failure begins with "failed: "."""
    return await said(build(ModuleCheck(kind, "x", target, **settings), around or CheckContext()))


async def said(check: ModuleProbe) -> str:
    try:
        async with asyncio.timeout(5):
            return await check.poll()
    except CheckFailed as error:
        return f"failed: {error}"


@contextlib.asynccontextmanager
async def served(answer: bytes, tls: ssl.SSLContext | None = None, *, greets: bool = False) -> AsyncIterator[int]:
    """The port of a server that sends `answer` to whoever asks, or to whoever comes (`greets`)."""

    async def reply(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            if not greets:
                await reader.read(1000)
            writer.write(answer)
            await writer.drain()
        writer.close()

    async with await asyncio.start_server(reply, "127.0.0.1", 0, ssl=tls) as server:
        yield server.sockets[0].getsockname()[1]
