# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.mirror.node.trial FOLDER` starts the application on a clone of a secondary's replica.

An application that has never started on the secondary may fail to start at a failover. So farmd starts it there now and
then: beside the mirror, cut off from the network (`farmd.mirror.sandbox`), and on a clone that is thrown away. That is
a *trial*. It ends as soon as the replica is no secondary in sync, or its disk runs short of room.

The clone is made in *rounds*: each round copies what has changed since the previous one (`clone`). For the last round
the agent pauses the primary's stream of changes. FOLDER is the mirror's folder:

    FOLDER/trial-wanted   what to do, written by farmd
    FOLDER/trial-running  that file, renamed while the trial runs. After a crash that trial is not repeated
    FOLDER/trial-stop     a pipe by which farmd ends the trial
    FOLDER/trial-result   the result
    FOLDER/trial.log      what the application wrote

If a backup is due, the module's backup command gets the clone first. It leaves `backup-result` and `backup.log`.
A primary makes such a clone only for a backup. It pauses its own programs' changes, and goes on while it is primary.
Containers and guests are started by a program of their own in place of the sandbox (`farmd.mirror.sandbox.on_node`).
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.files.handles import scoped, through
from farmd.base.files.links import private_folder
from farmd.base.findings.catalogue.agent import (
    AGENT_DOES_NOT_RUN,
    CLONE_CHANGED,
    CLONE_TOO_BUSY,
    SANDBOX_FAILED,
    STANDBY_TEST_ABORTED,
    STANDBY_TEST_INTERRUPTED,
    UNKNOWN_CALL,
)
from farmd.base.findings.catalogue.backups import PRIMARY_CANNOT_PAUSE
from farmd.base.findings.catalogue.trials import TRIAL_GAVE_WAY
from farmd.base.net.codec import from_json, to_json
from farmd.base.net.declared import Reply
from farmd.base.net.rpc import Line
from farmd.base.net.rpc_format import Message, answer_line, answer_or_error, request_line
from farmd.base.phrases import last_line_of
from farmd.base.privacy import private
from farmd.base.waiting import is_set_within
from farmd.config.mirror.reader import IMAGE_FILE, SOCKET, TRIAL_RESULT, TRIAL_RUNNING, TRIAL_WANTED, MirrorConfig, load
from farmd.files.copying.beneath import remove_private
from farmd.files.copying.native import MOST_PIECES
from farmd.mirror.connection.agent_calls import GetAgentStatus, MirrorAgentCall, PausePrimary, PauseReplica, TakeWrites
from farmd.mirror.datapath.guard_mounts import backing
from farmd.mirror.datapath.image import loop_on
from farmd.mirror.datapath.replica_state import beside
from farmd.mirror.node.local.clone import DirectoryClone, ImageClone, check_room, room_bytes
from farmd.mirror.sandbox import backup, on_node
from farmd.mirror.sandbox.job import BACKUP_RESULT, STOP_PIPE, CheckedPath, SandboxJob, TrialOutcome

_CLONE, _INSIDE = "trial", "farmd-clone"
_WATCH_S = 0.25
_MOST_ROUNDS, _SHORT_S = 8, 0.1
"""At most this many rounds run before the pause. A round shorter than `_SHORT_S` seconds is the last of them."""
_EARLY_NICE, _LAST_NICE = 10, -15
"""Nice values for the early rounds, and for the last round, for which the primary's applications wait."""
_PAUSE_S, _MOST_PAUSES = 0.8, 3
"""How many seconds the last round may pause the primary's applications, and how often it is tried."""
_HOPELESS_S = 2 * _PAUSE_S
"""After a round that took longer, the primary is not paused: it would wait in vain."""
_START_SANDBOX = (
    *("setpriv", "--pdeathsig", "KILL"),
    *("unshare", "--ipc", "--uts", "--pid", "--fork", "--kill-child"),
    *(sys.executable, "-P", "-m", "farmd.mirror.sandbox"),
)
"""The command that starts the sandbox in namespaces of its own. The sandbox is killed if this process dies."""


