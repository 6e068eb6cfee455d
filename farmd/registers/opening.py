# SPDX-License-Identifier: Apache-2.0
"""Opens the store that a setting names."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from farmd.base.errors import BadRequest, PeerError, reason_and_file
from farmd.base.findings.catalogue.registers import CREDENTIALS_NOT_INCLUDED
from farmd.config.store_url import check_place
from farmd.config.text_file import decode_anyhow
from farmd.registers.store import RegisterStore, StoredValue, no_answer, parse_credentials, read_credentials

T = TypeVar("T")


def open_store(place: str, credentials: Mapping[str, str]) -> RegisterStore:
    """Open the store `file:/PATH`, `http[s]://HOST/BUCKET` or `etcd[s]://HOST:2379`. Raises BadRequest otherwise."""
    check_place(place)
    kind, _, where = place.partition(":")
    if kind == "file":
        from farmd.registers.files import FolderStore

        return FolderStore(Path(where))
    if kind in ("etcd", "etcds"):
        from farmd.registers.etcd import EtcdStore

        return EtcdStore(place, credentials)
    from farmd.registers.objects import ObjectStore

    return ObjectStore(place, credentials)


def with_included(credentials: Mapping[str, str]) -> Mapping[str, str]:
    """Return `credentials` plus those in the file that their key `include` names, if any. Raises BadRequest.

    That file is each server's own, so that another program can renew temporary credentials in it.
    """
    if "include" not in credentials:
        return credentials
    path = Path(credentials["include"])
    try:
        return {**credentials, **parse_credentials(decode_anyhow(path.read_bytes()), path)}
    except OSError as error:
        raise CREDENTIALS_NOT_INCLUDED.error(cause=reason_and_file(error)) from error


class RenewingStore:
    """Implements `RegisterStore` for a process that outlives its credentials: it reads them anew after a failure."""

    def __init__(self, place: str, credentials_file: Path) -> None:
        """Open the store `place` with the credentials in `credentials_file`. Raises BadRequest or OSError.

        A file that `include` names may still be missing.
        """
        self._place, self._file = place, credentials_file
        self._credentials = read_credentials(credentials_file)
        with suppress(BadRequest):
            self._credentials = with_included(self._credentials)
        self._store = open_store(place, self._credentials)

    def read(self, name: str) -> StoredValue:
        """Return the current value of the register `name`, retrying with renewed credentials after a failure."""
        return self._ask(lambda: self._store.read(name))

    def swap(self, name: str, old: StoredValue, new: bytes) -> StoredValue | None:
        """Write `new` to the register `name` if it still holds `old`, and return it with its tag; otherwise None.

        After a PeerError, retries once if the file of credentials has changed.
        """
        return self._ask(lambda: self._store.swap(name, old, new))

    def _ask(self, request: Callable[[], T]) -> T:
        """Return the result of `request`. After a PeerError, reread the credentials, and retry once if they changed."""
        try:
            return request()
        except PeerError:
            try:
                credentials = with_included(read_credentials(self._file))
            except (BadRequest, OSError) as error:
                raise no_answer(self._place, reason_and_file(error)) from error
            if credentials == self._credentials:
                raise
        self._credentials, self._store = credentials, open_store(self._place, credentials)
        return request()
