# SPDX-License-Identifier: Apache-2.0
"""Opens the store that a setting names."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from farmd.config.store_url import check_place
from farmd.registers.store import RegisterStore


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