def main() -> None:
    """Run the drill that farmd has asked for in the folder `sys.argv[1]`, remove all clones, and write the result.

    Request and result are lines of `farmd.base.net.rpc_format`. They are kept in files, so farmd may restart meanwhile.
    """
    folder = Path(sys.argv[1]).resolve()
    config = load(folder)
    lock = os.open(folder / "trial.lock", os.O_RDWR | os.O_CREAT, 0o600)
    fcntl.flock(lock, fcntl.LOCK_EX)  # The lock is held until this process ends.
    wanted, running = folder / TRIAL_WANTED, folder / TRIAL_RUNNING
    result: Message | FarmError = STANDBY_TEST_INTERRUPTED.error()
    if is_wanted := wanted.exists():
        wanted.rename(running)
    try:
        _clean_up(folder, config)
        if is_wanted:
            try:
                job = from_json(SandboxJob, json.loads(running.read_text()))
                result = to_json(asyncio.run(_run_drill(folder, config, job)))
            finally:
                _clean_up(folder, config)
    except FarmError as error:
        result = error
    except OSError as error:
        result = STANDBY_TEST_ABORTED.error(cause=reason_and_file(error))
    if running.exists():
        replace_file(folder / TRIAL_RESULT, answer_line(1, result))
        running.unlink()


async def _run_drill(folder: Path, config: MirrorConfig, job: SandboxJob) -> TrialOutcome:
    """Clone the replica, run the backup command and the application on the clone as `job` asks, and return the outcome.

    `folder` holds the mirror's state. Raises FarmError or OSError, also if farmd stops the drill, the disk runs short
    of room, or the replica loses its role.
    """
    log = folder / "trial.log"
    if job.program and not job.backup:  # A clone would be made in vain.
        await on_node.refuse_unless_isolated(job, log)
    line = await Line.connect(folder / SOCKET, "the mirror's agent")
    if line is None:
        raise AGENT_DOES_NOT_RUN.error()
    with ExitStack() as held:
        held.callback(asyncio.create_task(line.listen(lambda _: None)).cancel)
        held.callback(line.close)
        is_primary = not job.is_drill and (await GetAgentStatus().send(line.ask))["role"] == "primary"
        clones = _empty_clones(folder, config, held, is_primary=is_primary)

        async def work() -> TrialOutcome:
            """Make the clones, run the backup if one is due, and then the drill."""
            paused_ms = await _clone_one_moment(_StreamControl(line, clones, is_primary=is_primary), clones)
            places = {
                directory.path: _place_of(clone, held)
                for directory, clone in zip(config.directories, clones, strict=True)
            }
            cloned = replace(job, clones=places)
            if job.backup:
                backed_up = await backup.run(cloned, folder / "backup.log")
                replace_file(folder / BACKUP_RESULT, json.dumps(to_json(backed_up)).encode())
            if job.program and job.backup:
                await on_node.refuse_unless_isolated(job, log)
            if job.program:
                outcome = await on_node.run(cloned, [clone.place.resolve() for clone in clones], log)
            else:
                outcome = await _run_sandbox(cloned, log) if job.is_drill else TrialOutcome(True, "")
            return replace(outcome, paused_ms=paused_ms)

        watching = _watch(line, clones, _stop_event(folder, held), is_primary=is_primary)
        tasks = [asyncio.create_task(work()), asyncio.create_task(watching)]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        return done.pop().result()


def _empty_clones(folder: Path, config: MirrorConfig, held: ExitStack, *, is_primary: bool) -> list[DirectoryClone]:
    """Create an empty clone beside each mirrored directory, kept open by `held`. Raises Refused without room.

    A primary's clone lacks the excluded files, as the standby does: PostgreSQL would not start beside its pid file.
    """
    clones = [
        (ImageClone if directory.image_bytes else DirectoryClone)(
            backing(folder, directory),
            held.enter_context(private_folder(beside(directory, _CLONE))) / _INSIDE,
            directory.exclude if is_primary else (),
        )
        for directory in config.directories
    ]
    check_room(clones)
    return clones


