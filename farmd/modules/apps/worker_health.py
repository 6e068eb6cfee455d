# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.modules.apps.worker_health FILE PID TIMEOUT COMMAND`: repeats a worker's `health` command.

The launcher starts it in the worker's own unit. So the command has the worker's user, environment, confinement and
/tmp, and ends with the worker. farmd only reads FILE, whose deadline also passes if this process is lost.

One such process stays beside each checked worker, so this file imports nothing of farmd.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from typing import NamedTuple

NO_ANSWER = -1
_CANNOT_RUN = 126
"""As in a shell."""
_SOON_S = 2.0
_MOST_BYTES = 200


class HealthNote(NamedTuple):
    """What farmd is told. Every user can read it, so it has none of the command's output."""

    pid: int
    """The worker's main process."""
    until_ms: int
    """By CLOCK_MONOTONIC, when the worker has failed unless the command passes before."""
    has_passed: int = 0
    """1 if the command has passed since the worker's start."""
    status: int = NO_ANSWER
    """The exit status of the last run."""


def read_note(path: str) -> HealthNote | None:
    """Return the note in the file `path`; None if there is none. The application can write there. Raises OSError."""
    try:
        file = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        return None
    try:
        numbers = json.loads(os.read(file, _MOST_BYTES))
        return HealthNote(*numbers) if all(type(number) is int for number in numbers) else None
    except (ValueError, TypeError):
        return None
    finally:
        os.close(file)


def write_note(path: str, note: HealthNote) -> None:
    """Replace the file `path` by `note`. Raises OSError."""
    draft = f"{path}.new"
    with open(draft, "w") as file:
        os.fchmod(file.fileno(), 0o644)
        json.dump(note, file)
    os.replace(draft, path)


def _run_once(command: str, within_s: float) -> int:
    """Return the exit status of `command`, or NO_ANSWER. What it writes to stderr goes to the worker's journal."""
    try:
        process = subprocess.Popen(["/bin/bash", "-ec", command], stdout=subprocess.DEVNULL, start_new_session=True)
    except OSError:
        return _CANNOT_RUN
    try:
        status = process.wait(within_s)
        return status if status >= 0 else 128 - status
    except subprocess.TimeoutExpired:
        return NO_ANSWER
    finally:
        with suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _deadline_ms(within_s: float) -> int:
    return round(1000 * (time.monotonic() + within_s))


def main(path: str, pid: int, timeout_s: float, command: str) -> None:
    """Write the first note about the worker `pid`, and go on in the background for as long as that lives."""
    note = HealthNote(pid, _deadline_ms(2 * timeout_s))
    write_note(path, note)
    if os.fork():  # The worker must not have a child that it does not know: it may wait for all of them.
        return
    while os.path.exists(f"/proc/{pid}"):
        note = note._replace(status=_run_once(command, timeout_s / 2))
        if not note.status:
            note = note._replace(until_ms=_deadline_ms(timeout_s), has_passed=1)
        with suppress(OSError):
            write_note(path, note)
        time.sleep(min(timeout_s / 3, _SOON_S) if note.status else timeout_s / 3)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), sys.argv[4])
