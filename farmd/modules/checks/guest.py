# SPDX-License-Identifier: Apache-2.0
"""The check of a libvirt guest. It reads what the guest's unit has found, so a slow libvirt fails no check."""

from __future__ import annotations

import asyncio

from farmd.modules.checks.probe import CheckFailed, CheckSymptom, ModuleProbe
from farmd.modules.libvirt.node_files import load_state

_POLL_S, _SOON_S = 0.5, 0.1


class GuestCheck(ModuleProbe):
    """Fails while the guest of the module `name` rests. A crash ends its unit, which has a check of its own."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._rest = ""

    async def poll(self) -> str:
        """Raise CheckFailed with the reason why the guest rests."""
        self._rest = load_state(self._name).rest
        if self._rest:
            raise CheckFailed(self._rest, CheckSymptom.DELIBERATE)
        return "its guest runs"

    async def changed(self) -> None:
        """Wait until the unit has written another state."""
        while load_state(self._name).rest == self._rest:  # noqa: ASYNC110
            await asyncio.sleep(_SOON_S if self._rest else _POLL_S)