def _stop_event(folder: Path, held: ExitStack) -> asyncio.Event:
    """Return an event that is set when farmd or systemd wants the drill to end.

    This handles SIGTERM, and creates the named pipe in `folder` to which farmd writes. `held` removes the pipe.
    """
    stopped = asyncio.Event()
    loop = asyncio.get_running_loop()
    (folder / STOP_PIPE).unlink(missing_ok=True)
    os.mkfifo(folder / STOP_PIPE, 0o600)
    held.callback((folder / STOP_PIPE).unlink, missing_ok=True)
    pipe = held.enter_context(scoped(os.open(folder / STOP_PIPE, os.O_RDWR)))
    held.callback(loop.remove_reader, pipe)

    def stop() -> None:
        """Set the event, and stop watching the pipe."""
        loop.remove_reader(pipe)
        stopped.set()

    loop.add_reader(pipe, stop)
    loop.add_signal_handler(signal.SIGTERM, stop)
    return stopped


async def _watch(line: Line, clones: list[DirectoryClone], stopped: asyncio.Event, *, is_primary: bool) -> TrialOutcome:
    """Wait until the drill must end, and then raise FarmError. Never returns.

    The drill must end when `stopped` is set, the disk of a clone is nearly full, or the agent on `line` no longer
    reports a standby in sync, or with `is_primary` a primary.
    """

    async def follow_agent() -> None:
        """Set `stopped` once the agent is unreachable, or has lost its role."""
        with suppress(FarmError):
            while True:
                status = await GetAgentStatus().send(line.ask)
                is_standby = status["role"] == "secondary" and status["in_sync"]
                if not (status["role"] == "primary" if is_primary else is_standby):
                    break
                await asyncio.sleep(_WATCH_S)
        stopped.set()

    following = asyncio.create_task(follow_agent())
    try:
        while not await is_set_within(stopped, _WATCH_S):
            for clone in clones:
                room_bytes(clone)
    finally:
        following.cancel()
    raise TRIAL_GAVE_WAY.error()


async def _run_sandbox(job: SandboxJob, log: Path) -> TrialOutcome:
    """Run `job` in a sandbox with its output in `log`, and return the outcome. Raises FarmError or OSError.

    All processes of the sandbox have ended on return.
    """
    pipe = subprocess.PIPE
    with scoped(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)) as output:
        process = await asyncio.create_subprocess_exec(*_START_SANDBOX, stdin=pipe, stdout=pipe, stderr=output)
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        process.stdin.write(request_line("run", 1, to_json(job)))
        process.stdin.close()
        reply = await process.stdout.readline()
        log_bytes = os.stat(log).st_size
    finally:
        if process.returncode is None:
            _kill_sandbox(process.pid)
        await process.wait()
    os.truncate(log, log_bytes)  # `unshare` complains about the kill.
    if not reply:
        raise SANDBOX_FAILED.error(cause=private(last_line_of(log)) or "it was killed")
    if isinstance(answer := answer_or_error(json.loads(reply)), FarmError):
        raise answer
    return from_json(TrialOutcome, answer)


def _kill_sandbox(unshare_pid: int) -> None:
    """Kill the sandbox's process 1, which is the child of `unshare_pid`; without a child, kill `unshare_pid` itself.

    The parent then ends after all other processes of the sandbox, so none writes into a removed clone.
    """
    children = ""
    with suppress(OSError):
        children = Path(f"/proc/{unshare_pid}/task/{unshare_pid}/children").read_text()
    with suppress(ProcessLookupError):
        os.kill(int(children or unshare_pid), signal.SIGKILL)


def _place_of(clone: DirectoryClone, devices: ExitStack) -> CheckedPath:
    """Return the path, device number and inode of what the sandbox mounts for `clone`.

    That is the clone's folder, or a new loop device on its image, which stays open until `devices` is closed.
    """
    path = clone.place
    if isinstance(clone, ImageClone):
        with scoped(os.open(clone.place / IMAGE_FILE, os.O_RDWR)) as file:
            path = Path(through(devices.enter_context(scoped(loop_on(file)))))
    status = path.stat()
    return str(path.resolve()), status.st_dev, status.st_ino


