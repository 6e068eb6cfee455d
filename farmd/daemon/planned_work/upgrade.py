# SPDX-License-Identifier: Apache-2.0
"""Receives the package of another farmd version, and installs it on this node with `upgrade-server`."""

from __future__ import annotations

import asyncio
import base64
import binascii
import hashlib
import platform
import shutil
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from starlette.requests import Request

from farmd import __version__
from farmd.base.clock import utc_of_s
from farmd.base.errors import writing
from farmd.base.findings.catalogue.admin import (
    NOT_INSTALLED_FROM_PACKAGE,
    PACKAGE_DAMAGED,
    PACKAGE_DOES_NOT_FIT,
    UPGRADE_FAILED,
    UPGRADE_RUNNING,
)
from farmd.base.findings.catalogue.api import DATA_NOT_BASE64, OFFSET_OUT_OF_RANGE
from farmd.base.findings.catalogue.tools import NO_NODES_TO_ASK
from farmd.control.install import layout, package
from farmd.control.install.layout import Kind
from farmd.control.operations.record import OperationLog, is_operation_running, text_in
from farmd.daemon.planned_work.operations import Operations
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.routes import ApiRoute
from farmd.host import command, systemd
from farmd.model.operations import UpgradeOrder
from farmd.model.plans import ChangePlan, Consent, PlanStep

_SCRIPT = layout.HOME / "upgrade-server"
_SUMS = Path("/var/lib/dpkg/info/farmd.md5sums")
"""Checksums of the installed package's files."""
_MOST_BYTES = 200 << 20
_PIECE_BYTES = 1 << 20
UNIT = "farm-upgrade"
_ALL, _PROGRESS = "all.package", "progress"
"""The uploaded package for an upgrade of all servers, and the output of the latest such upgrade."""
_POLL_S = 5.0
_COMING = "coming.package"
"""The file for an upload. It is not the file being installed, because two administrators may upgrade at once."""


@dataclass(frozen=True, slots=True)
class PieceBody:
    """A piece of a package, in base64."""

    MOST_BYTES = _PIECE_BYTES
    offset: int
    data: str


