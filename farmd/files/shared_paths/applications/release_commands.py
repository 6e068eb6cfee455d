# SPDX-License-Identifier: Apache-2.0
"""Runs the commands of a `[[release]]` table as its user, and passes on what they write."""

from __future__ import annotations

import os
import pwd
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from farmd.base import libc
from farmd.base.errors import reason_and_file
from farmd.base.files.handles import scoped
from farmd.base.privacy import private
from farmd.base.terminal import printable
from farmd.config.shared_paths import ReleaseCommands
from farmd.host import shell

_MOST_LINES = 1000
_LONGEST_LINE = 500
_READ_BYTES = 1 << 20
_POLL_S = 0.1


def run_as_user(command: str, release: ReleaseCommands, show: Callable[[str], None]) -> str:
    """Run a shell `command` as the release's user in its folder, and pass the lines of its output to `show`.

    Return "" on success, or else how it has failed. It is killed after `release.timeout_s`. Only the first
    `_MOST_LINES` lines are shown.
    """
    try:
        user = pwd.getpwnam(release.user)
    except KeyError:
        return f"there is no user {release.user}"
    environment = {"PATH": os.environ.get("PATH", os.defpath), "LANG": "C.UTF-8", "FARMD_PATH": release.path}
    environment |= {"HOME": user.pw_dir, "USER": user.pw_name, "LOGNAME": user.pw_name}
    argv, environment = shell.invocation(command, environment, "-ec")
    groups = os.getgrouplist(user.pw_name, user.pw_gid)
    identity = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": groups}
    return run_shown(argv, release.timeout_s, show, cwd=release.path, env=environment, **identity)


def run_shown(argv: Sequence[str], timeout_s: float, show: Callable[[str], None], **options: Any) -> str:
    """Run `argv` with these `options` of `subprocess.Popen`, and pass the lines of its output to `show`.

    Return "" on success, or else how it has failed. It is killed after `timeout_s`.
    """
    # Not a pipe: a program that the command leaves running would keep that open.
    with scoped(libc.memfd_create("output")) as file:
        try:
            process = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True, **options
            )
        except OSError as error:
            return f"it cannot be run: {reason_and_file(error)}"
        output = _GrowingOutput(file, show)
        until_s = time.monotonic() + timeout_s
        while process.returncode is None and time.monotonic() < until_s:
            with suppress(subprocess.TimeoutExpired):
                process.wait(_POLL_S)
            output.show_new_lines()
        if is_late := process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        output.show_rest()
    if is_late:
        return f"it did not end within {timeout_s:g} s"
    if process.returncode:
        return f"exit status {process.returncode}" + (f": {private(output.last_line)}" if output.last_line else "")
    return ""


class _GrowingOutput:
    """Shows the first `_MOST_LINES` lines of a file that a program writes, and keeps the last one."""

    def __init__(self, file: int, show: Callable[[str], None]) -> None:
        self._file = file
        self._show = show
        self._offset = 0
        self._begun = b""
        self._count = 0
        self.last_line = ""

    def show_new_lines(self) -> None:
        """Show the complete lines that the program has written since the last call."""
        size = os.fstat(self._file).st_size
        while self._offset < size and (more := os.pread(self._file, _READ_BYTES, self._offset)):
            self._offset += len(more)
            *lines, begun = (self._begun + more).replace(b"\r", b"\n").split(b"\n")
            self._begun = begun[: 4 * _LONGEST_LINE]
            for line in lines:
                self._show_line(line)

    def show_rest(self) -> None:
        """Show the remaining output after the program's end, and how many lines were left out."""
        self.show_new_lines()
        self._show_line(self._begun)
        if self._count > _MOST_LINES:
            self._show(f"and {self._count - _MOST_LINES:,} more lines")

    def _show_line(self, line: bytes) -> None:
        """Remember a non-empty `line` as the last one, and show it unless `_MOST_LINES` were shown already."""
        if text := printable(line.decode(errors="replace")[:_LONGEST_LINE]).rstrip():
            self.last_line = text.strip()
            self._count += 1
            if self._count <= _MOST_LINES:
                self._show(text)