class _StreamControl:
    """Pauses the stream or a primary's programs, and tells the clones which *pieces* of 64 KiB they have written."""

    def __init__(self, line: Line, clones: list[DirectoryClone], *, is_primary: bool) -> None:
        self._pause_call: type[PausePrimary | PauseReplica] = PausePrimary if is_primary else PauseReplica
        self._line = line
        self._clones = clones
        self._writers_begun: int | None = None
        """The `turn` of the agent's last answer. It rises when a resync, a repair or a new stream begins."""

    async def pause(self, pause_ms: int) -> None:
        """Pause the replication stream for `pause_ms`, and tell the clones what it has written since the last pause.

        Call this method before each round of copying. Even the shortest pause waits for a write that is not noted yet.
        Raises FarmError if the agent refuses, or a resync, repair or new stream has begun meanwhile.
        """
        until_ns = time.time_ns()
        await self._ask(self._pause_call(ms=pause_ms))
        pieces: set[int] = set()
        while True:
            answer = await self._ask(TakeWrites())
            if self._writers_begun not in (None, answer.turn):
                raise CLONE_CHANGED.error()
            self._writers_begun = answer.turn
            pieces.update(answer.pieces)
            if len(answer.pieces) < MOST_PIECES:
                break
        for clone in self._clones:
            clone.note_written(pieces, until_ns)

    async def resume(self) -> None:
        """Let the paused stream continue at once."""
        await self._ask(self._pause_call(ms=0))

    async def _ask(self, call: MirrorAgentCall[Reply]) -> Reply:
        """Send `call` to the agent and return its reply. Raises TRIAL_GAVE_WAY, unless the agent is too old."""
        try:
            return await call.send(self._line.ask)
        except FarmError as error:
            if UNKNOWN_CALL.matches(error):  # The agent is of release 7227c079.
                raise PRIMARY_CANNOT_PAUSE.error() from error
            raise TRIAL_GAVE_WAY.error() from error


async def _clone_one_moment(stream: _StreamControl, clones: list[DirectoryClone]) -> int:
    """Make the clones equal to the replica as it is at one moment. Return for how many ms the primary had to wait.

    The last round of copying runs while `stream` is paused. Raises FarmError, for example if too much is written for
    that round to fit into the pause.
    """
    for number in range(_MOST_ROUNDS):
        await stream.pause(1)
        if (took_s := await _copy_round(clones, _EARLY_NICE, is_hurried=number > 1)) < _SHORT_S:
            break
    for _ in range(_MOST_PAUSES):
        if took_s > _HOPELESS_S:
            break
        began_s = time.monotonic()
        try:
            await stream.pause(int(_PAUSE_S * 1000))
            await _copy_round(clones, _LAST_NICE, is_hurried=True)
            took_s = time.monotonic() - began_s
        finally:
            await stream.resume()
        if took_s < _PAUSE_S:
            return round(took_s * 1000)
    raise CLONE_TOO_BUSY.error(pause_s=_PAUSE_S)


async def _copy_round(clones: list[DirectoryClone], nice: int, *, is_hurried: bool) -> float:
    """Update all `clones` once, in a thread with the priority `nice`. Return how many seconds that took.

    With `is_hurried`, the copying does not slow down to spare the disk.
    """

    def copy_changes() -> None:
        os.setpriority(os.PRIO_PROCESS, 0, nice)
        for clone in clones:
            clone.pace.is_hurried = is_hurried
            clone.copy_changes()

    began_s = time.monotonic()
    copying = asyncio.create_task(asyncio.to_thread(copy_changes))
    try:
        await asyncio.shield(copying)
    except asyncio.CancelledError:
        for clone in clones:
            clone.pace.is_stopped = True
        with suppress(OSError):
            await copying  # It writes through descriptors that are closed next.
        raise
    return time.monotonic() - began_s


def _clean_up(folder: Path, config: MirrorConfig) -> None:
    """Remove what a drill has started outside the sandbox, and its clone beside each directory. Raises OSError."""
    try:
        on_node.clean_up(folder)
    finally:
        for directory in config.directories:
            remove_private(beside(directory, _CLONE), _INSIDE)


if __name__ == "__main__":
    main()
