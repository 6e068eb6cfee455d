# SPDX-License-Identifier: Apache-2.0
"""Finds the ACME accounts in certbot's directory. Blocks."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
"""certbot's default server."""


@dataclass(frozen=True, slots=True, order=True)
class AcmeAccount:
    """An account, which certbot keeps in `accounts/SERVER/ID`, where SERVER is the URL without its scheme."""

    made_s: float
    server: str
    ident: str


def find_accounts(folder: Path) -> list[AcmeAccount]:
    """Return the accounts in certbot's directory `folder`, oldest first.

    Those of a staging server are left out: each `--dry-run` makes one, and no browser trusts its certificates.
    """
    accounts = []
    for record in (folder / "accounts").rglob("regr.json"):
        place = record.parent.parent.relative_to(folder / "accounts").as_posix()
        # certbot links an account of Let's Encrypt's first protocol to the second one's server.
        server = f"https://{place.replace('acme-v01.', 'acme-v02.')}"
        if "staging" not in server:
            with suppress(OSError):
                accounts.append(AcmeAccount(record.stat().st_mtime, server, record.parent.name))
    return sorted(accounts)
