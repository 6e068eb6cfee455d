# SPDX-License-Identifier: Apache-2.0
"""The interface of all stores of registers, and their credentials."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Protocol

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.registers import CREDENTIALS_MALFORMED, STORE_SILENT
from farmd.config.text_file import decode_anyhow

ANSWER_S = 2.0
"""After this many seconds without an answer a store counts as unreachable. It may still carry out the request."""


@dataclass(frozen=True, slots=True)
class StoredValue:
    """A register's value. The store gives each value another `tag`. Both are empty for a new register."""

    data: bytes = b""
    tag: str = ""


def hashed(data: bytes) -> StoredValue:
    """Return `data` as a stored value whose tag is its hash, for a store that has no tags of its own."""
    return StoredValue(data, sha256(data).hexdigest()) if data else StoredValue()


class RegisterStore(Protocol):
    """A store of registers.

    Its methods raise PeerError if the store does not answer within some seconds. The store may have made the change all
    the same. A shared folder that hangs can block without limit, so callers need a timeout of their own.

    Callers never write the same value twice: each value contains a count of its register's changes.
    """

    def read(self, name: str) -> StoredValue:
        """Return the current value and tag of the register `name`; both are empty if it was never written."""

    def swap(self, name: str, old: StoredValue, new: bytes) -> StoredValue | None:
        """Write `new` to the register `name` if it still holds `old`, and return it with its tag; otherwise None."""


def honours_conditions(store: RegisterStore, name: str) -> bool:
    """Test whether `store` carries out a right swap and refuses wrong ones. Some S3 servers ignore conditions.

    It overwrites the register `name`, which nobody else may use. Raises PeerError.
    """

    def swap(old: StoredValue) -> StoredValue | None:
        """Try to replace `old` in the test register with a random value."""
        return store.swap(name, old, secrets.token_hex().encode())

    first = swap(store.read(name))
    return first is not None and swap(first) is not None and swap(first) is None and swap(StoredValue()) is None


def read_credentials(path: Path) -> Mapping[str, str]:
    """Read a store's credentials from the lines `name: value` of the file `path`.

    `docs/how-to/tiebreaker.md` lists the names.

    A file that does not exist gives no credentials. Raises BadRequest, OSError.
    """
    try:
        return parse_credentials(decode_anyhow(path.read_bytes()), path)
    except FileNotFoundError:
        return {}


def parse_credentials(text: str, path: Path) -> Mapping[str, str]:
    """Parse a store's credentials from the lines `name: value` in `text`. Raises BadRequest, which names `path`."""
    credentials = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), start=1):
        name, colon, value = line.partition(":")
        if not line or line.startswith("#"):
            continue
        if not colon:
            raise CREDENTIALS_MALFORMED.error(path=path, line=number)
        credentials[name.strip()] = value.strip()
    return credentials


def no_answer(place: str, why: object) -> FarmError:
    """Return the PeerError which says that the store at `place` did not answer properly, because of `why`."""
    return STORE_SILENT.error(place=place, cause=reason(why))
