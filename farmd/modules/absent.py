# SPDX-License-Identifier: Apache-2.0
"""Stops a module that no supervisor looks after, because its node or the module itself is out of the cluster."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from farmd.config.module.values import ModuleConfig, OtherModule
from farmd.modules.machine import ModuleState, stop_transition
from farmd.modules.outside import DaemonCalls, EmitWithCause
from farmd.modules.supervisor import ModuleSupervisor

OWN_UNITS = "farm-"
"""The names of farmd's own units begin so."""


class AbsentModule(ModuleSupervisor):
    """A supervisor that never begins. It leaves the module wanted, so that the next supervisor starts it again."""

    def __init__(self, config: ModuleConfig, folder: Path, socket: Path, node: str, emit: EmitWithCause) -> None:
        """Load the module's state from `folder`. `socket` is the local API's, and `node` is this node's name."""
        if not config.has_one_owner:
            # The user's own web server ran before farmd, and harms nobody on a node without clients.
            config = replace(config, services=tuple(filter(_is_farmds, config.services)))
        calls = DaemonCalls(
            emit=emit,
            note=lambda kind, text: None,
            serve=lambda serves, reason, *, is_commanded: None,
            module_state=lambda name: OtherModule("not a module of this node"),
            reached=lambda address: address,
            socket=socket,
            node=node,
        )
        super().__init__(config, folder, calls)

    @property
    def may_run(self) -> bool:
        """Whether something that farmd has started for the module may still run."""
        config = self.config
        is_farmds = config.has_one_owner or config.services or config.agents or self.scripts.has("start_both")
        return self._standby.is_on or (self._file.may_run and bool(is_farmds))

    async def kill(self) -> None:
        """Kill the module's application. `stop` must follow."""
        await self._application.kill_application()

    async def stop(self) -> None:
        """Run the module's stop scripts, and stop its services and OCF agents. Raises FarmError and OSError."""
        self.scripts.prepare()
        await self._standby.end(ModuleState.STOP, "stop")
        if self._file.may_run:
            await self._application.run_transition(stop_transition(self.config.mode), (), ill=False)
            self._file.write(replace(self._file.now, settled=False, rests=True))
        self._file.close()


def _is_farmds(unit: str) -> bool:
    return unit.startswith(OWN_UNITS) and "@" in unit
