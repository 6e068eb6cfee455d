# SPDX-License-Identifier: Apache-2.0
"""The routes that begin or show one kind of operation each, for the console and for scripts, and `farmctl doctor`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from starlette.requests import Request

from farmd.base.findings.catalogue.admin import NO_SUCH_OPERATION
from farmd.config.farm.values import FarmConfig
from farmd.control.operations.book import line_text
from farmd.control.operations.record import OperationLog
from farmd.daemon.planned_work.operations import Operations
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller
from farmd.daemon.runtime.routes import ApiRoute, NoBody
from farmd.host.launch import Launcher
from farmd.model.answers import Operation
from farmd.model.operations import OperationRecord
from farmd.model.plans import Consent
from farmd.model.rolling import DRAIN_S, ModuleRollOrder
from farmd.model.runtime.callers import AccessRole

_JOBS = {"removal": "removal", "checkup": "checkup", "restart": "restart"}


class ConsoleJobRoutes(Controller):
    """The API routes for a rolling restart and a checkup."""

    name = "errands"

    def __init__(self, config: FarmConfig, launcher: Launcher, operations: Operations) -> None:
        super().__init__()
        self.routes = (
            ApiRoute("/v1/errands/{errand}", "Errand", self._show),
            ApiRoute("/v1/checkup", "Operation", self._examine, "POST", AccessRole.CONTROL),
            ChangeRoute("/v1/restarts/{module}", "Operation", self._restart, least=AccessRole.CONTROL),
        )
        self._config = config
        self._launcher = launcher
        self._operations = operations

    async def _show(self, errand: str) -> Mapping[str, Any]:
        """Return the output and the steps so far of this node's last removal, checkup or restart."""
        if errand not in _JOBS:
            raise NO_SUCH_OPERATION.error(name=errand, **_JOBS)
        log = OperationLog.read(self._config.state_dir / f"{errand}.txt")
        return {"text": log.text, "steps": log.steps}

    async def _examine(self, body: NoBody) -> Operation:
        """Start `farmctl doctor` on this node in the background."""
        words = ["doctor", "--config", str(self._config.path)]
        await self._launcher.detach(
            "farm-checkup", "farmd.interfaces.cli", words, self._config.state_dir / "checkup.txt"
        )
        return Operation(accepted=True, text=f"{self._config.me.name} is being examined")

    async def _restart(
        self,
        request: Request,
        consent: Consent,
        module: str,
        *,
        stopstart: bool = False,
        force: bool = False,
        within_seconds: int = DRAIN_S,
    ) -> Prepared:
        """Begin a rolling restart of a module, one node after the other."""
        answer = Operation(accepted=True, text=f"{module} restarts on one node after the other")
        order = ModuleRollOrder(module, stopstart=stopstart, force=force, within_seconds=within_seconds)
        return await self._operations.prepare("restart", order, request.state.caller, consent, _saying(answer))


def _saying(answer: Operation) -> Callable[[OperationRecord], Operation]:
    """Return a function from an operation's record to the API's answer: `answer`, or that it waits in line."""
    return lambda record: Operation(accepted=True, text=line_text(record)) if record.is_waiting else answer
