# SPDX-License-Identifier: Apache-2.0
"""A node's part in a restore: starts the tasks that move the data, and reports them."""

from __future__ import annotations

import asyncio
import json
import re
from pathlib import Path
from typing import Any

from farmd.base.errors import writing
from farmd.base.files.durable import replace_file
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.restoring import NO_SUCH_RESTORE_TASK
from farmd.base.phrases import last_line_of
from farmd.base.places import NEW_NODE
from farmd.daemon.runtime.controller import Controller
from farmd.daemon.runtime.routes import ApiRoute
from farmd.host import restore_tasks
from farmd.host.launch import LastingProcess, Launcher
from farmd.model.answers import Operation
from farmd.model.restore import RestoreTask, RestoreTaskData
from farmd.model.runtime.callers import AccessRole


class RestoreRoutes(Controller):
    """The routes of a restore's tasks. They need an admin: the command runs as root, and may print secrets."""

    name = "restores"

    def __init__(self, state_dir: Path, launcher: Launcher) -> None:
        super().__init__()
        self.routes = (
            ApiRoute("/v1/restores/{restore}/{task}", "RestoreTask", self._show, least=AccessRole.ADMIN),
            ApiRoute("/v1/restores/{restore}/{task}", "Operation", self._start, "PUT"),
            ApiRoute("/v1/awaited-paths", "Operation", self._await_paths, "PUT"),
        )
        self._folder = state_dir / "restores"
        self._launcher = launcher
        self._one_at_a_time = asyncio.Lock()

    async def _start(self, restore: str, task: str, *, job: dict[str, Any] | None = None) -> Operation:
        """Start a task of a restore, unless it runs. The restore's other tasks are ended first."""
        wanted, folder = _parse_task(restore, task), self._folder / restore
        async with self._one_at_a_time:
            if not await self._launcher.runs(_process(restore, wanted)):
                for other in RestoreTask:
                    if await self._launcher.runs(_process(restore, other)):
                        await self._launcher.end(_process(restore, other))
                await asyncio.to_thread(_prepare, folder, wanted, job)
                process = _process(restore, wanted)
                await self._launcher.detach(process.unit, process.module, [str(folder), task], folder / "errors")
        return Operation(accepted=True, text=f"the task {task} of the restore {restore} runs")

    async def _await_paths(self, *, paths: list[str]) -> Operation:
        """Keep the modules that the next change adds from starting until these shared paths have a version."""
        mark = self._folder.with_name(NEW_NODE)
        with writing(mark, "Make room there"):
            await asyncio.to_thread(replace_file, mark, "\n".join(map(str, paths)).encode())
        return Operation(accepted=True, text="new modules wait for their files")

    async def _show(self, restore: str, task: str) -> RestoreTaskData:
        """Return whether a task of a restore runs, and its result if it has ended."""
        wanted, folder = _parse_task(restore, task), self._folder / restore
        async with self._one_at_a_time:
            is_running = await self._launcher.runs(_process(restore, wanted))  # First: it may end at any moment.
            result = await asyncio.to_thread(_read_result, folder, wanted)
        log = restore_tasks.LOG_FILE if is_running else "errors"
        return RestoreTaskData(
            is_running=is_running,
            outcome=result.get("outcome"),
            error=result.get("error"),
            last_line=await asyncio.to_thread(last_line_of, folder / log),
        )


def _parse_task(restore: str, task: str) -> RestoreTask:
    """Return the task named `task`. Raises NotFound if there is none, or if `restore` is unfit for a unit."""
    if task not in tuple(RestoreTask) or not re.fullmatch(r"\w[\w.-]{0,120}", restore, re.ASCII):
        raise NO_SUCH_RESTORE_TASK.error(task=repr(f"{restore}/{task}"))
    return RestoreTask(task)


def _process(restore: str, task: RestoreTask) -> LastingProcess:
    return LastingProcess(f"farm-restore-{restore}-{task}.service", restore_tasks.__name__, ())


def _prepare(folder: Path, task: RestoreTask, job: dict[str, Any] | None) -> None:
    """Write any `job` into the restore's `folder`, and delete an earlier result of `task`. Raises FarmError."""
    with writing(folder, "Make room there"):
        folder.parent.mkdir(0o700, exist_ok=True)
        folder.mkdir(0o700, exist_ok=True)
        if job is not None:
            replace_file(folder / restore_tasks.JOB_FILE, json.dumps(job).encode())
        restore_tasks.result_file(folder, task).unlink(missing_ok=True)


def _read_result(folder: Path, task: RestoreTask) -> dict[str, Any]:
    """Return the result of `task` in the restore's `folder`; empty if it has left none."""
    return StateFile.of_type(dict[str, Any], restore_tasks.result_file(folder, task), {}).read()
