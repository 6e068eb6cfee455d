# SPDX-License-Identifier: Apache-2.0
"""The check of a stack's containers. It reads what their unit has found, so a slow engine fails no check."""

from __future__ import annotations

import asyncio
from pathlib import Path

from farmd.config import stacks
from farmd.modules.checks.probe import CheckFailed, CheckSymptom, ComingBack, ModuleProbe, Recovering
from farmd.modules.compose.node_files import StackState, load_state

_POLL_S, _SOON_S = 0.25, 0.05


def stack_needs(name: str) -> dict[Path, str]:
    """Return the needs of the stack `name`, for a `PreparedCheck`."""
    return {
        stacks.release_folder(name) / stacks.STACK_FILE: "a release, which `farmctl deploy` brings",
        stacks.settings_file(name): "its settings",
    }


class ContainersCheck(ModuleProbe):
    """Passes while the containers of the stack `name` run, listen, and pass their own health checks."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._state: StackState | None = None

    async def poll(self) -> str:
        """Raise CheckFailed with the first thing that is wrong with a container."""
        self._state = state = load_state(self._name)
        if state is None:
            raise ComingBack("its containers do not run")
        if state.failure:
            raise CheckFailed(state.failure, CheckSymptom.BAD_ANSWER if state.answers else CheckSymptom.UNKNOWN)
        if state.awaited:
            raise (Recovering if state.is_recovering else ComingBack)(state.awaited)
        return "its containers run"

    async def changed(self) -> None:
        """Wait until the unit has written another state."""
        while load_state(self._name) == self._state:  # noqa: ASYNC110
            await asyncio.sleep(_SOON_S if self._state and self._state.awaited else _POLL_S)
