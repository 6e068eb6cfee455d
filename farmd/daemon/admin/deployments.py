# SPDX-License-Identifier: Apache-2.0
"""Runs each deployment in a systemd unit of its own, so that it outlasts farmctl, ssh and farmd."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from starlette.requests import Request

from farmd.base.errors import writing
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.routes import ApiRoute, NoBody, Query
from farmd.findings.catalogue.api import OUT_OF_RANGE
from farmd.findings.catalogue.releases import DEPLOYMENT_RUNS, NO_SUCH_DEPLOYMENT
from farmd.findings.catalogue.sync import UNKNOWN_SYNC_WORD
from farmd.host.launch import LastingProcess, Launcher
from farmd.model.answers import DeploymentData, Operation
from farmd.model.rolling import RELEASE_ACTIONS, ReleaseOrder
from farmd.model.runtime.callers import AccessRole
from farmd.operations.attach import LATEST
from farmd.operations.record import OperationRecord, cancel_file, is_operation_running, steps_file

_PROGRAM = LastingProcess("farm-deploy", "farmd.operations", ())
_KEPT = 20
_WAIT_S = 1.0
_EXIT_S = 5.0
_POLL_S = 0.05


async def start_operation(launcher: Launcher, unit: str, socket: Path, output: Path, words: Sequence[str]) -> None:
    """Start `python -m farmd.operations` with the arguments `words`, detached in the systemd unit `unit`.

    The process reaches farmd's API at `socket`, and prints to the file `output`. `OperationRecord.read(output)` returns
    its progress.
    """
    arguments = ["--socket", str(socket), "--steps", str(steps_file(output)), *words]
    await launcher.detach(unit, _PROGRAM.module, arguments, output)


class DeploymentRoutes:
    """The API routes that start, show and cancel deployments.

    A deployment is named by the time of its start. Its output may hold secrets, so only an admin sees it.
    """

    def __init__(self, config: FarmConfig, launcher: Launcher) -> None:
        self.routes = (
            ApiRoute("/v1/deployments", "Deployment", self._begin, "POST"),
            ApiRoute("/v1/deployments/{deployment}", "Deployment", self._show, "GET", AccessRole.ADMIN),
            ApiRoute("/v1/deployments/{deployment}/cancel", "Operation", self._cancel, "POST"),
        )
        self._config = config
        self._launcher = launcher
        self._folder = config.state_dir / "deployments"
        self._beginning = asyncio.Lock()

    async def _begin(self, request: Request, body: ReleaseOrder) -> DeploymentData:
        """Begin to deploy, publish or roll back, one node after the other."""
        if body.action not in RELEASE_ACTIONS:
            raise UNKNOWN_SYNC_WORD.error(name="action", word=repr(body.action), known=RELEASE_ACTIONS)
        if not 0 <= body.canary_percent <= 50:
            raise OUT_OF_RANGE.error(name="canary_percent", text=body.canary_percent, span="whole number from 0 to 50")
        async with self._beginning:
            await self._refuse_if_running()
            output = await asyncio.to_thread(self._create_output)
            words = ["release", f"--by={request.state.caller.account}", json.dumps(asdict(body))]
            await start_operation(self._launcher, _PROGRAM.unit, self._config.api_socket, output, words)
        return DeploymentData(deployment=output.stem, steps=[], is_running=True)

    async def _refuse_if_running(self) -> None:
        """Raise `DEPLOYMENT_RUNS` if the previous deployment is still running.

        Its process needs a moment to exit after it has written its result, so wait up to `_EXIT_S` for that.
        """
        until_s = time.monotonic() + _EXIT_S
        for output in (await asyncio.to_thread(self._outputs))[-1:]:
            while await self._is_running(output):
                record = await asyncio.to_thread(OperationRecord.read, output)
                if record.end is None or time.monotonic() > until_s:
                    raise DEPLOYMENT_RUNS.error(me=self._config.me.name)
                await asyncio.sleep(_POLL_S)

    async def _is_running(self, output: Path) -> bool:
        """Return whether a process still writes to `output`, or the deployment's unit is running."""
        return await asyncio.to_thread(is_operation_running, output) or await self._launcher.runs(_PROGRAM)

    def _outputs(self) -> list[Path]:
        """Return the output files of the stored deployments, oldest first."""
        return sorted(self._folder.glob("*.txt"))

    def _create_output(self) -> Path:
        """Create and return the output file of a new deployment, and delete the files of all but the last `_KEPT`."""
        with writing(self._folder, "Make room there"):
            self._folder.mkdir(0o700, exist_ok=True)
            earlier = self._outputs()
            for old in earlier[: 1 - _KEPT]:
                for file in (steps_file(old), cancel_file(old), old):
                    file.unlink(missing_ok=True)
            begun_ms = max([time.time_ns() // 10**6, *(int(old.stem) + 1 for old in earlier)])
            (output := self._folder / f"{begun_ms:015}.txt").touch()
        return output

    def _find_output(self, name: str) -> Path:
        """Return the output file of the deployment `name`, which may be `LATEST`. Raises FarmError if there is none."""
        for output in reversed(self._outputs()):
            if name in (LATEST, output.stem):
                return output
        raise NO_SUCH_DEPLOYMENT.error(me=self._config.me.name)

    async def _show(self, request: Request, deployment: str) -> DeploymentData:
        """Return the steps of a deployment (or of `latest`), skipping the first `after`.

        Waits up to a second for a new step.
        """
        after = Query(request, {"after"}).number("after", int, 0, low=0)
        output = await asyncio.to_thread(self._find_output, deployment)
        until_s = time.monotonic() + _WAIT_S
        while not (steps := (await asyncio.to_thread(OperationRecord.read, output)).steps[after:]):
            if time.monotonic() > until_s:
                is_running = await self._is_running(output)
                steps = (await asyncio.to_thread(OperationRecord.read, output)).steps[after:]  # It may just have ended.
                return DeploymentData(deployment=output.stem, steps=steps, is_running=is_running)
            await asyncio.sleep(2 * _POLL_S)
        return DeploymentData(deployment=output.stem, steps=steps, is_running=not steps[-1]["outcome"])

    async def _cancel(self, deployment: str, body: NoBody) -> Operation:
        """Cancel and undo a deployment, unless it is being published already."""
        output = await asyncio.to_thread(self._find_output, deployment)
        with writing(self._folder, "Make room there"):
            await asyncio.to_thread(cancel_file(output).touch)
        return Operation(accepted=True, text="the deployment is cancelled")
