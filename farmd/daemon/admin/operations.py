# SPDX-License-Identifier: Apache-2.0
"""Runs slow commands for the console: the removal of a node, a rolling restart, and `farmctl doctor`."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from starlette.requests import Request

from farmd.config.farm.values import FarmConfig
from farmd.daemon.admin.deployments import DeploymentRoutes
from farmd.daemon.runtime.controller import Controller
from farmd.daemon.runtime.routes import ApiRoute, NoBody
from farmd.findings.catalogue.admin import CANNOT_REMOVE_ITSELF, NO_SUCH_OPERATION
from farmd.findings.catalogue.api import NO_SUCH_MEMBER, WITHIN_OUT_OF_RANGE
from farmd.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.host.launch import Launcher
from farmd.model.answers import Operation
from farmd.model.callers import AccessRole
from farmd.model.rolling import DRAIN_S
from farmd.operations.record import OperationRecord, command_words

_REMOVAL, _CHECKUP = "removal", "checkup"
_RESTART = "restart"


@dataclass(frozen=True, slots=True)
class RemoveBody:
    """The options of `farmctl node remove`."""

    force: bool = False
    alone: bool = False


@dataclass(frozen=True, slots=True)
class RestartBody:
    """The options of `farmctl module restart --node all`."""

    stopstart: bool = False
    force: bool = False
    within_seconds: int = DRAIN_S


async def begin(launcher: Launcher, unit: str, socket: Path, output: Path, words: Sequence[str]) -> None:
    """Start the operation that `words` name. `OperationRecord.read(output)` says how it goes."""
    await launcher.detach(unit, "farmd.operations", command_words(socket, output, words), output)


class OperationRoutes(Controller):
    """Starts them as separate processes, because farmd may restart meanwhile, and shows their progress."""

    def __init__(self, config: FarmConfig, launcher: Launcher) -> None:
        super().__init__()
        self.name = "errands"
        self.routes = (
            ApiRoute("/v1/errands/{errand}", "Errand", self._show),
            ApiRoute("/v1/checkup", "Operation", self._examine, "POST", AccessRole.CONTROL),
            ApiRoute("/v1/members/{member}/remove", "Operation", self._remove, "POST"),
            ApiRoute("/v1/restarts/{module}", "Operation", self._restart, "POST", AccessRole.CONTROL),
            *DeploymentRoutes(config, launcher).routes,
        )
        self._config = config
        self._launcher = launcher

    async def _show(self, request: Request) -> Mapping[str, Any]:
        """The output and the steps so far of the last operation of this kind on this server."""
        name = str(request.path_params["errand"])
        if name not in (_REMOVAL, _CHECKUP, _RESTART):
            raise NO_SUCH_OPERATION.error(name=name, removal=_REMOVAL, checkup=_CHECKUP, restart=_RESTART)
        record = OperationRecord.read(self._output(name))
        return {"text": record.text, "steps": record.steps}

    async def _examine(self, request: Request, body: NoBody) -> Operation:
        words = ["doctor", "--config", str(self._config.path)]
        await self._launcher.detach(f"farm-{_CHECKUP}", "farmd.cli", words, self._output(_CHECKUP))
        return Operation(accepted=True, text=f"{self._config.me.name} is being examined")

    async def _remove(self, request: Request, body: RemoveBody) -> Operation:
        name = str(request.path_params["member"])
        if not re.fullmatch(r"\w[\w.-]{0,63}", name):  # The name goes into a command line.
            raise NO_SUCH_MEMBER.error(name=name)
        if name == self._config.me.name:
            raise CANNOT_REMOVE_ITSELF.error(node=name)
        options = ["--force"] * body.force + ["--alone"] * body.alone
        words = ["remove", *options, "--", name]
        await begin(self._launcher, f"farm-{_REMOVAL}", self._config.api_socket, self._output(_REMOVAL), words)
        return Operation(accepted=True, text=f"{name} is being removed")

    async def _restart(self, request: Request, body: RestartBody) -> Operation:
        """Begin to restart a module on one node after the other."""
        name = str(request.path_params["module"])
        if name not in (known := [one.name for one in self._config.modules]):
            raise NO_SUCH_MODULE.error(module=name, known=", ".join(known) or "none")
        if body.within_seconds < 0:
            raise WITHIN_OUT_OF_RANGE.error(within_s=body.within_seconds)
        options = [f"--within={body.within_seconds}"] + ["--force"] * body.force
        words = ["stopstart" if body.stopstart else "restart", *options, "--", name]
        await begin(self._launcher, f"farm-{_RESTART}", self._config.api_socket, self._output(_RESTART), words)
        return Operation(accepted=True, text=f"{name} restarts on one node after the other")

    def _output(self, name: str) -> Path:
        return self._config.state_dir / f"{name}.txt"
