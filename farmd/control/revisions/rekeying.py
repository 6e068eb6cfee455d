# SPDX-License-Identifier: Apache-2.0
"""New keys for the cluster, in three revisions, so that servers understand each other at every moment. Pure.

First all servers learn the new key, then all use it, then all forget the old key. Each revision must be on all servers
before the next is made. The last revision also brings a new authority.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable
from dataclasses import replace
from enum import StrEnum
from pathlib import Path

from farmd.base.findings.catalogue.revisions import NO_NEW_KEY
from farmd.config.farm.keyring import KEY_BYTES, MAX_KEY_ID, KeyRing
from farmd.config.toml_text import tables
from farmd.control.revisions.files import AUTHORITY, AUTHORITY_KEY, FARM_KEY, ClusterFiles


class KeyStep(StrEnum):
    """The three steps of replacing the cluster's key, in their order."""

    ADD = "add"
    USE = "use"
    DROP = "drop"


def apply_key_step(
    step: KeyStep, files: ClusterFiles, make_authority: Callable[[str, str], tuple[str, str]]
) -> ClusterFiles:
    """Return the cluster's `files` after the rekeying `step`. `USE` is refused unless `ADD` came before it.

    `make_authority` takes the present authority's certificate and key, and returns those of its successor.
    """
    ring = KeyRing.parse(files.keys[FARM_KEY], Path(FARM_KEY))
    following = ring.active % MAX_KEY_ID + 1
    if step is KeyStep.ADD:
        ring = replace(ring, keys={ring.active: ring.keys[ring.active], following: secrets.token_bytes(KEY_BYTES)})
    elif step is KeyStep.USE:
        if following not in ring.keys:
            raise NO_NEW_KEY.error()
        ring = replace(ring, active=following)
    else:
        ring = replace(ring, keys={ring.active: ring.keys[ring.active]})
    keys = {**files.keys, FARM_KEY: ring.render()}
    if step is KeyStep.DROP and AUTHORITY_KEY in keys:
        keys[AUTHORITY], keys[AUTHORITY_KEY] = make_authority(keys[AUTHORITY], keys[AUTHORITY_KEY])
    return replace(files, keys=keys)


def former_members(earlier: Iterable[ClusterFiles], now: ClusterFiles) -> list[str]:
    """Return the former names of the nodes that are no longer members, and still know a key that is in use."""
    members, keys = _members(now), _keys(now)
    knowing = (_members(files) for files in earlier if keys & _keys(files))
    gone = {name for earlier_members in knowing for number, name in earlier_members.items() if number not in members}
    return sorted(gone - set(members.values()))  # A member with another number is still that server.


def _members(files: ClusterFiles) -> dict[int, str]:
    return {member["number"]: member["name"] for member in tables(files.farm_toml).get("member", ())}


def _keys(files: ClusterFiles) -> set[bytes]:
    return set(KeyRing.parse(files.keys[FARM_KEY], Path(FARM_KEY)).keys.values())
