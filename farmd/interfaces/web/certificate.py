# SPDX-License-Identifier: Apache-2.0
"""Chooses the TLS certificate that farm-web presents.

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


def _mtime_ns(file: Path) -> int:
    """Return the modification time of `file` in nanoseconds, or 0 if it is missing."""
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
        """Give the TLS `connection` the console's certificate if the caller names a host, or else the node's own."""
        named = self._current(NAMED, NAMED_KEY) if name else None
        connection.context = named or self._current(CERTIFICATE, KEY) or self.tls

    def _current(self, certificate: str, key: str) -> ssl.SSLContext | None:
        """Return the TLS context for the files `certificate` and `key`, reloaded if changed; None if there is none."""
        loaded_mtime_ns, context = self._loaded.get(certificate, (0, None))
        if (mtime_ns := _mtime_ns(self._folder / certificate)) != loaded_mtime_ns:
            with contextlib.suppress(OSError):  # Only one of certificate and key is written yet.
                context = for_browsers(self._folder / certificate, self._folder / key) if mtime_ns else None
                self._loaded[certificate] = (mtime_ns, context)
        return context
