# SPDX-License-Identifier: Apache-2.0
"""Receives applications' archives, and begins their deployments. These are the only routes for an application's token.

farmd only stores an archive. The operation (`farmd.control.operations.apps.deploy`) unpacks it, once all of it has
arrived.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from functools import partial
from pathlib import Path
from typing import Any, Literal

from starlette.requests import ClientDisconnect, Request

from farmd.base.errors import writing
from farmd.base.findings.catalogue import uploads
from farmd.base.findings.catalogue.accounts import NOT_AN_APPLICATION
from farmd.base.phrases import in_bytes
from farmd.base.privacy import unmarked
from farmd.base.terminal import map_texts, printable_line
from farmd.config import stacks
from farmd.config.app.value_types import is_app_name
from farmd.daemon.planned_work.operations import Operations
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.routes import ApiRoute, Query
from farmd.model.answers import Operation, StepData
from farmd.model.operations import OperationPhase, OperationRecord
from farmd.model.rolling import APP_CHECK_S, ReleaseOrder
from farmd.model.runtime.callers import AccessRole
from farmd.model.uploads import UPLOAD_BYTES, UPLOAD_OPTIONS, UPLOAD_S, UploadedDeploymentData

_KIND, _STACK_KIND = "application", "compose"
_SPARE_BYTES = 256 << 20
"""An upload leaves so much of the disk to farmd's other files."""
_LONGEST_NOTE = 200
_SWEEP_S = 2.0


