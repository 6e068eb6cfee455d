# SPDX-License-Identifier: Apache-2.0
"""Does a PostgreSQL of this server take clients? Connections say little: the kernel takes them also when it hangs."""

from __future__ import annotations

import asyncio
import struct

from farmd.checks.probe import CheckFailed, ComingBack
from farmd.checks.tcp import DatabaseProbe

_LOGIN = b"user\0postgres\0database\0postgres\0application_name\0farmd\0\0"
_PROTOCOL = 3 << 16
_FINE = ("28", "3D", "53300")
"""How codes of refusals begin that say nothing against it: this login is not welcome, or it has many clients."""
_RECOVERS = "57P03"
"""It takes no clients yet, as while it repeats its log after one of its processes has crashed."""


class PostgresqlCheck(DatabaseProbe):
    """Begins to log in. Where that needs a password the question for it is answer enough.

    Debian's pg_hba.conf knows clients of its own server. Others might be refused, which would fill the log.
    """

    title = "PostgreSQL"

    async def ask(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Wait for any answer."""
        writer.write(struct.pack("!II", len(_LOGIN) + 8, _PROTOCOL) + _LOGIN)
        while True:
            kind, length = struct.unpack("!cI", await reader.readexactly(5))
            body = await reader.readexactly(max(length - 4, 0))
            if kind == b"Z" or (kind == b"R" and body != bytes(4)):
                return  # It waits for a question, or for a password.
            if kind == b"E":
                said = {part[:1]: part[1:].decode(errors="replace") for part in body.split(b"\0") if part}
                if said.get(b"C", "").startswith(_FINE):
                    return
                failure = ComingBack if said.get(b"C") == _RECOVERS else CheckFailed
                raise failure(f"PostgreSQL says: {said.get(b'M', 'nothing')}")
