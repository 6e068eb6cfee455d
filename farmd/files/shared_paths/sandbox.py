# SPDX-License-Identifier: Apache-2.0
"""Threads with fewer rights, or another view of the files, than the agent has.

Landlock and a mount namespace both hold for one thread and for what it starts. So each piece of work gets a thread of
its own, which ends with it.
"""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import TypeVar

from farmd.base import libc
from farmd.base.errors import reason_and_file
from farmd.base.files.handles import scoped
from farmd.base.privacy import private
from farmd.host import shell
from farmd.host.landlock import restrict_writes

_T = TypeVar("_T")

COMMAND_S = 60.0
_SAID_BYTES = 1000

_NEW_MOUNTS = 0x20000
_READ_ONLY, _REMOUNT, _BIND, _RECURSIVE, _PRIVATE = 1, 32, 4096, 16384, 1 << 18


def in_thread(work: Callable[[], _T]) -> Future[_T]:
    """Start `work` in a new daemon thread, and return the future of its result."""
    result: Future[_T] = Future()

    def run() -> None:
        try:
            result.set_result(work())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return result


def confined(work: Callable[[], _T], *writable: Path, exchanges_in: Path | None = None) -> _T:
    """Run `work` in a thread that can write only below `writable`, if the kernel has Landlock. Return its result.

    It may also exchange directories in `exchanges_in`.
    """

    def run() -> _T:
        """Restrict this thread's writes, and do the work."""
        restrict_writes(writable, exchanges_in)
        return work()

    return in_thread(run).result()


def run_command(command: str, place: Path, mounts: Sequence[tuple[Path, Path]] = ()) -> str:
    """Run a shell `command` for at most `COMMAND_S`, with the shared path's directory `place` in FARMD_PATH.

    Return "" on success, or else how it has failed. Each (source, target) pair in `mounts` is bound read-only, for this
    command alone.
    """

    def run() -> str:
        """Set up this thread's private mounts, and run the command. Return how it has failed, or ""."""
        try:
            if mounts:
                _mount_privately(mounts)
            return _run(command, place)
        except OSError as error:
            return f"it cannot be run: {reason_and_file(error)}"

    return in_thread(run).result()


def _mount_privately(mounts: Sequence[tuple[Path, Path]]) -> None:
    """Give this thread its own mount namespace, and bind each source in `mounts` read-only over its target."""
    libc.call("unshare", _NEW_MOUNTS)
    libc.call("mount", None, b"/", None, _RECURSIVE | _PRIVATE, None)
    for source, target in mounts:
        libc.call("mount", os.fsencode(source), os.fsencode(target), None, _BIND | _RECURSIVE, None)
        libc.call("mount", None, os.fsencode(target), None, _BIND | _REMOUNT | _READ_ONLY, None)


def _run(command: str, place: Path) -> str:
    """Run the shell `command` for the shared path at `place`, for at most `COMMAND_S`.

    Return "" on success, and otherwise the end of its output or another reason.
    """
    environment = {"PATH": os.environ.get("PATH", os.defpath), "LANG": "C.UTF-8", "FARMD_PATH": str(place)}
    argv, environment = shell.invocation(command, environment)
    # Not a pipe: a program that the command leaves running would keep that open.
    with scoped(libc.memfd_create("output")) as output:
        process = subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd="/",
            env=environment,
            start_new_session=True,
        )
        try:
            if not process.wait(COMMAND_S):
                return ""
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            return f"it did not end within {COMMAND_S:.0f} s"
        output_tail = os.pread(output, _SAID_BYTES, max(0, os.fstat(output).st_size - _SAID_BYTES))
    return private(" ".join(output_tail.decode(errors="replace").split())) or f"exit status {process.returncode}"
