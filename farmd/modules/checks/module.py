# SPDX-License-Identifier: Apache-2.0
"""Is another module ready on this server?"""

from __future__ import annotations

from collections.abc import Callable

from farmd.config.module.values import OtherModule
from farmd.modules.checks.probe import CheckFailed, ModuleProbe


class ModuleStateCheck(ModuleProbe):
    """Checks that another module, which this one needs, is ready on this node."""

    def __init__(self, name: str, state: Callable[[str], OtherModule]) -> None:
        """Prepare to check the module `name`. `state` returns a module's state on this node, by its name."""
        self._name = name
        self._state = state

    async def poll(self) -> str:
        """Return a message with the other module's state. Raises CheckFailed if that module is not ready."""
        other = self._state(self._name)
        if not other.is_ready:
            raise CheckFailed(f"module {self._name} is {other.state}")
        return f"module {self._name} is {other.state}"
