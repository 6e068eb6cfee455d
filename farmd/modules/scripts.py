# SPDX-License-Identifier: Apache-2.0
"""Runs a module's scripts: in its control group, with their output in a file for each run."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from farmd.base.clock import utc_text
from farmd.base.errors import writing
from farmd.base.files.durable import replace_file
from farmd.base.phrases import last_line_of
from farmd.base.privacy import private
from farmd.config.module.values import ModuleConfig
from farmd.config.safekit.document import render_xml
from farmd.config.safekit.package import is_package, load_package
from farmd.host import processes, shell, systemd
from farmd.host.cgroups import ControlGroup
from farmd.model.answers import OutputData
from farmd.modules.memory import MAKE_ROOM

COMMANDS = Path(__file__).parent / "commands"
"""The small commands that scripts of SafeKit's packages call."""
_KEPT_LOGS = 60
_MOST_OUTPUT_BYTES = 64 * 1024
_MOST_LOG_BYTES = 2 << 20
"""An application that a script has started goes on writing to its log; beyond this the log starts over."""


@dataclass(frozen=True, slots=True)
class ScriptEnd:
    """The result of one run of a module's script."""

    script: str
    status: int
    """As a shell has it: 128 + signal if it was killed."""
    seconds: float
    log: Path
    timed_out: bool = False
    complaint: str = ""
    """The error that the script itself reported, by `safekit printe`."""

    @property
    def failure(self) -> str:
        """The script's failure, as the end of a sentence; "" if the script has succeeded."""
        if self.timed_out:
            return f"{self.script} took longer than {self.seconds:.0f} s and was ended"
        if not self.status:
            return ""
        last = self.complaint or private(last_line_of(self.log)[:200])
        return f"{self.script} ended with status {self.status}{f': {last}' if last else ''}"