class Uploads(Controller):
    """The routes for uploads. Its steps delete the archives that nothing needs, as after a crash."""

    name = "uploads"

    def __init__(self, state_dir: Path, me: str, operations: Operations) -> None:
        super().__init__()
        path, kind = "/v1/applications/{application}", "UploadedDeployment"
        route = partial(ApiRoute, least=AccessRole.ADMIN, takes_deploy_tokens=True)
        self.routes = (
            route(f"{path}/upload", "Operation", self._ask),
            route(f"{path}/deployments", kind, self._receive, "POST"),
            route(f"{path}/deployments/{{deployment}}", kind, self._show),
        )
        self._folder, self._me, self._operations = state_dir / "uploads", me, operations
        self._arriving: dict[str, Path] = {}
        """By application: the folder into which an archive is being received."""

    async def step(self) -> StepResult:
        """Delete the archives that neither arrive nor belong to an operation that waits or runs."""
        folders = await asyncio.to_thread(lambda: list(self._folder.glob("*")))
        pending = [record for record in self._operations.book.open if _is_upload(record) and record.is_pending]
        needed = {*self._arriving.values(), *(Path(record.order["archive"]).parent for record in pending)}
        for folder in set(folders) - needed:
            await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
        return StepResult(again_s=_SWEEP_S if needed else None)

    async def _ask(self, request: Request, application: str) -> Operation:
        """Say whether an archive of so many `bytes` would be taken now."""
        await self._require_room(application, Query(request, {"bytes"}).number("bytes", int, 0, low=0))
        return Operation(accepted=True, text="the archive may be sent")

    async def _require_room(self, application: str, size: int) -> None:
        """Raise FarmError unless this node would take an archive of `size` bytes for `application`."""
        if not is_app_name(application):
            raise NOT_AN_APPLICATION.error(text=repr(application))
        if not size:
            raise uploads.UPLOAD_EMPTY.error()
        if size > UPLOAD_BYTES:
            raise uploads.UPLOAD_TOO_LARGE.error(size=in_bytes(size), most=in_bytes(UPLOAD_BYTES))
        if (await asyncio.to_thread(shutil.disk_usage, self._folder.parent)).free < size + _SPARE_BYTES:
            raise uploads.UPLOAD_WITHOUT_ROOM.error(me=self._me, folder=self._folder.parent)
        if application in self._arriving:
            raise uploads.UPLOAD_UNDER_WAY.error(me=self._me, application=application)

    async def _receive(self, request: Request, application: str) -> UploadedDeploymentData:
        """Store the archive that is the request's body, and begin to deploy it."""
        from farmd.control.operations.apps.deploy import AppOrder  # Most nodes never need these.
        from farmd.control.operations.compose.deploy import StackOrder

        release, caller = _release_order(request), request.state.caller
        length = request.headers.get("content-length", "")
        is_chunked = "transfer-encoding" in request.headers  # Its length would not bind it.
        await self._require_room(application, int(length) if length.isdecimal() and not is_chunked else 0)
        folder = self._arriving[application] = self._folder / f"{application}-{os.urandom(8).hex()}"
        try:
            await self._store(request, archive := folder / "archive")
            is_stack = await asyncio.to_thread(stacks.release_folder(application).exists)
            kind, make_order = (_STACK_KIND, StackOrder) if is_stack else (_KIND, AppOrder)
            order = make_order(application, release, is_restricted=bool(caller.application), archive=str(archive))
            record = await self._operations.begin(kind, order, caller.account)
        finally:
            del self._arriving[application]
            self.wake()
        return UploadedDeploymentData(deployment=record.ident, steps=[], result="")

    async def _store(self, request: Request, archive: Path) -> None:
        """Write the body of `request` to the new file `archive`. Raises FarmError unless all of it arrives in time."""
        try:
            async with asyncio.timeout(UPLOAD_S):
                with writing(self._folder, "Make room there"):
                    await asyncio.to_thread(self._folder.mkdir, 0o700, exist_ok=True)
                    await asyncio.to_thread(archive.parent.mkdir)
                    with await asyncio.to_thread(archive.open, "xb") as file:
                        async for piece in request.stream():
                            await asyncio.to_thread(file.write, piece)
        except TimeoutError:
            raise uploads.UPLOAD_TOO_SLOW.error(within_min=UPLOAD_S / 60) from None
        except ClientDisconnect:
            raise uploads.UPLOAD_CUT_OFF.error() from None

    async def _show(self, request: Request, application: str, deployment: str) -> UploadedDeploymentData:
        """Return the steps of an uploaded archive's deployment after the first `after`. Waits a second for one."""
        after = Query(request, {"after"}).number("after", int, 0, low=0)
        record = self._operations.book.find(deployment) if deployment.isdecimal() else None
        if record is None or not _is_upload(record) or record.order["name"] != application:
            subject = {"deployment": printable_line(deployment), "application": printable_line(application)}
            raise uploads.NO_SUCH_UPLOAD.error(me=self._me, **subject)
        # The last step is logged after the record has ended. A later run only undoes, and its steps are left out.
        steps = (await self._operations.progress(deployment, 1, after))["steps"] if record.run == 1 else []
        result: Literal["", "done", "failed"] = ""
        if steps and steps[-1]["outcome"]:
            result = "done" if steps[-1]["outcome"] == "done" else "failed"
        elif not steps and not record.is_pending:
            result = "done" if record.phase is OperationPhase.DONE else "failed"
        elif record.run > 1 or record.leader != self._me:
            await asyncio.sleep(1)
        return UploadedDeploymentData(
            deployment=deployment, steps=[_for_application(step) for step in steps], result=result
        )


def _is_upload(record: OperationRecord) -> bool:
    return record.kind in (_KIND, _STACK_KIND) and bool(record.order.get("archive"))


def _release_order(request: Request) -> ReleaseOrder:
    """Return the order for a deployment with the options in the query of `request`. Raises BadRequest."""
    query = Query(request, {"note", *UPLOAD_OPTIONS})
    options: dict[str, Any] = {"check_timeout_seconds": APP_CHECK_S}
    for name, (least, greatest) in UPLOAD_OPTIONS.items():
        if name in request.query_params:
            options[name] = query.number(name, int, 0, low=least, high=greatest)
    return ReleaseOrder(note=printable_line(request.query_params.get("note", ""))[:_LONGEST_NOTE], **options)


def _for_application(step: StepData) -> StepData:
    """Return `step` so that the application's token sees the output of its own commands.

    The API hides all other quoted output from it, such as that of a neighbour's check.
    """
    return map_texts(unmarked, step) if step["step"] == "output" else step
