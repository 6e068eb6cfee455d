# SPDX-License-Identifier: Apache-2.0
"""Keeps systemd from starting the services of a new mirror at boot: they would find only its guard mount, and fail."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.files.durable import replace_file
from farmd.host import systemd

_DISABLED = "disabled"
"""This file in the mirror's folder names the units that farmd has disabled. It is written once."""


async def disable_once(services: Sequence[str], folder: Path) -> list[str]:
    """Disable the systemd units that start `services` at boot, and return those units.

    This is done once, before the mirror in `folder` first starts; later, or without systemd, the result is empty. Other
    services that such a unit starts, as Debian's postgresql.service starts all clusters, are enabled by themselves.
    Raises FarmError or OSError.
    """
    if not systemd.present() or (folder / _DISABLED).exists() or (folder / "record").exists():
        return []
    starters = {unit: starter for unit in services if (starter := await systemd.starter_at_boot(unit))}
    siblings = {
        sibling for unit, starter in starters.items() for sibling in await systemd.siblings_at_boot(starter, unit)
    }
    if others := sorted(siblings.difference(unit.removesuffix(".service") for unit in services)):
        await systemd.set_enabled(others, is_enabled=True)
    if units := sorted(set(starters.values())):
        await systemd.set_enabled(units, is_enabled=False)
    await asyncio.to_thread(replace_file, folder / _DISABLED, " ".join(units).encode())
    return units


def disabled_units(folder: Path) -> list[str]:
    """Return the units that `disable_once` has disabled for the mirror in `folder`."""
    with suppress(OSError):
        return (folder / _DISABLED).read_text().split()
    return []
