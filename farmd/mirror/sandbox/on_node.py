# SPDX-License-Identifier: Apache-2.0
"""Runs the drill program (`farmd.base.drill_program`) of a stack or a guest, and sees to it that it cleans up.

What such a program starts belongs to an engine or to libvirt, and outlives the drill's unit. So the file `_PENDING` in
the mirror's folder names the program from before its `run` until its `clean` has succeeded.
`python -m farmd.mirror.sandbox.on_node FOLDER` cleans up after a drill that was killed.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from farmd.base import programs
from farmd.base.drill_program import NodeDrill, NodeVerdict
from farmd.base.errors import reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.files.handles import scoped
from farmd.base.files.links import open_folder
from farmd.base.files.owners import give_to_local_owners
from farmd.base.findings.catalogue.agent import STANDBY_TEST_ABORTED
from farmd.base.findings.catalogue.trials import DRILL_NOT_ISOLATED
from farmd.base.net.codec import from_json, to_json
from farmd.base.phrases import last_line_of
from farmd.base.privacy import private
from farmd.base.terminal import printable_line
from farmd.mirror.datapath.image import mount_device
from farmd.mirror.datapath.kernel_mounts import unmount_all
from farmd.mirror.sandbox.cause import cause_in, paths_in, quoted
from farmd.mirror.sandbox.job import DrillProgram, SandboxJob, TrialOutcome

_PENDING = "trial-program"
_CLEAN_S = 120.0
_MOVED_PROGRAMS = {f"farmd.{kind}.drill": f"farmd.modules.{kind}.drill" for kind in ("compose", "libvirt")}
"""A file `_PENDING` of release 7227c079 names these."""


@dataclass(frozen=True, slots=True)
class _PendingCleanUp:
    program: DrillProgram
    drill: NodeDrill


async def refuse_unless_isolated(job: SandboxJob, log: Path) -> None:
    """Raise DRILL_NOT_ISOLATED if the job's program sees that without a clone. Also raises FarmError and OSError."""
    assert job.program is not None
    drill = NodeDrill(job.program.module, job.request.within_s)
    drill.scratch.mkdir(0o700, parents=True, exist_ok=True)
    try:
        await _ask(job.program, "examine", drill, log)
    finally:
        shutil.rmtree(drill.scratch)


async def run(job: SandboxJob, places: list[Path], log: Path) -> TrialOutcome:
    """Run the job's program on the clones, which lie at `places`, and return the outcome. Raises FarmError, OSError.

    `log` lies in the mirror's folder. Call `clean_up` afterwards, also if this raises or is cancelled.
    """
    assert job.program is not None
    drill = NodeDrill(job.program.module, job.request.within_s, dict(zip(job.clones, map(str, places), strict=True)))
    replace_file(log.with_name(_PENDING), json.dumps(to_json(_PendingCleanUp(job.program, drill))).encode())
    drill.scratch.mkdir(0o700, parents=True, exist_ok=True)
    for (source, _, _), place in zip(job.clones.values(), places, strict=True):
        await asyncio.to_thread(_open_clone, job, Path(source), place)
    began_s = time.monotonic()
    verdict = await _ask(job.program, "run", drill, log)
    message = printable_line(verdict.message)
    if verdict.good:
        return TrialOutcome(True, message, round(time.monotonic() - began_s, 2))
    if lines := verdict.last_lines:
        message += f": {cause_in(lines) or quoted(lines[-1])}"
    return TrialOutcome(False, message, doubt=printable_line(verdict.doubt), paths=paths_in(message))


def clean_up(folder: Path) -> None:
    """Remove what a drill program has left of a drill of the mirror in `folder`, if anything. Raises OSError."""
    try:
        pending = from_json(_PendingCleanUp, json.loads((folder / _PENDING).read_text()))
    except FileNotFoundError:
        return
    pending.drill.scratch.mkdir(0o700, parents=True, exist_ok=True)
    try:
        end = programs.run(_argv(pending.program, "clean"), _CLEAN_S, stdin=json.dumps(to_json(pending.drill)).encode())
    finally:
        for place in filter(os.path.isdir, pending.drill.clones.values()):
            unmount_all(Path(place))
    if cause := end.failure[-300:] or from_json(NodeVerdict, json.loads(end.output)).trouble:
        raise OSError(f"what it has started cannot be removed: {private(cause)}")
    shutil.rmtree(pending.drill.scratch)
    (folder / _PENDING).unlink(missing_ok=True)  # The module may have been removed.


def _open_clone(job: SandboxJob, source: Path, place: Path) -> None:
    """Make the clone at `place` what the directory is after a takeover. `source` is that folder, or a loop device."""
    if source.is_block_device():
        mount_device(str(source), place)
    with scoped(open_folder(place)) as top:
        give_to_local_owners(top, job.request.user_ids, job.request.group_ids)


def _argv(program: DrillProgram, verb: str) -> list[str]:
    python_module = _MOVED_PROGRAMS.get(program.python_module, program.python_module)
    return ["setpriv", "--pdeathsig", "KILL", sys.executable, "-P", "-m", python_module, verb]


async def _ask(program: DrillProgram, verb: str, drill: NodeDrill, log: Path) -> NodeVerdict:
    """Run `verb` of `program` with its errors in `log`, and return its verdict. Its children do not outlive this."""
    pipe = subprocess.PIPE
    with scoped(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)) as errors:
        process = await asyncio.create_subprocess_exec(
            *_argv(program, verb), stdin=pipe, stdout=pipe, stderr=errors, start_new_session=True
        )
    try:
        answer, _ = await process.communicate(json.dumps(to_json(drill)).encode())
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
    if process.returncode:
        raise STANDBY_TEST_ABORTED.error(cause=private(last_line_of(log)) or "it was killed")
    verdict = from_json(NodeVerdict, json.loads(answer))
    if verdict.trouble:
        raise STANDBY_TEST_ABORTED.error(cause=printable_line(verdict.trouble))
    if verdict.hindrance:
        raise DRILL_NOT_ISOLATED.error(module=program.module, hindrance=printable_line(verdict.hindrance))
    return verdict


if __name__ == "__main__":
    try:
        clean_up(Path(sys.argv[1]))
    except OSError as error:
        sys.exit(f"error: {reason_and_file(error)}")
