# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.mirror.node.trial FOLDER` starts the application on a clone of a secondary's replica.

An application that has never started on the secondary may fail to start at a failover. So farmd starts it there now and
then: beside the mirror, cut off from the network (`sandbox`), and on a clone that is thrown away. That is a *trial*.

The clone is made in *rounds*: each round copies what has changed since the previous one (`clone`). For the last round
the agent pauses the primary's stream of changes. FOLDER is the mirror's folder:

    FOLDER/trial-wanted   what to do, written by farmd
    FOLDER/trial-running  that file, renamed while the trial runs. After a crash that trial is not repeated
    FOLDER/trial-result   the result
    FOLDER/trial.log      what the application wrote
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import replace_file
from farmd.base.files.handles import scoped, through
from farmd.base.files.links import private_folder
from farmd.base.net.codec import from_json
from farmd.base.net.rpc import Line
from farmd.base.net.rpc_format import Message, answer_line, opened, request_line
from farmd.config.mirror.reader import IMAGE_FILE, SOCKET, TRIAL_RESULT, TRIAL_RUNNING, TRIAL_WANTED, MirrorConfig, load
from farmd.findings.catalogue.agent import (
    AGENT_DOES_NOT_RUN,
    CLONE_CHANGED,
    CLONE_TOO_BUSY,
    STANDBY_TEST_ABORTED,
    STANDBY_TEST_INTERRUPTED,
)
from farmd.mirror.connection.agent_calls import (
    PauseReplica,
    TakeWrites,
    TrialRequest,
)
from farmd.mirror.datapath.guard_mounts import backing
from farmd.mirror.datapath.image import loop_on
from farmd.mirror.datapath.replica_state import beside
from farmd.mirror.node.local.clone import DirectoryClone, ImageClone, check_room
from farmd.mirror.node.sandbox import CheckedPath, Sandbox
from farmd.trees.beneath import remove_private
from farmd.trees.native import MOST_PIECES