class ScriptRunner:
    """Runs the scripts of one module. The caller must run only one script at a time."""

    def __init__(self, config: ModuleConfig, group: ControlGroup, folder: Path, socket: Path) -> None:
        """Prepare to run the scripts of the module `config` in the control `group`.

        `folder` holds the module's state and logs. `socket` is farmd's local API, for the scripts' commands.
        """
        self._config = config
        self.group = group
        self.logs = folder / "logs"
        self._conf = folder / "conf"
        self.environment = _environment(config, folder, socket)
        self.complaint: str | None = None
        """The error that the running script has reported; "" if it has reported none, None if no script runs."""

    def has(self, script: str) -> bool:
        """Return whether the module has a script named `script`, and runs scripts at all."""
        return self._config.runs_scripts and (self._config.scripts / script).is_file()

    def prepare(self) -> None:
        """Write `safeconf.xml`, the configuration with its macros expanded, for the scripts of a SafeKit package.

        Does nothing for any other module. Raises FarmError.
        """
        if not is_package(self._config.folder):
            return
        path, content = self._conf / "safeconf.xml", render_xml(load_package(self._config.folder).tree).encode()
        with writing(self._conf, MAKE_ROOM):
            if path.is_file() and path.read_bytes() == content:
                return  # A full disk must not keep farmd from a module that runs.
            self._conf.mkdir(parents=True, exist_ok=True)
            replace_file(path, content)

    async def run(self, script: str, arguments: Sequence[str], timeout_s: float) -> ScriptEnd:
        """Run the module's `script`, and return its result. A timeout kills the whole control
        group. Raises FarmError.
        """
        argv = self.group.command([str(self._config.scripts / script), *arguments])
        description = f"farmd module {self._config.name}: {script}"
        command = systemd.unconfined(argv, description, self._config.scripts, self.environment)
        return await self._run(script, command, self.environment, self._config.scripts, timeout_s)

    async def run_command(self, name: str, command: str, user: str, timeout_s: float) -> ScriptEnd:
        """Run the shell `command` as `user` in the module's control group, and return its result.

        `name` names its log file. After `timeout_s` the whole control group is killed.
        """
        argv, environment = shell.launcher(command, user, self.group, self.environment)
        argv = systemd.unconfined(argv, "farmd", Path("/"), environment)
        return await self._run(name, argv, environment, Path("/"), timeout_s)

    async def _run(
        self, script: str, command: Sequence[str], environment: Mapping[str, str], folder: Path, timeout_s: float
    ) -> ScriptEnd:
        """Run `command` in `folder` with its output in a new log named after `script`, and return its result.

        After `timeout_s` the whole control group is killed.
        """
        self.group.make()
        self.complaint = ""
        try:
            log = await asyncio.to_thread(self._new_log, script)  # The disk may hang, and other modules go on.
        except OSError:
            log = Path(os.devnull)  # farmd must be able to stop an application even if the disk takes no new file.
        began = time.monotonic()
        process = await asyncio.to_thread(self._spawn, command, log, environment, folder)
        timed_out = False
        try:
            async with asyncio.timeout(timeout_s):
                await processes.end_of(process.pid)
        except TimeoutError:
            timed_out = True
            await self.group.kill()
        complaint, self.complaint = self.complaint or "", None
        return ScriptEnd(script, _shell_status(process.wait()), time.monotonic() - began, log, timed_out, complaint)

    def record_error(self, text: str) -> None:
        """Record the error that the running script reports by `safekit printe`. Ignored if no script runs."""
        if self.complaint is not None:
            self.complaint = text

    def _spawn(
        self, argv: Sequence[str], log: Path, environment: Mapping[str, str], folder: Path
    ) -> subprocess.Popen[bytes]:
        # The output goes into the file without us: a restart of farmd must not break a running application's pipe.
        with log.open("ab") as output:
            return subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=folder,
                env=environment,
                start_new_session=True,
            )

    def output(self, run: str, offset: int) -> OutputData:
        """Return up to 64 KiB of the script log named `run`, from the byte `offset` on, and the names of all logs.

        A negative offset counts from the log's end. If `run` is unknown, the newest log is taken.
        """
        logs = {log.name: log for log in self._every_log()}
        if not logs:
            return OutputData(runs=[], run="", text="", end=0)
        log = logs.get(run) or list(logs.values())[-1]
        with log.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            start = max(0, size + offset) if offset < 0 else min(offset, size)
            file.seek(start)
            data = file.read(_MOST_OUTPUT_BYTES)
        return OutputData(runs=list(logs), run=log.name, text=data.decode(errors="replace"), end=start + len(data))

    def trim(self) -> None:
        """Empty each script log that has grown beyond `_MOST_LOG_BYTES`."""
        for log in self._every_log():
            if log.stat().st_size > _MOST_LOG_BYTES:
                os.truncate(log, 0)

    def _new_log(self, script: str) -> Path:
        """Create the log file for a new run of `script` and return its path. Delete the oldest logs beyond
        `_KEPT_LOGS`.
        """
        self.logs.mkdir(parents=True, exist_ok=True)
        for old in self._every_log()[: -_KEPT_LOGS + 1]:
            old.unlink(missing_ok=True)
        now = utc_text(timespec="microseconds").replace(":", "")
        log = self.logs / f"userlog_{now}_{script}.ulog"
        log.touch()
        return log

    def _every_log(self) -> list[Path]:
        return sorted(self.logs.glob("userlog_*.ulog"))


def _shell_status(returned: int) -> int:
    """Convert a `Popen` return code to a shell's exit status, in which a signal is 128 plus its number."""
    return returned if returned >= 0 else 128 - returned


def _environment(config: ModuleConfig, folder: Path, socket: Path) -> dict[str, str]:
    """Return the environment of a module's scripts: SafeKit's variables and commands, and the module's variables.

    `folder` holds the module's state, and `socket` is farmd's local API.
    """
    path = f"{COMMANDS}:{os.environ.get('PATH', '/usr/sbin:/usr/bin:/sbin:/bin')}"
    variables: Mapping[str, str] = {
        "PATH": path,
        "HOME": os.environ.get("HOME", "/root"),
        "LANG": os.environ.get("LANG", "C.UTF-8"),
        "SAFE": str(COMMANDS),
        "SAFEBIN": str(COMMANDS),
        "SAFEVAR": str(folder.parent),
        "SAFEMODULE": config.name,
        "SAFEUSERBIN": str(config.scripts),
        "SAFEUSERCONF": str(folder / "conf"),
        "SAFEUSERVAR": str(folder),
        "FARMD_PYTHON": sys.executable,
        "FARMCTL_SOCKET": str(socket),
    }
    return {**variables, **config.environment}
