# SPDX-License-Identifier: Apache-2.0
"""A node's part in `farmctl patch`: running the rolling operation, and the patch command on this node.

Each of the two runs in a systemd unit that outlasts farmd.
"""

from __future__ import annotations

import asyncio
import re
import time
from contextlib import suppress
from pathlib import Path

from starlette.requests import Request

from farmd.base.clock import boot_id, utc_text
from farmd.base.errors import writing
from farmd.config.farm.values import FarmConfig
from farmd.daemon.admin.deployments import start_operation
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.routes import ApiRoute, NoBody, Query
from farmd.findings.catalogue import patching
from farmd.findings.catalogue.api import WITHIN_OUT_OF_RANGE
from farmd.host.launch import LastingProcess, Launcher, SystemdUnits
from farmd.model.answers import Operation
from farmd.model.patching import PatchData, PatchJobData, PatchOrder, PatchRecord
from farmd.model.runtime.callers import AccessRole
from farmd.operations.patch_record import RECORD, read_record, write_record
from farmd.operations.record import OperationRecord, cancel_file, is_operation_running, text_in

_OPERATION = LastingProcess("farm-patch", "farmd.operations", ())
_JOB = LastingProcess("farm-patch-job", "farmd.host.recorded_command", ())
_POLL_S = 1.0
_SHOWN_S = 24 * 3600
"""A patch that has stopped is a warning for this long. Somebody may have done the rest by hand."""
_KEPT_S = 90 * 24 * 3600
_PIECE_BYTES = 64 << 10


