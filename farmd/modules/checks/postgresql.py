# SPDX-License-Identifier: Apache-2.0
"""Does a PostgreSQL of this server take clients? Connections say little: the kernel takes them also when it hangs."""

from __future__ import annotations

import asyncio
import struct

from farmd.modules.checks.probe import CheckFailed, ComingBack
from farmd.modules.checks.tcp import DatabaseProbe

_LOGIN = b"user\0postgres\0database\0postgres\0application_name\0farmd\0\0"
_PROTOCOL = 3 << 16
_FINE = ("28", "3D", "53300")
"""The beginnings of error codes that do not mean that PostgreSQL is ill: a refused login, or too many clients."""
_RECOVERS = "57P03"
"""PostgreSQL takes no clients yet, as while it replays its log after one of its processes has crashed."""


class PostgresqlCheck(DatabaseProbe):
    """Begins to log in. If PostgreSQL asks for a password, that is answer enough.

    The check connects from the loopback address, which Debian's pg_hba.conf allows. PostgreSQL might refuse another
    address, and the refusals would fill its log.
    """

    title = "PostgreSQL"

    async def ask(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Send a login to PostgreSQL, and return once it accepts, asks for a password, or refuses in a healthy way.

        A refused login, an unknown database and too many clients count as healthy. Raises ComingBack while PostgreSQL
        starts or recovers, and CheckFailed for any other error.
        """
        writer.write(struct.pack("!II", len(_LOGIN) + 8, _PROTOCOL) + _LOGIN)
        while True:
            kind, length = struct.unpack("!cI", await reader.readexactly(5))
            body = await reader.readexactly(max(length - 4, 0))
            if kind == b"Z" or (kind == b"R" and body != bytes(4)):
                return  # PostgreSQL waits for a query, or for a password.
            if kind == b"E":
                error_fields = {part[:1]: part[1:].decode(errors="replace") for part in body.split(b"\0") if part}
                if error_fields.get(b"C", "").startswith(_FINE):
                    return
                failure = ComingBack if error_fields.get(b"C") == _RECOVERS else CheckFailed
                raise failure(f"PostgreSQL says: {error_fields.get(b'M', 'nothing')}")