class PackageUpgrade(Controller):
    """Installs a package that an administrator sends."""

    def __init__(self, state_dir: Path, operations: Operations | None, emit: EmitEvent) -> None:
        """Declare the routes. `operations` is None on a server that is in no cluster."""
        super().__init__(emit)
        self.name, self.every_s = "upgrade", _POLL_S
        self.routes = (
            ApiRoute("/v1/upgrade", "Upgrade", self._show),
            ChangeRoute("/v1/upgrade", "Upgrade", self._begin),
            ApiRoute("/v1/upgrade/package", "Upgrade", self._take, "POST", is_command=False),
        )
        self._folder = state_dir / "upgrade"
        self._operations = operations
        self._seen_at: str | None = None
        """Modification time of the progress file when the last upgrade ended, or farmd started: no
        event is due for it.
        """

    async def step(self) -> StepResult:
        """Emit an event when an upgrade of all nodes that this node has run has ended."""
        if self._seen_at is None:
            self._seen_at = self._progress_changed_at()
        elif self._progress_changed_at() != self._seen_at and not await self._upgrades_all():
            self._seen_at = self._progress_changed_at()
            self._emit_end(OperationLog.read(self._folder / _PROGRESS))
        return StepResult()

    async def _upgrades_all(self) -> bool:
        return await asyncio.to_thread(is_operation_running, self._folder / _PROGRESS)

    def _emit_end(self, record: OperationLog) -> None:
        """Emit `upgrade.ended` with the result in `record`, or with its last line of output if the upgrade was killed.

        No event is emitted if there is neither.
        """
        if end := record.end:
            self._emit("upgrade.ended", end["text"], {"outcome": end["outcome"]})
        elif text := record.text.strip():  # It was killed.
            self._emit("upgrade.ended", text.splitlines()[-1])

    async def _show(self) -> Mapping[str, Any]:
        """Return this node's installed version, and the progress of its upgrade and of one of all nodes begun here.

        `files` tells packages apart that were built under one version. `kind` and `architecture` say which one fits.
        """
        version, files = await _installed_version()
        record = OperationLog.read(self._folder / _PROGRESS)
        return {
            "version": version,
            "files": files,
            "kind": layout.installed_kind() or "",
            "architecture": platform.machine(),
            "runs": systemd.present() and (await systemd.show(UNIT)).runs,
            "state": text_in(self._folder / "state").strip(),
            "state_age_s": self._state_age_s(),
            "of_all": record.text.strip(),
            "steps": record.steps,
            "of_all_at": self._progress_changed_at(),
        }

    def _state_age_s(self) -> int:
        """Return the seconds since the upgrade's state file last changed, or 0 if there is no such file."""
        try:
            return abs(round(time.time() - (self._folder / "state").stat().st_mtime))
        except OSError:
            return 0

    def _progress_changed_at(self) -> str:
        """Return the UTC time at which the upgrade of all nodes last wrote its progress, or "" if it never has."""
        try:
            return utc_of_s((self._folder / _PROGRESS).stat().st_mtime)
        except OSError:
            return ""

    async def _take(self, body: PieceBody) -> Mapping[str, Any]:
        """Write one piece of an uploaded package to the disk."""
        offset = body.offset
        try:
            data = base64.b64decode(body.data, validate=True)
        except binascii.Error as error:
            raise DATA_NOT_BASE64.error() from error
        if not 0 <= offset <= _MOST_BYTES:
            raise OFFSET_OUT_OF_RANGE.error(offset=offset)
        with writing(self._folder / _COMING, "See `df`, then try it again"):
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            with (self._folder / _COMING).open("r+b" if offset else "wb") as file:
                file.seek(offset)
                file.write(data)
        return {"version": "", "state": "receiving"}

    async def _begin(self, request: Request, consent: Consent, *, sha256: str, everywhere: bool = False) -> Prepared:
        """Start to install the uploaded package on this node, or with `everywhere` on one node after the other.

        farmd is restarted soon after.
        """
        if await self._needs_package_of_all() if everywhere else systemd.present() and (await systemd.show(UNIT)).runs:
            raise UPGRADE_RUNNING.error()
        await asyncio.to_thread(self._check_package_fits)
        await asyncio.to_thread(self._verified_package, sha256)
        if not everywhere:
            step = PlanStep("install", "This node installs the package, and goes back if it has a new problem")
            plan = ChangePlan("Upgrade farmd on this node", (step,), basis=sha256)
            return Prepared(plan, partial(self._install_here, sha256))
        if self._operations is None:
            raise NO_NODES_TO_ASK.error()
        order = UpgradeOrder([str(self._folder / _ALL)])
        of_all = await self._operations.prepare("upgrade", order, request.state.caller, consent, lambda _: {})

        async def install_everywhere() -> Mapping[str, Any]:
            await asyncio.to_thread(lambda: self._verified_package(sha256).rename(self._folder / _ALL))
            await of_all.run()
            return await self._report_begun(sha256, " on all nodes")

        return Prepared(of_all.plan, install_everywhere)

    async def _needs_package_of_all(self) -> bool:
        """Return whether an upgrade of all nodes runs here or waits, whose package another one would replace."""
        records = self._operations.book.open if self._operations else ()
        return any(record.kind == "upgrade" and record.is_waiting for record in records) or await self._upgrades_all()

    async def _install_here(self, sha256: str) -> Mapping[str, Any]:
        words = await asyncio.to_thread(self._prepare_node_upgrade, sha256)
        await _run(*systemd.detached(words, "farmd: another version is installed", UNIT))
        return await self._report_begun(sha256, "")

    async def _report_begun(self, sha256: str, where: str) -> Mapping[str, Any]:
        self._emit("upgrade.begun", f"another version of farmd is being installed{where} (SHA-256 {sha256[:12]}...)")
        return {"version": (await _installed_version())[0], "state": "starting"}

    def _prepare_node_upgrade(self, sha256: str) -> list[str]:
        """Put the uploaded package and the upgrade script in place, and return the command that upgrades this node.

        Also sets the upgrade's state file to "starting". Raises Refused unless the package's checksum is `sha256`.
        """
        kind = layout.installed_kind()
        self._verified_package(sha256).rename(self._folder / f"new.{kind}")
        script = self._folder / _SCRIPT.name
        shutil.copy(_SCRIPT, script)
        (self._folder / "state").write_text("starting\n")
        return ["/bin/sh", str(script), str(self._folder), str(kind)]

    def _verified_package(self, sha256: str) -> Path:
        """Return the path of the uploaded package. Raises Refused unless its checksum is `sha256`.

        The caller must move the file away at once, because another upload may begin.
        """
        file = self._folder / _COMING
        if not file.exists() or hashlib.sha256(file.read_bytes()).hexdigest() != sha256:
            raise PACKAGE_DAMAGED.error()
        return file

    def _check_package_fits(self) -> None:
        """Raise Refused unless the uploaded package fits this node's kind of installation and its architecture."""
        file, kind, architecture = self._folder / _COMING, layout.installed_kind(), platform.machine()
        uploaded = package.read(file.read_bytes() if file.exists() else b"", "the file")
        if not systemd.present() or kind not in (Kind.DEB, Kind.RPM):
            remedy = package.WITH_PIPX if kind is Kind.WHEEL else "Upgrade it by hand"
            raise NOT_INSTALLED_FROM_PACKAGE.error(remedy=remedy)
        if (uploaded.kind, uploaded.architecture) != (kind, architecture):
            raise PACKAGE_DOES_NOT_FIT.error(
                given=uploaded.kind,
                built_for=uploaded.architecture or "another architecture",
                needed=kind,
                architecture=architecture,
            )


async def _installed_version() -> tuple[str, str]:
    """Return the installed version of farmd, and the checksum (`Package.files`) of its package.

    The checksum is "" unless a .deb or .rpm is completely installed.
    """
    match layout.installed_kind():
        case Kind.DEB:
            output = await _run("dpkg-query", "--show", "--showformat=${Version} ${db:Status-Status}", "farmd")
            version, _, status = output.strip().partition(" ")
            is_whole = status == "installed"  # Else dpkg was interrupted.
            return version, hashlib.sha256(await asyncio.to_thread(_SUMS.read_bytes)).hexdigest() if is_whole else ""
        case Kind.RPM:
            output = await _run("rpm", "--query", r"--queryformat=farmd %{VERSION} %{SHA256HEADER}\n", "farmd")
            # While rpm works, or after it was interrupted, it lists both versions.
            *others, (_, version, files) = (line.split() for line in output.splitlines() if line.startswith("farmd "))
            return version, "" if others else files
        case _:
            return __version__, ""


async def _run(*argv: str) -> str:
    """Run the command `argv` and return its output. Raises `UPGRADE_FAILED` if the command fails."""
    result = await command.run([*argv], "Upgrade this node by hand")
    if result.failure:
        raise UPGRADE_FAILED.error(program=argv[0], cause=result.failure)
    return result.output
