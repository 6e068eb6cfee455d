# SPDX-License-Identifier: Apache-2.0
"""A node's part in `farmctl patch`: runs its command in a unit that outlasts farmd, and has the routes `/v1/patch`."""

from __future__ import annotations

import asyncio
import re
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from starlette.requests import Request

from farmd.base.clock import boot_id, utc_text
from farmd.base.errors import writing
from farmd.base.findings.catalogue import patching
from farmd.config.farm.values import FarmConfig
from farmd.control.operations.record import OperationLog, text_in
from farmd.daemon.planned_work.former_records import former_patch
from farmd.daemon.planned_work.operations import Operations
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.routes import ApiRoute, Query
from farmd.host.launch import LastingProcess, Launcher, SystemdUnits
from farmd.model.answers import Operation
from farmd.model.operations import OperationPhase
from farmd.model.patching import PatchData, PatchJobData
from farmd.model.runtime.callers import AccessRole

_JOB = LastingProcess("farm-patch-job", "farmd.host.recorded_command", ())
_KEPT_S = 90 * 24 * 3600
_PIECE_BYTES = 64 << 10


class Patching(Controller):
    """Runs the commands of patches. All routes need an admin: commands run as root, and may print secrets."""

    name = "patch"

    def __init__(self, config: FarmConfig, launcher: Launcher, operations: Operations) -> None:
        super().__init__()
        self.routes = (
            ApiRoute("/v1/patch", "Patch", self._show, "GET", AccessRole.ADMIN),
            ApiRoute("/v1/patch/jobs/{job}", "PatchJob", self._show_job, "GET", AccessRole.ADMIN),
            ApiRoute("/v1/patch/jobs/{job}", "Operation", self._start_job, "PUT"),
            ApiRoute("/v1/patch/jobs/{job}", "Operation", self._end_job, "DELETE"),
        )
        self._config = config
        self._launcher = launcher
        self._operations = operations
        self._folder = config.state_dir / "patch"
        self._one_at_a_time = asyncio.Lock()

    async def step(self) -> StepResult:
        """Adopt the last patch of release 43bfc5d9, unless a later patch is known."""
        former = await asyncio.to_thread(former_patch, self._folder, self._config.me.name)
        if former is not None and (self._operations.book.find("patch") or former).ident <= former.ident:
            self._operations.book.merge(former)
            self._operations.wake()
        return StepResult()

    async def _show(self, request: Request) -> PatchData:
        """Return the last patch if this node runs it or has run it, with the steps of its latest run.

        If the query's `run` names that run, its first `after` steps are left out.
        """
        query, me = Query(request, {"run", "after"}), self._config.me.name
        data = PatchData(
            begun_at="",
            is_done=False,
            is_running=False,
            drained=[],
            run="",
            steps=[],
            boot=boot_id(),
            can_reboot=isinstance(self._launcher, SystemdUnits),
        )
        record = self._operations.book.find("patch")
        if record is None or record.leader != me:
            return data
        former_logs = [] if record.run else sorted(await asyncio.to_thread(list, self._folder.glob("*.txt")))
        log = former_logs[-1] if former_logs else self._operations.log_of(record)
        after = query.number("after", int, 0, low=0) if request.query_params.get("run") == log.stem else 0
        data["begun_at"] = utc_text(datetime.fromtimestamp(int(record.ident) / 1000, UTC))
        data["is_done"], data["is_running"] = record.phase is OperationPhase.DONE, record.is_running
        data["drained"], data["operation"] = record.state.get("drained", []), record.ident
        data["run"], data["steps"] = log.stem, (await asyncio.to_thread(OperationLog.read, log)).steps[after:]
        return data

    # -- this node's command ----------------------------------------------------------------------------------------

    def _script_path(self, job: str) -> Path:
        """Return the path of the shell script of the patch job `job`. Raises FarmError if the id is malformed."""
        if not re.fullmatch(r"[0-9a-f]{1,32}", job):
            raise patching.NO_SUCH_PATCH_JOB.error(job=repr(job), me=self._config.me.name)
        return self._folder / f"job-{job}.sh"

    async def _start_job(self, job: str, *, command: str = "", reboot: bool = False) -> Operation:
        """Run `command` as root, or reboot. A repeated request does nothing."""
        script = self._script_path(job)
        if reboot and not isinstance(self._launcher, SystemdUnits):  # In a lab it would hit the whole machine.
            raise patching.CANNOT_REBOOT.error(node=self._config.me.name)
        async with self._one_at_a_time:
            if not await asyncio.to_thread(script.exists):
                if await self._launcher.runs(_JOB):
                    raise patching.PATCH_RUNS.error(node=self._config.me.name)
                await asyncio.to_thread(self._write_script, script, "systemctl reboot" if reboot else command)
                words = [str(script), str(script.with_suffix(".status"))]
                await self._launcher.detach(_JOB.unit, _JOB.module, words, script.with_suffix(".log"))
        return Operation(accepted=True, text=f"{self._config.me.name} {'reboots' if reboot else 'runs the command'}")

    async def _end_job(self, job: str) -> Operation:
        """Kill a patch's command with all its processes, if it still runs."""
        script = self._script_path(job)
        async with self._one_at_a_time:
            has_begun = await asyncio.to_thread(script.exists)
            if has_begun and not await asyncio.to_thread(script.with_suffix(".status").exists):
                await self._launcher.end(_JOB)
        return Operation(accepted=True, text=f"the command on {self._config.me.name} has ended")

    def _write_script(self, script: Path, command: str) -> None:
        """Write `command` into the file `script`, and delete the files beside it that are older than `_KEPT_S`."""
        with writing(self._folder, "Make room there"):
            self._folder.mkdir(0o700, exist_ok=True)
            for file in self._folder.iterdir():
                if file.stat().st_mtime < time.time() - _KEPT_S:
                    file.unlink()
            script.write_text(f"{command}\n", errors="surrogateescape")

    async def _show_job(self, request: Request, job: str) -> PatchJobData:
        """Return the state of a patch command, and the complete lines of its output from `offset` on."""
        script, offset = self._script_path(job), Query(request, {"offset"}).number("offset", int, 0, low=0)
        async with self._one_at_a_time:
            if not await asyncio.to_thread(script.exists):
                raise patching.NO_SUCH_PATCH_JOB.error(job=job, me=self._config.me.name)
            is_running = await self._launcher.runs(_JOB)
        status = (await asyncio.to_thread(text_in, script.with_suffix(".status"))).strip()
        output = await asyncio.to_thread(_read_lines, script.with_suffix(".log"), offset, is_whole=not is_running)
        return PatchJobData(
            is_running=is_running,
            status=int(status) if status.isdigit() and not is_running else None,
            lines=output.decode(errors="replace").splitlines(),
            offset=offset + len(output),
        )


def _read_lines(log: Path, offset: int, *, is_whole: bool) -> bytes:
    """Return up to `_PIECE_BYTES` of the file `log` from byte `offset` on; nothing if it cannot be read.

    `is_whole` says that the writer has ended. Otherwise an unfinished last line is left for a later call, unless the
    piece has its full size.
    """
    piece = b""
    with suppress(OSError), log.open("rb") as file:
        file.seek(offset)
        piece = file.read(_PIECE_BYTES)
    return piece if is_whole or len(piece) == _PIECE_BYTES else piece[: piece.rfind(b"\n") + 1]
