# SPDX-License-Identifier: Apache-2.0
"""Which certificate farm-web shows.

The cluster signs a certificate for each server's address. Nodes check it, but browsers do not know who signed it. So an
administrator may put another one into the folder, for a name and signed by an authority that browsers know:
`console.pem` (with the chain) and `console.key`. Callers who use a name get that one.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from pathlib import Path

from farmd.base.net.tls import for_browsers
from farmd.base.places import CERTIFICATE, KEY, NAMED, NAMED_KEY

_POLL_S = 2.0


def _stamp(file: Path) -> int:
    """When it was written; 0 if it is not there."""
    with contextlib.suppress(OSError):
        return file.stat().st_mtime_ns
    return 0


class ShownCertificates:
    """The certificates in `folder`. The HTTPS server uses `tls`; `keep` reads files that have changed."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.tls = for_browsers(folder / CERTIFICATE, folder / KEY)
        self.tls.sni_callback = self._choose
        self._named: ssl.SSLContext | None = None
        self._stamps = {CERTIFICATE: _stamp(folder / CERTIFICATE), NAMED: 0}
        self._poll()

    async def keep(self) -> None:
        """Reload changed certificates until cancelled. New connections get them."""
        while True:
            await asyncio.sleep(_POLL_S)
            await asyncio.to_thread(self._poll)

    def _poll(self) -> None:
        now = {name: _stamp(self._folder / name) for name in self._stamps}
        with contextlib.suppress(OSError, ssl.SSLError):  # Only one of certificate and key is written yet.
            if now[CERTIFICATE] != self._stamps[CERTIFICATE]:
                self.tls.load_cert_chain(self._folder / CERTIFICATE, self._folder / KEY)
                self._stamps[CERTIFICATE] = now[CERTIFICATE]
            if now[NAMED] != self._stamps[NAMED]:
                found = bool(now[NAMED])
                self._named = for_browsers(self._folder / NAMED, self._folder / NAMED_KEY) if found else None
                self._stamps[NAMED] = now[NAMED]

    def _choose(self, connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> None:
        if name and self._named is not None:
            connection.context = self._named
