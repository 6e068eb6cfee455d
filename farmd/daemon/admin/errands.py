# SPDX-License-Identifier: Apache-2.0
"""The routes that begin or show one kind of operation each, for the console and for scripts, and `farmctl doctor`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from starlette.requests import Request

from farmd.config.farm.values import FarmConfig
from farmd.daemon.admin.operations import Operations
from farmd.daemon.runtime.controller import Controller
from farmd.daemon.runtime.routes import ApiRoute, NoBody
from farmd.findings.catalogue.admin import CANNOT_REMOVE_ITSELF, NO_SUCH_OPERATION
from farmd.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.host.launch import Launcher
from farmd.model.answers import Operation
from farmd.model.operations import RemovalOrder
from farmd.model.rolling import DRAIN_S, ModuleRollOrder
from farmd.model.runtime.callers import AccessRole
from farmd.operations.record import OperationLog

_ERRANDS = {"removal": "removal", "checkup": "checkup", "restart": "restart"}


class ErrandRoutes(Controller):
    """The API routes for the removal of a node, a rolling restart, and a checkup."""

    name = "errands"

    def __init__(self, config: FarmConfig, launcher: Launcher, operations: Operations) -> None:
        super().__init__()
        self.routes = (
            ApiRoute("/v1/errands/{errand}", "Errand", self._show),
            ApiRoute("/v1/checkup", "Operation", self._examine, "POST", AccessRole.CONTROL),
            ApiRoute("/v1/members/{member}/remove", "Operation", self._remove, "POST"),
            ApiRoute("/v1/restarts/{module}", "Operation", self._restart, "POST", AccessRole.CONTROL),
        )
        self._config = config
        self._launcher = launcher
        self._operations = operations

    async def _show(self, errand: str) -> Mapping[str, Any]:
        """Return the output and the steps so far of this node's last removal, checkup or restart."""
        if errand not in _ERRANDS:
            raise NO_SUCH_OPERATION.error(name=errand, **_ERRANDS)
        log = OperationLog.read(self._config.state_dir / f"{errand}.txt")
        return {"text": log.text, "steps": log.steps}

    async def _examine(self, body: NoBody) -> Operation:
        """Start `farmctl doctor` on this node in the background."""
        words = ["doctor", "--config", str(self._config.path)]
        await self._launcher.detach("farm-checkup", "farmd.cli", words, self._config.state_dir / "checkup.txt")
        return Operation(accepted=True, text=f"{self._config.me.name} is being examined")

    async def _remove(self, request: Request, member: str, *, force: bool = False, alone: bool = False) -> Operation:
        """Start `farmctl node remove` for a node in the background."""
        if member == self._config.me.name:
            raise CANNOT_REMOVE_ITSELF.error(node=member)
        await self._operations.begin("remove", RemovalOrder(member, force, alone), request.state.caller.account)
        return Operation(accepted=True, text=f"{member} is being removed")

    async def _restart(
        self,
        request: Request,
        module: str,
        *,
        stopstart: bool = False,
        force: bool = False,
        within_seconds: int = DRAIN_S,
    ) -> Operation:
        """Start a rolling restart of a module, one node after the other."""
        if module not in (module_names := [config.name for config in self._config.modules]):
            raise NO_SUCH_MODULE.error(module=module, known=", ".join(module_names) or "none")
        order = ModuleRollOrder(module, stopstart=stopstart, force=force, within_seconds=within_seconds)
        await self._operations.begin("restart", order, request.state.caller.account)
        return Operation(accepted=True, text=f"{module} restarts on one node after the other")
