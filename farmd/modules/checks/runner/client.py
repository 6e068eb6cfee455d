# SPDX-License-Identifier: Apache-2.0
"""farmd's end of the check runner. A farmd without a sandbox, as in a container, carries out the calls itself."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from functools import cache
from pathlib import Path

from farmd.base.errors import DaemonUnreachable, FarmError, TimedOut
from farmd.base.net.declared import Reply
from farmd.base.net.rpc import Line
from farmd.host import cgroups, systemd
from farmd.modules.checks.probe import CheckNotRun
from farmd.modules.checks.runner.calls import RunnerCall, RunProgram
from farmd.modules.checks.runner.service import CheckRunner

_UNIT = "farm-checks.service"
_SOCKET = Path("/run/farmd/checks.sock")
_GRACE_S = 5.0
"""The runner keeps the time limit. farmd waits this much longer for the runner."""
_START_S = 10.0
_POLL_S = 0.05
_TRIES = 3


async def run_outside(call: RunProgram) -> tuple[int, str]:
    """Run the program of `call` outside farmd's sandbox, and return its exit status and the end of its output.

    Raises CheckNotRun, FarmError, OSError and TimeoutError.
    """
    cgroups.ControlGroup(call.group).make()
    outcome = await ask_runner(call, call.timeout_s + _GRACE_S, kills_if_silent=True)
    if outcome.errno:
        raise OSError(outcome.errno, os.strerror(outcome.errno))
    if outcome.status is None:
        raise TimeoutError
    return outcome.status, outcome.output


async def ask_runner(call: RunnerCall[Reply], within_s: float, *, kills_if_silent: bool = False) -> Reply:
    """Send `call` to the check runner (farm-checks.service), and return its reply.

    A farmd without a sandbox carries the call out itself. Raises CheckNotRun if the runner does not start or keeps
    ending, and TimeoutError after `within_s`, towards which the runner's start does not count. With `kills_if_silent`,
    a timeout also kills the runner.
    """
    if not _is_sandboxed():
        async with asyncio.timeout(within_s):
            return call.read_reply(await CheckRunner().answer(call.NAME, call.encode()))
    for _ in range(_TRIES):  # The runner may be restarted under a call, as by needrestart.
        line = await _connect()
        listening = asyncio.create_task(line.listen(lambda _: None))
        try:
            with suppress(DaemonUnreachable):
                return await call.send(line.ask, within_s=within_s)
        except TimedOut:
            if kills_if_silent:
                line.end()
            raise TimeoutError from None  # A failure: this is how a server looks whose system disk hangs.
        finally:
            line.close()
            listening.cancel()
        await asyncio.sleep(_POLL_S)  # A runner that is dying still takes connections.
    raise CheckNotRun(f"{_UNIT} keeps ending: see `journalctl -u {_UNIT}`")


@cache
def _is_sandboxed() -> bool:
    """Return whether this process runs as farmd.service, and so inside its systemd sandbox."""
    return systemd.present() and cgroups.group_of("self").endswith("/farmd.service")


async def _connect() -> Line:
    """Connect to the check runner's socket, starting its unit if need be. Raises CheckNotRun."""
    try:
        if (line := await Line.connect(_SOCKET, _UNIT)) is not None:
            return line
        async with asyncio.timeout(_START_S):
            while True:  # A start does nothing while systemd has not seen the end of the last runner.
                await systemd.start(_UNIT)
                for _ in range(round(1 / _POLL_S)):
                    await asyncio.sleep(_POLL_S)
                    if (line := await Line.connect(_SOCKET, _UNIT)) is not None:
                        return line
    except TimeoutError:
        raise CheckNotRun(f"{_UNIT} does not start: see `journalctl -u {_UNIT}`") from None
    except FarmError as error:
        raise CheckNotRun(f"{error.subject}: {error.cause}") from error
