# SPDX-License-Identifier: Apache-2.0
"""Runs slow commands for the console: the removal of a node, a rolling restart, and `farmctl doctor`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from farmd.config.farm.values import FarmConfig
from farmd.daemon.admin.deployments import DeploymentRoutes, start_operation
from farmd.daemon.runtime.controller import Controller
from farmd.daemon.runtime.routes import ApiRoute, NoBody
from farmd.findings.catalogue.admin import CANNOT_REMOVE_ITSELF, NO_SUCH_OPERATION
from farmd.findings.catalogue.api import NO_SUCH_MEMBER, WITHIN_OUT_OF_RANGE
from farmd.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.host.launch import Launcher
from farmd.model.answers import Operation
from farmd.model.rolling import DRAIN_S
from farmd.model.runtime.callers import AccessRole
from farmd.operations.record import OperationRecord

_REMOVAL, _CHECKUP = "removal", "checkup"
_RESTART = "restart"


class OperationRoutes(Controller):
    """The API routes that start slow operations and show their progress.

    Each operation is a separate process, because farmd may restart meanwhile.
    """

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

    async def _show(self, errand: str) -> Mapping[str, Any]:
        """Return the output and the steps so far of this node's last removal, checkup or restart."""
        if errand not in (_REMOVAL, _CHECKUP, _RESTART):
            raise NO_SUCH_OPERATION.error(name=errand, removal=_REMOVAL, checkup=_CHECKUP, restart=_RESTART)
        record = OperationRecord.read(self._output_file(errand))
        return {"text": record.text, "steps": record.steps}

    async def _examine(self, body: NoBody) -> Operation:
        """Start `farmctl doctor` on this node in the background."""
        words = ["doctor", "--config", str(self._config.path)]
        await self._launcher.detach(f"farm-{_CHECKUP}", "farmd.cli", words, self._output_file(_CHECKUP))
        return Operation(accepted=True, text=f"{self._config.me.name} is being examined")

    async def _remove(self, member: str, *, force: bool = False, alone: bool = False) -> Operation:
        """Start `farmctl node remove` for a node in the background."""
        if not re.fullmatch(r"\w[\w.-]{0,63}", member):  # The name goes into a command line.
            raise NO_SUCH_MEMBER.error(name=member)
        if member == self._config.me.name:
            raise CANNOT_REMOVE_ITSELF.error(node=member)
        options = ["--force"] * force + ["--alone"] * alone
        words = ["remove", *options, "--", member]
        await start_operation(
            self._launcher, f"farm-{_REMOVAL}", self._config.api_socket, self._output_file(_REMOVAL), words
        )
        return Operation(accepted=True, text=f"{member} is being removed")

    async def _restart(
        self, module: str, *, stopstart: bool = False, force: bool = False, within_seconds: int = DRAIN_S
    ) -> Operation:
        """Start a rolling restart of a module, one node after the other."""
        if module not in (module_names := [config.name for config in self._config.modules]):
            raise NO_SUCH_MODULE.error(module=module, known=", ".join(module_names) or "none")
        if within_seconds < 0:
            raise WITHIN_OUT_OF_RANGE.error(within_s=within_seconds)
        options = [f"--within={within_seconds}"] + ["--force"] * force
        words = ["stopstart" if stopstart else "restart", *options, "--", module]
        await start_operation(
            self._launcher, f"farm-{_RESTART}", self._config.api_socket, self._output_file(_RESTART), words
        )
        return Operation(accepted=True, text=f"{module} restarts on one node after the other")

    def _output_file(self, name: str) -> Path:
        """Return the path of the file that holds the output of the operation `name`."""
        return self._config.state_dir / f"{name}.txt"
