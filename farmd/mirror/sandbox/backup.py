# SPDX-License-Identifier: Apache-2.0
"""Runs a module's backup command, which sees the clones read-only at the places of the mirrored directories.

Unlike an application on trial, the command has this server's network and can write its other files.
`python -m farmd.mirror.sandbox.backup` reads a `SandboxJob` on standard input, mounts the clones, and becomes the
command.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.handles import scoped
from farmd.base.files.links import open_folder
from farmd.base.files.owners import give_to_local_owners
from farmd.base.net.codec import from_json, to_json
from farmd.base.phrases import duration
from farmd.host import shell
from farmd.mirror.datapath.kernel_mounts import remount
from farmd.mirror.sandbox import files
from farmd.mirror.sandbox.application import tail
from farmd.mirror.sandbox.cause import cause_in, quoted
from farmd.mirror.sandbox.job import BackupOutcome, SandboxJob

_CLEAN_UP_S = 3.0
"""After SIGINT, restic and borg remove their locks."""


async def run(job: SandboxJob, log: Path) -> BackupOutcome:
    """Run the job's backup command with its output in `log`, and return the outcome. Raises OSError.

    The clones must have been made just now, because the outcome dates their data by this call.
    """
    assert job.backup is not None
    state_s, began_s = time.time(), time.monotonic()
    argv = (sys.executable, "-P", "-m", "farmd.mirror.sandbox.backup")
    with scoped(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)) as output:
        process = await asyncio.create_subprocess_exec(
            *argv, stdin=subprocess.PIPE, stdout=output, stderr=output, start_new_session=True
        )
    failure = ""
    try:
        await asyncio.wait_for(process.communicate(json.dumps(to_json(job)).encode()), job.backup.timeout_s)
    except TimeoutError:
        failure = f"its command has not ended within {duration(job.backup.timeout_s)}"
    finally:
        await _end_process_group(process.pid)
        await process.wait()
    if process.returncode and not failure:
        lines = tail(log)
        cause = cause_in(lines) or (quoted(lines[-1]) if lines else "it said nothing")
        failure = f"its command ended with status {process.returncode}: {cause}"
    return BackupOutcome(state_s, time.monotonic() - began_s, failure)


async def _end_process_group(group: int) -> None:
    """Interrupt the processes left in the process `group`, and kill those that last longer than `_CLEAN_UP_S`."""
    until_s = time.monotonic() + _CLEAN_UP_S
    with suppress(ProcessLookupError):
        os.killpg(group, signal.SIGINT)
        while time.monotonic() < until_s:
            await asyncio.sleep(0.05)
            os.killpg(group, 0)
        os.killpg(group, signal.SIGKILL)


def main() -> None:
    """Mount the clones read-only, and exec the backup command with the mirrored directories as its arguments."""
    job = from_json(SandboxJob, json.load(sys.stdin))
    assert job.backup is not None
    try:
        files.show_clones(job.clones)
        for path in map(Path, job.clones):
            with scoped(open_folder(path)) as top:
                give_to_local_owners(top, job.request.user_ids, job.request.group_ids)
            remount(path, read_only=True)
    except (OSError, FarmError) as error:
        sys.exit(f"farmd cannot mount the clone: {reason_and_file(error)}")
    os.chdir("/")
    for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored_by_python, signal.SIG_DFL)
    argv, environment = shell.invocation(job.backup.command, job.request.environment, "-ec")
    shared = [os.path.realpath(path) for path in job.backup.shared_paths if os.path.isdir(path)]
    os.execve(argv[0], [*argv, "backup", *job.clones, *shared], environment)


if __name__ == "__main__":
    main()
