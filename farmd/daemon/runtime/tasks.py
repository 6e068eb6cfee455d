# SPDX-License-Identifier: Apache-2.0
"""Starts the tasks that need all rights of root, each in a unit of its own, and reports them."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from farmd.base.errors import writing
from farmd.base.files.durable import replace_file
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.provisions import NO_SUCH_TASK
from farmd.base.phrases import last_line_of
from farmd.daemon.runtime.controller import Controller
from farmd.daemon.runtime.routes import ApiRoute, NoBody
from farmd.host import tasks
from farmd.host.launch import LastingProcess, Launcher
from farmd.model.runtime.callers import AccessRole
from farmd.model.tasks import (
    BACKUP_TASK,
    DATABASE_TASK,
    MIGRATION_TASK,
    PACKAGES_TASK,
    REPOSITORY_TASK,
    TaskData,
    task_unit,
)

_MODULES = {PACKAGES_TASK: "farmd.host.installing", DATABASE_TASK: "farmd.modules.databases"}
_MODULES[MIGRATION_TASK] = "farmd.modules.databases.migrating"
_MODULES |= dict.fromkeys((BACKUP_TASK, REPOSITORY_TASK), "farmd.control.operations.backup.tasks")
_DIGEST_FILE = "job.digest"


@dataclass(frozen=True, slots=True, repr=False)
class TaskBody:
    """The job of a task."""

    job: dict[str, Any]


class NodeTasks(Controller):
    """The routes of this node's tasks. A task outlives farmd, but not a boot."""

    name = "tasks"

    def __init__(self, run_dir: Path, launcher: Launcher) -> None:
        super().__init__()
        self.routes = (
            ApiRoute("/v1/tasks/{task}", "Task", self.state, least=AccessRole.ADMIN),
            ApiRoute("/v1/tasks/{task}", "Task", self._start, "PUT", is_command=False),
            ApiRoute("/v1/tasks/{task}", "Task", self._end, "DELETE"),
        )
        self._folder = run_dir / "tasks"
        self._launcher = launcher
        self._one_at_a_time = asyncio.Lock()

    async def _start(self, task: str, body: TaskBody) -> TaskData:
        """Start the task `packages` or `database`, unless one runs. Then the answer's `job` is empty."""
        return await self.start(task, body.job)

    async def _end(self, task: str, body: NoBody) -> TaskData:
        """Kill a task, if it runs."""
        if await self._launcher.runs(_process(task)):
            await self._launcher.end(_process(task))
        return await self.state(task)

    async def start(self, task: str, job: Mapping[str, Any]) -> TaskData:
        """Start `task` with `job`, and return its state. If it is busy, nothing starts, and `job` is empty there."""
        process, folder, digest = _process(task), self._folder / task, ""
        async with self._one_at_a_time:
            if not await self._launcher.runs(process):
                digest = await asyncio.to_thread(_prepare, folder, job)
                await self._launcher.detach(process.unit, process.module, [str(folder)], folder / tasks.LOG_FILE)
        return TaskData(is_running=True, job=digest, result=None, error=None, last_line="")

    async def state(self, task: str) -> TaskData:
        """Return whether a task runs, and its result if it has ended."""
        process, folder = _process(task), self._folder / task
        async with self._one_at_a_time:
            is_running = await self._launcher.runs(process)  # First: it may end at any moment.
            outcome = StateFile.of_type(dict[str, Any], folder / tasks.RESULT_FILE, {}).read()
            return TaskData(
                is_running=is_running,
                job=last_line_of(folder / _DIGEST_FILE),
                result=outcome.get("result"),
                error=outcome.get("error"),
                last_line=last_line_of(folder / tasks.LOG_FILE),
            )


def _process(task: str) -> LastingProcess:
    if task not in _MODULES:
        raise NO_SUCH_TASK.error(task=repr(task), known=list(_MODULES))
    return LastingProcess(task_unit(task), _MODULES[task], ())


def _prepare(folder: Path, job: Mapping[str, Any]) -> str:
    """Write `job` into the task's `folder`, delete the last result, and return the job's digest. Raises FarmError."""
    text = json.dumps(job).encode()
    digest = hashlib.sha256(text).hexdigest()[:16]
    with writing(folder, "Make room there"):
        folder.parent.mkdir(0o700, exist_ok=True)
        folder.mkdir(0o700, exist_ok=True)
        (folder / tasks.RESULT_FILE).unlink(missing_ok=True)
        replace_file(folder / tasks.JOB_FILE, text)
        replace_file(folder / _DIGEST_FILE, digest.encode())
    return digest
