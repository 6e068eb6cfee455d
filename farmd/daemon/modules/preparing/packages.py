# SPDX-License-Identifier: Apache-2.0
"""Installs the packages that the cluster's modules need, so that a node that joins needs only farmd."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Any

from farmd.base.errors import error_from, reason
from farmd.base.findings.catalogue.provisions import PACKAGES_LACKING
from farmd.base.findings.catalogue.system import PROGRAM_FAILED
from farmd.base.phrases import listed
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.daemon.runtime.routes import ApiRoute
from farmd.daemon.runtime.tasks import NodeTasks
from farmd.host import installing, systemd
from farmd.model.cluster.nodes import Role
from farmd.model.tasks import PACKAGES_TASK, PackagesData

_POLL_S = 1.0
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 15.0, 900.0


class NodePackages(Controller):
    """Every node gets the packages of all modules: each may become a mirror's spare. farmd restarts at a change."""

    name = "packages"

    def __init__(self, config: FarmConfig, tasks: NodeTasks, emit: EmitEvent) -> None:
        super().__init__(emit)
        self.routes = (ApiRoute("/v1/lacking-packages", "LackingPackages", self._look_up, "POST", is_command=False),)
        self._me, self._tasks = config.me.name, tasks
        modules = config.modules if config.me.role is Role.NODE and systemd.present() else ()
        self._wanted = list(dict.fromkeys(name for module in modules for name in module.needed_packages))
        self.is_installing = bool(self._wanted)
        """Whether the packages are expected to come. That is not so once an attempt has failed."""
        self._has_started = False
        self._failure = ""
        self._next_try_s, self._pause_s = 0.0, _FIRST_PAUSE_S

    async def step(self) -> StepResult:
        """Start the installation of what is lacking, and try again after a failure, with a growing pause."""
        lacking = await _lacking(self._wanted)
        if not (lacking or self._has_started):
            self.is_installing = False
            return StepResult(again_s=UNTIL_WOKEN)
        if not (task := await self._tasks.state(PACKAGES_TASK))["is_running"]:
            if self._has_started:
                self._has_started = self.is_installing = False
                self._failure = error_from(task["error"]).cause if task["error"] else "the installation was cut off"
                self._next_try_s = time.monotonic() + self._pause_s
                self._pause_s = min(2 * self._pause_s, _LONGEST_PAUSE_S)
            elif time.monotonic() >= self._next_try_s:
                self._has_started = bool((await self._tasks.start(PACKAGES_TASK, {"names": lacking}))["job"])
                if not self._failure:
                    self._emit("packages.installing", f"installs {listed(lacking)}", {"packages": lacking})
        findings = [PACKAGES_LACKING(node=self._me, names=lacking, cause=self._failure)]
        is_resting = self._failure and not self._has_started
        return StepResult(
            findings if lacking and self._failure else (), again_s=_FIRST_PAUSE_S if is_resting else _POLL_S
        )

    async def _look_up(self, *, names: list[Any]) -> PackagesData:
        """Return which of the packages `names` this node lacks, and whether it is installing those of its modules."""
        return PackagesData(lacking=await _lacking(list(map(str, names))), is_installing=self.is_installing)


async def _lacking(names: Sequence[str]) -> list[str]:
    try:
        return await asyncio.to_thread(installing.lacking, names)
    except OSError as error:
        raise PROGRAM_FAILED.error(program="the package manager", cause=reason(error)) from error
