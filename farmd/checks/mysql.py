# SPDX-License-Identifier: Apache-2.0
"""Does a MariaDB or MySQL of this server take clients? It greets them first, which one that hangs does not do."""

from __future__ import annotations

import asyncio
import struct

from farmd.checks.probe import CheckFailed
from farmd.checks.tcp import DatabaseProbe

_REFUSAL = 0xFF
_TOO_MANY = 1040
"""It has many clients, which says nothing against it."""
_STRANGER = 1130
"""No account may log in from this address. With `skip-name-resolve` that holds for its own server, too."""


class MysqlCheck(DatabaseProbe):
    """Waits for the greeting and leaves. It locks out addresses from which many do so, but never its own server."""

    title = "MySQL"

    async def ask(self, reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        """Wait for its greeting."""
        greeting = await reader.readexactly(5)
        if greeting[4] == _REFUSAL:
            (code,) = struct.unpack("<H", await reader.readexactly(2))
            if code not in (_TOO_MANY, _STRANGER):
                said = await reader.read(200)
                raise CheckFailed(f"MySQL says: {said.decode(errors='replace')}")
