# SPDX-License-Identifier: Apache-2.0
"""Tells the kernel's fence (`ebpf/fence.h`) which control groups belong to modules with data."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.waiting import to_next
from farmd.filter.control import Filter
from farmd.host import cgroups, systemd
from farmd.modules.keeper import ModuleKeeper

_LOOK_S = 1.0
"""Seconds between checks. A service gets a new control group at each start, and is unfenced for at most this long."""


async def fence_applications(filter_: Filter, keepers: Sequence[ModuleKeeper]) -> None:
    """Keep the kernel's list true until cancelled. Without keepers: empty it, and return."""
    folders: dict[str, Path] = {}
    asked: dict[ModuleKeeper, tuple[str, bool | None]] = {}
    told: set[int] | None = None
    while told is None or keepers:
        for keeper in keepers:
            with suppress(FarmError):  # Without control groups no script runs.
                folders[f"scripts of {keeper.config.name}"] = keeper.scripts.group.path
            if asked.get(keeper) != (keeper.since, keeper.serving):  # Once for each start: asking systemd is slow.
                asked[keeper] = keeper.since, keeper.serving
                folders |= await _folders_of(unit for unit in keeper.config.units if unit not in folders)
        ids: set[int] = set()
        for folder in folders.values():
            with suppress(OSError):  # The group does not exist: nothing runs in it.
                ids.add(folder.stat().st_ino)
        if ids != told:
            filter_.fence_applications(told := ids)
        await asyncio.sleep(to_next(_LOOK_S))


async def _folders_of(units: Iterable[str]) -> dict[str, Path]:
    """The control groups of those units that run."""
    found = {}
    for unit in units:
        with suppress(FarmError):  # If systemd fails, the unit is still fenced at its VIP.
            if group := (await systemd.show(unit)).cgroup.strip("/"):
                found[unit] = cgroups.mount() / group
    return found
