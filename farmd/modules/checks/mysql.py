# SPDX-License-Identifier: Apache-2.0
"""Does a MariaDB or MySQL of this server take clients? A database that works greets each client first."""

from __future__ import annotations

import asyncio
import struct

from farmd.modules.checks.probe import CheckFailed
from farmd.modules.checks.tcp import DatabaseProbe

_REFUSAL = 0xFF
_TOO_MANY = 1040
"""The error "too many connections". It does not mean that the database is ill."""
_HOST_NOT_ALLOWED = 1130
"""No account may log in from this address. With `skip-name-resolve` the loopback address gets this error, too."""
_LONGEST = 512
_CAPABILITIES = 0x200 | 0x8000 | 0x80000
"""CLIENT_PROTOCOL_41, CLIENT_SECURE_CONNECTION, CLIENT_PLUGIN_AUTH."""
_INTRODUCTION = struct.pack("<IIB23x", _CAPABILITIES, 1 << 16, 8) + b"farmd-check\0\0farmd_check\0"
"""A handshake response without a password. It names a method that no server has, so the server asks for another."""


class MysqlCheck(DatabaseProbe):
    """Waits for the greeting and disconnects. MySQL locks out an address that often does so, but never loopback."""

    title = "MySQL"

    async def ask(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Read the MySQL server's greeting. Raises CheckFailed if it is an error that means the database is ill."""
        greeting = await reader.readexactly(5)
        if greeting[4] == _REFUSAL:
            (code,) = struct.unpack("<H", await reader.readexactly(2))
            if code not in (_TOO_MANY, _HOST_NOT_ALLOWED):
                message = await reader.read(200)
                raise CheckFailed(f"MySQL says: {message.decode(errors='replace')}")
        elif b"MariaDB" in await reader.read(_LONGEST):
            # MariaDB logs a warning for each client that leaves without naming a user, and for each failed login.
            writer.write(len(_INTRODUCTION).to_bytes(3, "little") + b"\1" + _INTRODUCTION)
            await reader.read(_LONGEST)
