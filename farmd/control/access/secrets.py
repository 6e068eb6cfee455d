# SPDX-License-Identifier: Apache-2.0
"""Hashes of passwords (Argon2id) and of programs' tokens (SHA-256 of 160 random bits). farmd keeps only these."""

from __future__ import annotations

import hashlib
import hmac
import os
import secrets

from farmd.base.findings.catalogue.accounts import PASSWORD_TOO_SHORT
from farmd.control.access.accounts import TOKEN, TokenLimits

MIN_LENGTH = 10
_TOKEN_BYTES = 20
_MEMORY_KIB, _ROUNDS = 19456, 2
"""The Argon2id cost that OWASP recommends. A hash takes some 30 ms."""
_NOBODYS = "$argon2id$v=19$m=19456,t=2,p=1$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"


def hash_password(password: str) -> str:
    """Return the salted Argon2id hash of `password`, to be stored. Raises BadRequest if it is too short."""
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

    if len(password) < MIN_LENGTH:
        raise PASSWORD_TOO_SHORT.error(least=MIN_LENGTH)
    hasher = Argon2id(salt=os.urandom(16), length=32, iterations=_ROUNDS, lanes=1, memory_cost=_MEMORY_KIB)
    return hasher.derive_phc_encoded(password.encode())


def is_password(password: str, kept: str | None) -> bool:
    """Return whether `password` matches the stored hash `kept`, which is None for an unknown account.

    The check takes as long for an unknown account, so timing does not reveal names.
    """
    from cryptography.exceptions import InvalidKey
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

    has_password = kept is not None and not kept.startswith(TOKEN)
    try:
        Argon2id.verify_phc_encoded(password.encode(), kept if has_password and kept else _NOBODYS)
    except InvalidKey:
        return False
    return has_password


def new_password() -> str:
    """Generate a random password: four groups of four characters that are hard to mistake."""
    letters = "abcdefghjkmnpqrstuvwxyz23456789"
    return "-".join("".join(secrets.choice(letters) for _ in range(4)) for _ in range(4))


def new_token(limits: TokenLimits | None = None) -> tuple[str, str]:
    """Generate an API token for a program, and return it together with the hash and `limits` to store."""
    token = secrets.token_urlsafe(_TOKEN_BYTES)
    return token, _hash_token(token, limits or TokenLimits())


def is_token(token: str, kept: str, limits: TokenLimits | None = None) -> bool:
    """Return whether the API `token` with these `limits` matches the stored text `kept`.

    A token with limits that this release does not know matches nothing.
    """
    return hmac.compare_digest(_hash_token(token, limits or TokenLimits()).encode(), kept.encode())


def _hash_token(token: str, limits: TokenLimits) -> str:
    """Return the text that is stored for `token`: its hash, followed by its `limits`."""
    return TOKEN + hashlib.sha256(token.encode()).hexdigest() + limits.as_suffix()