class Patching(Controller):
    """Starts, resumes and reports patches. All routes need an admin: commands run as root, and may print secrets."""

    name = "patch"

    def __init__(self, config: FarmConfig, launcher: Launcher, emit: EmitEvent) -> None:
        super().__init__(emit)
        self.routes = (
            ApiRoute("/v1/patch", "Patch", self._show, "GET", AccessRole.ADMIN),
            ApiRoute("/v1/patch", "Operation", self._begin, "POST"),
            ApiRoute("/v1/patch/resume", "Operation", self._resume, "POST"),
            ApiRoute("/v1/patch/cancel", "Operation", self._cancel, "POST"),
            ApiRoute("/v1/patch/forget", "Operation", self._forget, "POST"),
            ApiRoute("/v1/patch/jobs/{job}", "PatchJob", self._show_job, "GET", AccessRole.ADMIN),
            ApiRoute("/v1/patch/jobs/{job}", "Operation", self._start_job, "PUT"),
        )
        self._config = config
        self._launcher = launcher
        self._folder = config.state_dir / "patch"
        self._one_at_a_time = asyncio.Lock()
        self._may_go_on = True

    async def step(self) -> StepResult:
        """Resume a `farmctl patch` run that has rebooted this node, and report one that is under way or has stopped.

        Only farmd's first step resumes. A stopped run is a warning for `_SHOWN_S` seconds.
        """
        async with self._one_at_a_time:
            record = await asyncio.to_thread(read_record, self._folder)
            if record is None or record.is_done:
                return StepResult()
            has_rebooted = record.node == self._config.me.name and record.old_boot not in ("", boot_id())
            if self._may_go_on and has_rebooted and not record.failure and not await self._is_running():
                await self._launch_operation(keeps_cancel=True)  # A Ctrl-C during this node's step still holds.
            self._may_go_on = False
            if await self._is_running():
                return StepResult([patching.PATCH_UNDER_WAY(by=record.by, turn=record.node)], again_s=_POLL_S)
            record = await asyncio.to_thread(read_record, self._folder) or record  # It may just have ended.
        if record.is_done or (left_s := await asyncio.to_thread(self._warning_left_s)) <= 0:
            return StepResult()
        if record.node == self._config.me.name and record.old_boot == boot_id() and not record.failure:
            return StepResult()  # The shutdown has ended the operation.
        cause = record.failure or "it was cut off"
        return StepResult([patching.PATCH_STOPPED(by=record.by, turn=record.node, cause=cause)], again_s=left_s)

    def _warning_left_s(self) -> float:
        """Return how many more seconds a stopped patch is shown as a warning; zero or less if no longer."""
        return (self._folder / RECORD).stat().st_mtime + _SHOWN_S - time.time()

    # -- the operation ----------------------------------------------------------------------------------------------

    async def _begin(self, request: Request, body: PatchOrder) -> Operation:
        """Begin to patch one node after the other."""
        if not (body.command.strip() or body.reboot):
            raise patching.PATCH_USAGE.error()
        if (least_s := min(body.within_seconds, body.healthy_within_seconds)) < 0:
            raise WITHIN_OUT_OF_RANGE.error(within_s=least_s)
        async with self._one_at_a_time:
            if await self._is_running():
                raise patching.PATCH_RUNS.error(node=self._config.me.name)
            await asyncio.to_thread(self._store_new_patch, PatchRecord(body, request.state.caller.account, utc_text()))
            await self._launch_operation()
        return Operation(accepted=True, text="the nodes are patched one after the other")

    def _store_new_patch(self, record: PatchRecord) -> None:
        """Store `record` as the state of a new `farmctl patch` run, and delete files older than `_KEPT_S`.

        The nodes that the previous run left drained are copied into `record`.
        """
        if last := read_record(self._folder):  # Such as the same patch with a mistyped command.
            record.drained = last.drained
        self._prepare_folder()
        write_record(self._folder, record)

    async def _resume(self, body: NoBody) -> Operation:
        """Resume a patch that has stopped."""
        async with self._one_at_a_time:
            if (record := await asyncio.to_thread(read_record, self._folder)) is None:
                raise patching.NO_PATCH.error()
            if not record.is_done and not await self._is_running():
                await self._launch_operation()
        return Operation(accepted=True, text="the patch goes on")

    async def _cancel(self, body: NoBody) -> Operation:
        """Stop the patch before it goes on to the next node."""
        with writing(self._folder, "Make room there"):
            await asyncio.to_thread(cancel_file(self._folder / RECORD).touch)
        return Operation(accepted=True, text="the patch stops when this node has had its turn")

    async def _forget(self, body: NoBody) -> Operation:
        """Delete the record of a stopped patch, because a patch begun on another node has replaced it."""
        async with self._one_at_a_time:
            if await self._is_running():
                raise patching.PATCH_RUNS.error(node=self._config.me.name)
            with writing(self._folder, "See `df`"):
                await asyncio.to_thread((self._folder / RECORD).unlink, missing_ok=True)
        self.wake()
        return Operation(accepted=True, text="the patch is forgotten")

    async def _launch_operation(self, *, keeps_cancel: bool = False) -> None:
        """Start the process that patches one node after the other, with a new output file.

        An earlier request to cancel is dropped, unless `keeps_cancel`.
        """

        def new_output() -> Path:
            """Create and return the next numbered output file; delete an earlier request to cancel, unless
            `keeps_cancel`.
            """
            with writing(self._folder, "Make room there"):
                if not keeps_cancel:
                    cancel_file(self._folder / RECORD).unlink(missing_ok=True)
                number = max((int(old.stem) for old in self._outputs()), default=0) + 1
                (output := self._folder / f"{number:06}.txt").touch()
            return output

        output = await asyncio.to_thread(new_output)
        await start_operation(
            self._launcher, _OPERATION.unit, self._config.api_socket, output, ["patch", str(self._folder)]
        )
        self.wake()

    def _outputs(self) -> list[Path]:
        """Return the output files of the patch operation's runs, oldest first."""
        return sorted(self._folder.glob("*.txt"))

    async def _is_running(self) -> bool:
        """Return whether the patch operation's process is running on this node."""
        is_locked = await asyncio.to_thread(lambda: any(map(is_operation_running, self._outputs()[-1:])))
        return is_locked or await self._launcher.runs(_OPERATION)

    async def _show(self, request: Request) -> PatchData:
        """Return the last patch that was begun on this node, with the steps of its latest run.

        If the query's `run` names that run, its first `after` steps are left out.
        """
        query = Query(request, {"run", "after"})
        async with self._one_at_a_time:
            record = await asyncio.to_thread(read_record, self._folder)
            is_running = record is not None and (await self._is_running() or (self._may_go_on and not record.is_done))
            outputs = await asyncio.to_thread(self._outputs)
        run, steps = "", []
        for output in outputs[-1:]:
            run = output.stem
            after = query.number("after", int, 0, low=0) if request.query_params.get("run") == run else 0
            steps = (await asyncio.to_thread(OperationRecord.read, output)).steps[after:]
        return PatchData(
            begun_at=record.begun_at if record else "",
            is_done=bool(record and record.is_done),
            is_running=is_running,
            drained=record.drained if record else [],
            run=run,
            steps=steps,
            boot=boot_id(),
            can_reboot=isinstance(self._launcher, SystemdUnits),
        )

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

    def _write_script(self, script: Path, command: str) -> None:
        """Write `command` into the file `script`, creating the patch folder if needed."""
        self._prepare_folder()
        with writing(self._folder, "Make room there"):
            script.write_text(f"{command}\n", errors="surrogateescape")

    def _prepare_folder(self) -> None:
        """Create the patch folder if it is missing, and delete the files in it that are older than `_KEPT_S`."""
        with writing(self._folder, "Make room there"):
            self._folder.mkdir(0o700, exist_ok=True)
            for file in self._folder.iterdir():
                if file.stat().st_mtime < time.time() - _KEPT_S:
                    file.unlink()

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