_CLONE, _INSIDE = "trial", "farmd-clone"
_MOST_CHARACTERS = 300
"""The result has at most this many characters of the application's last line."""
_MOST_ROUNDS, _SHORT_S = 8, 0.1
"""At most this many rounds run before the pause. A round shorter than `_SHORT_S` seconds is the last of them."""
_EARLY_NICE, _LAST_NICE = 10, -15
"""Nice values for the early rounds, and for the last round, for which the primary's applications wait."""
_PAUSE_S, _MOST_PAUSES = 0.8, 3
"""How many seconds the last round may pause the primary's applications, and how often it is tried."""
_START_SANDBOX = (
    *("setpriv", "--pdeathsig", "KILL"),
    *("unshare", "--mount", "--net", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *(sys.executable, "-P", "-m", "farmd.mirror.node.sandbox"),
)
"""The command that starts the sandbox in namespaces of its own. The sandbox is killed if this process dies."""


def main() -> None:
    """Run the trial if farmd has asked for one. Remove all clones, and write the result.

    Request and result are lines of `farmd.base.net.rpc_format`. They are kept in files, so farmd may restart meanwhile.
    """
    folder = Path(sys.argv[1]).resolve()
    config = load(folder)
    lock = os.open(folder / "trial.lock", os.O_RDWR | os.O_CREAT, 0o600)
    fcntl.flock(lock, fcntl.LOCK_EX)  # The lock is held until this process ends.
    wanted, running = folder / TRIAL_WANTED, folder / TRIAL_RUNNING
    _remove_clones(config)
    result: Message | FarmError = STANDBY_TEST_INTERRUPTED.error()
    if wanted.exists():
        wanted.rename(running)
        try:
            result = _run_trial(folder, config, from_json(TrialRequest, json.loads(running.read_text())))
        except FarmError as error:
            result = error
        except OSError as error:
            result = STANDBY_TEST_ABORTED.error(cause=reason_and_file(error))
        _remove_clones(config)
    if running.exists():
        replace_file(folder / TRIAL_RESULT, answer_line(1, result))
        running.unlink()


def _run_trial(folder: Path, config: MirrorConfig, wanted: TrialRequest) -> Message:
    log = folder / "trial.log"
    with ExitStack() as held:
        clones = [
            (ImageClone if each.image_bytes else DirectoryClone)(
                backing(folder, each), held.enter_context(private_folder(beside(each, _CLONE))) / _INSIDE
            )
            for each in config.directories
        ]
        check_room(clones)
        paused_ms = asyncio.run(_clone_one_moment(folder, clones))
        output = held.enter_context(log.open("wb"))
        places = {each.path: _place_of(one, held) for each, one in zip(config.directories, clones, strict=True)}
        sandbox = Sandbox(wanted.script, wanted.environment, wanted.within_s, places, wanted.user_ids, wanted.group_ids)
        request = request_line("run", 1, {"sandbox": asdict(sandbox)})
        ended = subprocess.run(_START_SANDBOX, input=request, stdout=subprocess.PIPE, stderr=output, check=False)
    words = log.read_text(errors="replace").strip().splitlines() or ["it said nothing"]
    answer = opened(json.loads(ended.stdout)) if ended.stdout else {"status": ended.returncode, "seconds": 0.0}
    if isinstance(answer, FarmError):
        raise answer
    said = words[-1].strip()[:_MOST_CHARACTERS]
    return {"good": answer["status"] == 0, "seconds": answer["seconds"], "said": said, "paused_ms": paused_ms}


def _place_of(clone: DirectoryClone, devices: ExitStack) -> CheckedPath:
    """What the sandbox mounts: the clone's folder, or a loop device on its image that lasts as long as `devices`."""
    path = clone.place
    if isinstance(clone, ImageClone):
        with scoped(os.open(clone.place / IMAGE_FILE, os.O_RDWR)) as file:
            path = Path(through(devices.enter_context(scoped(loop_on(file)))))
    about = path.stat()
    return str(path.resolve()), about.st_dev, about.st_ino


class _WrittenPieces:
    """Reports to the clone of an image which *pieces* (ranges of 64 KiB) the stream has written."""

    def __init__(self, line: Line, clone: DirectoryClone) -> None:
        self._line, self._clone = line, clone
        self._writers_begun: int | None = None
        """The `turn` of the agent's last answer. It rises when a resync, a repair or a new stream begins."""

    async def fetch(self) -> None:
        """Get the written pieces from the agent for the clone. Call this before each round. Raises FarmError."""
        while isinstance(self._clone, ImageClone) and not self._clone.shares:
            answer = await TakeWrites().send(self._line.ask)
            if self._writers_begun not in (None, answer.turn):
                raise CLONE_CHANGED.error()
            self._writers_begun = answer.turn
            self._clone.written.update(answer.pieces)
            if len(answer.pieces) < MOST_PIECES:
                return


async def _clone_one_moment(folder: Path, clones: list[DirectoryClone]) -> int:
    """Make the clones equal to the replica as it is at one moment. Returns for how many ms the primary had to wait.

    Raises FarmError.
    """
    line = await Line.connect(folder / SOCKET, "the mirror's agent")
    if line is None:
        raise AGENT_DOES_NOT_RUN.error()
    listening = asyncio.create_task(line.listen(lambda _: None))
    pieces = _WrittenPieces(line, clones[0])
    try:
        for _ in range(_MOST_ROUNDS):
            await pieces.fetch()
            if await _round(clones, _EARLY_NICE) < _SHORT_S:
                break
        for _ in range(_MOST_PAUSES):
            began_s = time.monotonic()
            await PauseReplica(ms=int(_PAUSE_S * 1000)).send(line.ask)
            await pieces.fetch()
            await _round(clones, _LAST_NICE)
            took_s = time.monotonic() - began_s
            await PauseReplica(ms=0).send(line.ask)
            if took_s < _PAUSE_S:
                return round(took_s * 1000)
    finally:
        line.close()
        listening.cancel()
    raise CLONE_TOO_BUSY.error(pause_s=_PAUSE_S)


async def _round(clones: list[DirectoryClone], nice: int) -> float:
    """Run one round in a thread with the priority `nice`. Returns how many seconds it took."""

    def copy_changes() -> None:
        os.setpriority(os.PRIO_PROCESS, 0, nice)
        for clone in clones:
            clone.copy_changes()

    began_s = time.monotonic()
    await asyncio.to_thread(copy_changes)
    return time.monotonic() - began_s


def _remove_clones(config: MirrorConfig) -> None:
    for each in config.directories:
        remove_private(beside(each, _CLONE), _INSIDE)


if __name__ == "__main__":
    main()
