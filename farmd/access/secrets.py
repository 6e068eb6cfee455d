# SPDX-License-Identifier: Apache-2.0
"""Hashes of passwords (Argon2id) and of programs' tokens (SHA-256 of 160 random bits). farmd keeps only these."""

from __future__ import annotations

import hashlib
import hmac
import os
import secrets

from farmd.access.accounts import TOKEN
from farmd.findings.catalogue.accounts import PASSWORD_TOO_SHORT

MIN_LENGTH = 10
_TOKEN_BYTES = 20
_MEMORY_KIB, _ROUNDS = 19456, 2
"""As OWASP recommends; some 30 ms."""
_NOBODYS = "$argon2id$v=19$m=19456,t=2,p=1$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"


def of_password(password: str) -> str:
    """What to keep of a password. BadRequest if it is too short."""
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

    if len(password) < MIN_LENGTH:
        raise PASSWORD_TOO_SHORT.error(least=MIN_LENGTH)
    kept = Argon2id(salt=os.urandom(16), length=32, iterations=_ROUNDS, lanes=1, memory_cost=_MEMORY_KIB)
    return kept.derive_phc_encoded(password.encode())


def is_password(password: str, kept: str | None) -> bool:
    """Whether the password is right. It takes as long for an unknown account, so timing does not reveal names."""
    from cryptography.exceptions import InvalidKey
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

    known = kept is not None and not kept.startswith(TOKEN)
    try:
        Argon2id.verify_phc_encoded(password.encode(), kept if known and kept else _NOBODYS)
    except InvalidKey:
        return False
    return known


def new_password() -> str:
    """Four groups that can be typed."""
    letters = "abcdefghjkmnpqrstuvwxyz23456789"
    return "-".join("".join(secrets.choice(letters) for _ in range(4)) for _ in range(4))


def new_token() -> tuple[str, str]:
    """A secret for a program, and what to keep of it."""
    made = secrets.token_urlsafe(_TOKEN_BYTES)
    return made, TOKEN + hashlib.sha256(made.encode()).hexdigest()


def is_token(token: str, kept: str) -> bool:
    """Whether the token is right."""
    return hmac.compare_digest(TOKEN + hashlib.sha256(token.encode()).hexdigest(), kept)
