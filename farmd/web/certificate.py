# SPDX-License-Identifier: Apache-2.0
"""Which certificate farm-web shows.

The cluster signs a certificate for each server's address. Nodes check it, but browsers do not know who signed it. So an
administrator may put another one into the folder, for a name and signed by an authority that browsers know:
`console.pem` (with the chain) and `console.key`. Callers who use a name get that one.
"""

from __future__ import annotations

import contextlib
import ssl
from pathlib import Path

from farmd.base.net.tls import for_browsers
from farmd.base.places import CERTIFICATE, KEY, NAMED, NAMED_KEY


def _stamp(file: Path) -> int:
    """When it was written; 0 if it is not there."""
    with contextlib.suppress(OSError):
        return file.stat().st_mtime_ns
    return 0


class ShownCertificates:
    """The certificates in `folder`. The HTTPS server uses `tls`.

    Each handshake looks for changed files: a server may join a moment after the cluster has got a new authority.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.tls = for_browsers(folder / CERTIFICATE, folder / KEY)
        self.tls.sni_callback = self._choose  # Also called if the caller names no host.
        self._loaded: dict[str, tuple[int, ssl.SSLContext | None]] = {}

    def _choose(self, connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> None:
        named = self._current(NAMED, NAMED_KEY) if name else None
        connection.context = named or self._current(CERTIFICATE, KEY) or self.tls

    def _current(self, certificate: str, key: str) -> ssl.SSLContext | None:
        loaded_stamp, context = self._loaded.get(certificate, (0, None))
        if (stamp := _stamp(self._folder / certificate)) != loaded_stamp:
            with contextlib.suppress(OSError):  # Only one of certificate and key is written yet.
                context = for_browsers(self._folder / certificate, self._folder / key) if stamp else None
                self._loaded[certificate] = (stamp, context)
        return context
