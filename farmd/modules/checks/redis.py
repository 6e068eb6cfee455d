# SPDX-License-Identifier: Apache-2.0
"""Does a Redis or Valkey of this server take clients?"""

from __future__ import annotations

import asyncio

from farmd.modules.checks.probe import CheckFailed
from farmd.modules.checks.tcp import DatabaseProbe


class RedisCheck(DatabaseProbe):
    """Sends PING. Most errors are answers of a server that works: it wants a password, or has too many clients."""

    title = "Redis"

    async def ask(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Send PING to Redis. Raises CheckFailed if it is still loading its data, or the reply is not Redis's."""
        writer.write(b"PING\r\n")
        answer = await reader.readexactly(1) + await reader.read(200)
        if answer.startswith(b"-LOADING"):
            raise CheckFailed("Redis is still loading its data")
        if not answer.startswith((b"+", b"-")):
            raise CheckFailed("the answer to PING is not one of Redis")
