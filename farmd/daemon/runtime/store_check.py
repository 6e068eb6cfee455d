# SPDX-License-Identifier: Apache-2.0
"""Tries a tiebreaker's store before a server relies on it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path

from farmd.base.errors import PeerError, writing
from farmd.base.findings.catalogue.member_commands import TIEBREAKER_UNSAFE, TIEBREAKER_UNUSABLE
from farmd.base.places import DEFAULT_CONFIG
from farmd.base.waiting import in_loose_thread
from farmd.config.farm.values import FarmConfig
from farmd.config.mirror.reader import MirrorConfig
from farmd.config.store_url import CREDENTIALS
from farmd.control.revisions.files import ClusterFiles
from farmd.registers.opening import open_store, with_included
from farmd.registers.store import (
    honours_conditions,
    parse_credentials,
    read_credentials,
)

_ANSWER_S = 8.0
"""The time limit of the test, which writes one register four times. A store may take only one write a second."""


def make_store_folder(place: str) -> None:
    """Create the folder of the tiebreaker's store `place` if it is a `file:` store; otherwise do nothing.

    Call this only at the setup: later, a missing folder means a missing disk.
    """
    if place.startswith("file:"):
        with writing(place, "Mount it, or name another folder"):
            Path(place.removeprefix("file:")).mkdir(mode=0o700, exist_ok=True)


async def try_store(before: FarmConfig, after: FarmConfig, old: ClusterFiles, new: ClusterFiles) -> None:
    """Test the tiebreaker's store if it or its credentials change. Raises Refused if this node cannot rely on it.

    `old` and `new` are the files of `before` and `after`.
    """
    login = new.keys.get(CREDENTIALS, "")
    if not after.tiebreaker or (after.tiebreaker, login) == (before.tiebreaker, old.keys.get(CREDENTIALS, "")):
        return
    credentials = parse_credentials(login, Path(CREDENTIALS))
    await _refuse_unfit(after.tiebreaker, credentials, f"{after.farm}-trial-{after.me.id}", after.me.name)


async def try_arbiter(mirror: MirrorConfig) -> None:
    """Test a new mirror's arbiter, if that is a bucket or etcd. Raises Refused if this node cannot rely on it."""
    if mirror.arbiter.startswith(("http", "etcd")):
        credentials = read_credentials(DEFAULT_CONFIG.with_name(CREDENTIALS))  # The mirror's agent reads these.
        await _refuse_unfit(mirror.arbiter, credentials, f"{mirror.mirror}-trial-{mirror.node}", "this node")


async def _refuse_unfit(place: str, credentials: Mapping[str, str], name: str, server: str) -> None:
    """Raise Refused unless the store at `place` answers and honours conditional writes to its register `name`.

    `server` is this node's name in the error.
    """
    store = open_store(place, with_included(credentials))
    try:
        is_fit = await asyncio.wait_for(in_loose_thread(lambda: honours_conditions(store, name)), _ANSWER_S)
    except (PeerError, TimeoutError) as error:
        cause = error.cause if isinstance(error, PeerError) else f"no answer came within {_ANSWER_S:g} s"
        raise TIEBREAKER_UNUSABLE.error(place=place, server=server, cause=cause, credentials=CREDENTIALS) from error
    if not is_fit:
        raise TIEBREAKER_UNSAFE.error(place=place)
