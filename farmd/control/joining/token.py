# SPDX-License-Identifier: Apache-2.0
"""The token that lets a server in: it names the cluster's authority, and holds a secret that is good once. Pure."""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
import secrets
from dataclasses import dataclass, field

from farmd.base.findings.catalogue.founding import TOKEN_MISTYPED

VALID_S = 600
_AUTHORITY_BYTES = 15
_SECRET_BYTES = 10
_GROUP = 5


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A one-time token for joining a cluster.

    `authority` is the start of the SHA-256 of the authority's certificate, so the network need not be trusted.
    """

    authority: bytes
    secret: bytes = field(repr=False)

    @classmethod
    def new(cls, authority_pem: str) -> JoinToken:
        """Return a token for the authority `authority_pem`, with a fresh random secret."""
        return cls(fingerprint(authority_pem), secrets.token_bytes(_SECRET_BYTES))

    @classmethod
    def parse(cls, text: str) -> JoinToken:
        """Read what `render` wrote; case, dashes, spaces and line ends do not matter. Raises BadRequest."""
        try:
            data = base64.b32decode(re.sub(r"[\W_]", "", text).upper())
        except (binascii.Error, ValueError):
            data = b""
        if len(data) != _AUTHORITY_BYTES + _SECRET_BYTES:
            raise TOKEN_MISTYPED.error()
        return cls(data[:_AUTHORITY_BYTES], data[_AUTHORITY_BYTES:])

    def render(self) -> str:
        """Return the token as people copy it: eight groups of five letters and digits. The inverse of `parse`."""
        text = base64.b32encode(self.authority + self.secret).decode()
        return "-".join(text[at : at + _GROUP] for at in range(0, len(text), _GROUP))


def fingerprint(authority_pem: str) -> bytes:
    """Return the fingerprint by which a token names an authority: the first 15 bytes of its certificate's SHA-256."""
    return hashlib.sha256(authority_pem.encode()).digest()[:_AUTHORITY_BYTES]
