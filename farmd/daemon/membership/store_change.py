# SPDX-License-Identifier: Apache-2.0
"""Keeps two servers from asking different stores while their third vote moves."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.base.files.durable import replace_file
from farmd.base.waiting import in_loose_thread
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.third_vote import StoreAgreement
from farmd.daemon.runtime.configs import LocalConfigs
from farmd.findings.catalogue.members import TIEBREAKER_MOVING, TIEBREAKER_MOVING_ALONE, TIEBREAKER_MOVING_UNCONFIRMED
from farmd.findings.finding import Finding
from farmd.model.view import NO_CONFIG

_AGREED = "agreed-store"
"""A file in the state folder. It names the store that both servers are known to ask, and is empty during a change.
A server without this file has never asked another store."""


class StoreChange:
    """Gives `StoreAgreement` what the engine reports, and remembers the agreement over a restart."""

    def __init__(self, configs: LocalConfigs, report: Callable[[], Awaitable[EngineReport]]) -> None:
        self._configs, self._report = configs, report
        config = configs.current.config
        self._me, self._store, self._path = config.me, config.third_vote, config.state_dir / _AGREED
        self._written = "" if os.path.lexists(self._path) else None
        with suppress(OSError):
            self._written = self._path.read_text(errors="replace")
        if self._is_moving and configs.serving is None:  # An undo may be due, and restart farmd before any engine runs.
            self._write("")
        self._agreement = StoreAgreement(configs.current.id, is_agreed=self._written in (None, self._store))
        self._writing: asyncio.Task[None] | None = None

    @property
    def _is_moving(self) -> bool:
        """Whether farm.toml names another store than the one in force, or none."""
        return self._configs.newest.config.third_vote != self._store

    async def may_ask(self) -> bool:
        """Whether this server may ask its store for the vote now. Raises FarmError if no engine answers."""
        may = True
        if self._is_moving or not self._agreement.is_agreed:
            report = await self._report()
            offers = next((peer.config_ids for peer in report.peers if peer.id != self._me.id), ())
            in_force = NO_CONFIG if report.view is None else report.view.config_id
            may = self._agreement.may_ask(in_force, offers, is_moving=self._is_moving)
        text = self._store if self._agreement.is_agreed else ""
        if text != self._written and (self._writing is None or self._writing.done()):  # No failover waits for a disk.
            self._writing = asyncio.create_task(in_loose_thread(lambda: self._write(text)))
        return may

    def _write(self, text: str) -> None:
        with suppress(OSError):  # The next call of `may_ask` tries again.
            if self._written:
                os.truncate(self._path, 0)  # This forgets the old store even on a full disk.
            replace_file(self._path, text.encode())
            self._written = text

    async def finding(self) -> Finding | None:
        """For `status`: why this server may not ask its store, or still needs the old one. None: nothing changes."""
        try:
            if await self.may_ask():
                return TIEBREAKER_MOVING(store=self._store) if self._is_moving else None
            report = await self._report()
        except FarmError:
            return None
        is_stuck = report.is_cut_off(self._me.id)
        return (TIEBREAKER_MOVING_ALONE if is_stuck else TIEBREAKER_MOVING_UNCONFIRMED)(me=self._me.name)
