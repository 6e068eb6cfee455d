# SPDX-License-Identifier: Apache-2.0
"""One run of a program: its output, its time limit, and the daemons that it leaves."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
from contextlib import suppress
from weakref import WeakValueDictionary

from farmd.base.errors import FarmError
from farmd.host import processes
from farmd.host.cgroups import ControlGroup
from farmd.modules.checks.runner.calls import RunOutcome, RunProgram

_MOST_BYTES = 64 * 1024
_OF_OUR_UNIT = ("INVOCATION_ID", "JOURNAL_STREAM", "SYSTEMD_EXEC_PID", "MEMORY_PRESSURE_WATCH", "MEMORY_PRESSURE_WRITE")
"""With these variables a daemon would take itself for a service of systemd."""
_REAP_S = 1.0
_turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
"""By control group: the clean-up after one run must not hit the next."""


async def run_program(call: RunProgram) -> RunOutcome:
    """Run the program of `call`, one at a time per control group, and return how it ended.

    At the time limit, or when cancelled, the program is killed with its children.
    """
    async with _turns.setdefault(call.group, asyncio.Lock()):
        return await _run(call)


async def _run(call: RunProgram) -> RunOutcome:
    """Run the program of `call`, and return its status and output, or the errno if it cannot be started.

    Afterwards all that is left in its control group is killed, except daemons if `call.keeps_daemons` is set.
    """
    group = ControlGroup(call.group)
    group.end()  # A runner that was killed has left its last run behind.
    try:
        process = _spawn(call)
    except OSError as error:
        return RunOutcome(errno=error.errno or errno.EIO)
    assert process.stdout is not None
    output = _OutputTail(process.stdout.fileno())
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(call.timeout_s):
                await processes.end_of(process.pid)
    finally:
        status = process.poll()
        output.stop()
        if call.keeps_daemons:
            with suppress(FarmError, OSError):
                _keep_daemons(process, group, output)
        process.kill()
        group.end()
        process.stdout.close()
        _reap(process)
    if status is not None and status < 0:
        status = 128 - status
    return RunOutcome(status, output.kept.decode(errors="replace"))


def _spawn(call: RunProgram) -> subprocess.Popen[bytes]:
    """Start the program of `call` in a new session, with both output streams in one pipe."""
    inherited = {name: value for name, value in os.environ.items() if name not in _OF_OUR_UNIT}
    return subprocess.Popen(
        call.argv,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        cwd=call.folder,
        env=inherited | call.environment,
        start_new_session=True,
    )


def _keep_daemons(process: subprocess.Popen[bytes], group: ControlGroup, output: _OutputTail) -> None:
    """Move the daemons that `process` has started out of its control `group`, so that they are not killed.

    Of a finished program, all that is left counts; of an unfinished one, only what has detached itself. If they still
    hold the pipe of `output`, a `cat` is started to drain it.
    """
    home = group.release_daemons(process.pid if process.returncode is None else None)
    if home is not None and output.is_open:
        # A write to a pipe without a reader would kill the daemon. This reader ends with the last writer.
        nowhere = subprocess.DEVNULL
        reader = subprocess.Popen(
            ["/bin/cat"], stdin=process.stdout, stdout=nowhere, stderr=nowhere, cwd="/", start_new_session=True
        )
        _reap(reader)
        home.adopt(reader.pid)


def _reap(process: subprocess.Popen[bytes]) -> None:
    """Reap `process` once it has ended, without blocking: a killed process lives on while its disk hangs."""
    if process.poll() is None:
        asyncio.get_running_loop().call_later(_REAP_S, _reap, process)


class _OutputTail:
    """Reads a pipe until `stop`, and keeps the end."""

    def __init__(self, pipe: int) -> None:
        """Start reading the descriptor `pipe` in the running event loop. This makes it non-blocking."""
        self._pipe = pipe
        self.kept = bytearray()
        self.is_open = True
        os.set_blocking(pipe, False)
        asyncio.get_running_loop().add_reader(pipe, self._read)

    def stop(self) -> None:
        """Read what is left in the pipe, and stop watching it."""
        self._read()
        self._read()  # Only an empty read tells that no writer is left.
        asyncio.get_running_loop().remove_reader(self._pipe)
        os.set_blocking(self._pipe, True)

    def _read(self) -> None:
        """Read the available output, keep its last `_MOST_BYTES`, and note the end of the pipe."""
        with suppress(BlockingIOError):
            data = os.read(self._pipe, 16 * _MOST_BYTES)  # The largest pipe that Linux gives by default.
            self.kept += data
            del self.kept[:-_MOST_BYTES]
            if not data:
                self.is_open = False
                asyncio.get_running_loop().remove_reader(self._pipe)
