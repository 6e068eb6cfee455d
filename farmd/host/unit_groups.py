# SPDX-License-Identifier: Apache-2.0
"""Kills systemd services through their control groups, which needs neither systemd nor a new process."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.lack import may_be_gone
from farmd.host import cgroups, systemd

_AGAIN_S = 0.2


class UnitGroups:
    """Remembers the control groups of services, because the search needs a descriptor, which may lack at the kill."""

    def __init__(self) -> None:
        self._folders: dict[str, Path] = {}

    def note(self, unit: str) -> None:
        """Look the control group of the service `unit` up, if it runs."""
        with suppress(FarmError, OSError):
            self._search(unit)

    async def kill(self, unit: str) -> None:
        """Kill all processes of the service `unit`. Waits while farmd lacks the descriptor or the memory for that."""
        while True:
            try:
                if unit not in self._folders:
                    self._search(unit)
                if unit in self._folders and self._folders[unit].exists():
                    with may_be_gone():
                        (self._folders[unit] / "cgroup.kill").write_text("1")
            except OSError:
                await asyncio.sleep(_AGAIN_S)
            else:
                return

    def _search(self, unit: str) -> None:
        if systemd.present() and (folder := cgroups.folder_of_service(unit)):
            self._folders[unit] = folder
