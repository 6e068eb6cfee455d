# SPDX-License-Identifier: Apache-2.0
"""systemd's units: started, stopped and looked at by `systemctl`, and transient ones made by `systemd-run`."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import signal
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from glob import glob
from pathlib import Path

from farmd.base.errors import FarmError, KernelError, TimedOut, reason
from farmd.base.findings.catalogue.system import (
    DROP_IN_NOT_DELETED,
    DROP_IN_UNWRITABLE,
    SYSTEMCTL_FAILED,
    SYSTEMCTL_TIMED_OUT,
    UNIT_FAILED,
    UNITS_NOT_ENABLED,
)
from farmd.base.lack import is_lack
from farmd.base.privacy import private
from farmd.base.programs import CommandEnd
from farmd.host import cgroups, command, processes

_BEGUN, _ACTIVE = "InactiveExitTimestampMonotonic", "ActiveEnterTimestampMonotonic"
_SHOWN = (
    _BEGUN,
    _ACTIVE,
    *("LoadState", "ActiveState", "SubState", "MainPID", "Result", "ExecMainCode", "ExecMainStatus", "ControlGroup"),
    *("Job", "InvocationID", "CPUUsageNSec", "User", "Type", "ExecStart", "DynamicUser", "StateDirectory"),
    "TimeoutStopUSec",
)
_NOT_AWAITED = ("simple", "exec", "idle")
"""A unit of such a type is active as soon as its program runs, however long that needs until it works."""
_CALL_S = 30.0
_TOO_OFTEN = "start-limit-hit"
_RUNTIME = Path("/run/systemd/system")
_LOADED = Path("/run/systemd/systemd-units-load")
_FROM_INIT_SCRIPTS = Path("/run/systemd/generator.late")
"""Where systemd-sysv-generator writes its units."""
_HAS_STATUS = re.compile(r"""(?m)^[\w\t |("'-]*\bstatus\b[\w |"'-]*\)|/init-d-script""")
"""A `case` label for the action `status`, or Debian's interpreter, which has one."""
_NOT_RUNNING = ("1", "2", "3")
"""The exit statuses of that action for a dead or stopped service, by the LSB."""
_ASK_AGAIN_S = 0.1
PRIVATE_STATE = Path("/var/lib/private")
_NAMES_A_CAUSE = re.compile(
    r"emerg|error|fatal|alert|denied|in use|unknown|unrecognized|invalid|no such|cannot|failed", re.IGNORECASE
)
"""Words that mark a log line as the reason why a service does not start."""
_MOST_CHARACTERS = 200
_SPAN_UNITS_S = {"y": 31557600, "month": 2629800, "w": 604800, "d": 86400, "h": 3600, "min": 60, "s": 1}
"""The units in which systemctl shows a time span, as systemd.time(7) defines them. Smaller ones are left out."""
_PATH = re.compile(r"(?<![^\s'\"=;])/[^\s'\";]+")
_VARIABLE = re.compile(r"\$+\{?\w+\}?|%\w")

_NAME_WAITER = 'export FARMD_WAITER=/proc/$$; exec "$@"'
"""Tells a unit which `systemd-run` waits for it."""
_OPEN_STREAMS = """\
[ -O "$FARMD_WAITER" ] && read -r farmd_name <"$FARMD_WAITER/comm" && [ "$farmd_name" = systemd-run ] || exit 1
exec 2>>"$FARMD_WAITER/fd/2" >>"$FARMD_WAITER/fd/1" <"$FARMD_WAITER/fd/0"
"""
"""The unit opens the waiter's streams itself: `--pipe` would send them over the bus, which SELinux forbids on RHEL.
If the waiter was killed, the command does not begin, and the waiter's number may be another process's by now."""
_COPY_VARIABLES = r"""farmd_exports=$(LC_ALL=C sed -znE \
    "/^(@NAMES@)=/ { s/'/'\\\\''/g; s/=/='/; s/.*/command export &';/p }" \
    "$FARMD_WAITER/environ" | tr -d '\0')
[ -n "$farmd_exports" ] || exit 1
eval "$farmd_exports"
"""
"""The unit reads the variables from the waiter, too: systemd shows a unit's own variables to every user."""


@dataclass(frozen=True, slots=True)
class UnitState:
    """A unit as `systemctl show` has it."""

    load: str
    active: str
    sub: str
    main_pid: int
    """If systemd knows none, the oldest of `daemons`."""
    result: str
    exit_code: int
    """CLD_EXITED, CLD_KILLED or CLD_DUMPED; 0 while it runs or if it never did."""
    exit_status: int
    """An exit status, or a signal's number."""
    cgroup: str = ""
    """Its control group, such as `/system.slice/nginx.service`; empty while it does not run."""
    has_job: bool = False
    """systemd has a job queued for the unit. In the middle of a restart the unit is `inactive`, but has a job."""
    invocation: str = ""
    """systemd's id of the unit's last run."""
    used_ns: int = 0
    """Processor time of its run."""
    start_s: float = 0.0
    """How long its last start took; 0 if that is not known."""
    user: str = ""
    """Who runs it, by name or number; "": root, unless it changes that itself."""
    exec_start: str = ""
    state_directories: tuple[str, ...] = ()
    """Where systemd keeps the unit's data. With DynamicUser=, the unit knows them by links in /var/lib."""
    daemons: tuple[int, ...] = ()
    """What a forking unit has left running, without their children. Only if systemd knows no main process."""
    stop_s: float = 0.0
    """Its TimeoutStopSec=; 0 if it has no limit."""

    @property
    def runs(self) -> bool:
        """Whether the unit is active; a service whose process has ended but that stays active counts as well."""
        return self.active in ("active", "reloading")

    @property
    def why_not_running(self) -> str:
        """The reason why the unit does not run, as the end of a sentence."""
        if self.load == "not-found":
            return "is not installed"
        if self.load == "masked":
            return "is masked"
        if self.exit_code == os.CLD_KILLED or self.exit_code == os.CLD_DUMPED:
            return f"was killed by {_signal_name(self.exit_status)}"
        if self.result == "oom-kill":
            return "was killed because memory ran out"
        if self.exit_code == os.CLD_EXITED and self.exit_status:
            return f"ended with status {self.exit_status}"
        return f"is {self.active}" if self.result == "success" else f"is {self.active} ({self.result})"


def present() -> bool:
    """Return whether systemd manages this server. The machine's systemd does not count for a node of a lab."""
    return _RUNTIME.is_dir() and "FARMD_LAB" not in os.environ


def unconfined(
    argv: list[str], description: str, folder: Path, names: Iterable[str], timeout_s: float | None = None
) -> list[str]:
    """Return a command line that runs `argv` with all rights of root, free of farmd's own restrictions.

    farmd has only a few capabilities, and its children would inherit that limit. So systemd starts the command in a
    transient unit with this `description`, in the working directory `folder`. Without systemd, `argv` is returned as it
    is.

    The command gets the environment variables `names` and our standard streams: pipes or files, no sockets. The exit
    status is the command's. After `timeout_s` systemd ends the command and its children.
    """
    if not present():
        return argv
    # With type exec, a command that fails before systemd has seen it start counts as a failed start, with status 1.
    options = ["--wait", "--service-type=simple", f"--working-directory={folder}"]
    # No connection to the journal: its disk may hang.
    options += ["--property=StandardOutput=null", "--property=StandardError=null"]
    options.append("--property=KillMode=process" if timeout_s is None else f"--property=RuntimeMaxSec={timeout_s}")
    options.append("--setenv=FARMD_WAITER")
    prelude = _OPEN_STREAMS
    if variables := [name for name in names if name.isascii() and name.isidentifier()]:
        prelude += _COPY_VARIABLES.replace("@NAMES@", "|".join([*variables, "FARMD_WAITER"]))
    return ["/bin/sh", "-c", _NAME_WAITER, "sh", *_transient(argv, description, options, prelude)]


async def run_unconfined(
    argv: list[str], description: str, next_step: str = "See `journalctl`", timeout_s: float | None = None
) -> CommandEnd:
    """Run the short program `argv` with all rights of root, and return its output and how it ended.

    `description` describes the transient unit. Raises FarmError with the advice `next_step` if the program cannot be
    started, and TimeoutError after `timeout_s`.
    """
    return await command.run(unconfined(argv, description, Path("/"), (), timeout_s), next_step, timeout_s)


def detached(argv: list[str], description: str, unit: str, output: Path | None = None) -> list[str]:
    """Return a command line that starts `argv` as the transient `unit`, without waiting for it.

    The program writes to `output`, or else to the journal.
    """
    redirection = "" if output is None else f"exec >{shlex.quote(str(output))} 2>&1\n"
    return _transient(argv, description, [f"--unit={unit}", f"--property=SyslogIdentifier={unit}"], redirection)


def attached(argv: list[str], description: str, unit: str, settings: Iterable[tuple[str, str]]) -> list[str]:
    """Return a command line that runs `argv` as the transient `unit`, with our terminal or our streams, to its end.

    `settings` are those of a [Service] section. The exit status is the program's.
    """
    options = [f"--unit={unit}", "--wait", "--pty", "--pipe", "--service-type=simple"]
    return _transient(argv, description, [*options, *(f"--property={key}={value}" for key, value in settings)], "")


def _transient(argv: list[str], description: str, options: list[str], redirection: str) -> list[str]:
    """Return the `systemd-run` command for a shell that runs the shell text `redirection` and then execs `argv`.

    `description` describes the transient unit, and `options` are further options of `systemd-run`.

    systemd itself opens and executes none of farmd's files, which SELinux may forbid. On RHEL, `env` leads into farmd's
    own domain. A shell would lead into that of init scripts, whose children may be denied farmd's pipes.
    """
    # systemd expands `$` in arguments. Doubling it is not enough: version 252 garbles `$` and `;` if it reloads before
    # the unit starts. So the words travel in the environment, and backticks fetch them.
    script = f"{redirection}unset FARMD_START FARMD_WAITER; exec {shlex.join(argv)}"
    shell = ["/usr/bin/env", "/bin/sh", "-c", 'eval "`/usr/bin/printenv FARMD_START`"']
    options = ["--quiet", "--collect", f"--description={description}", *options, f"--setenv=FARMD_START={script}"]
    return ["systemd-run", *options, "--", *shell]


async def show(unit: str) -> UnitState:
    """Return the current state of the systemd `unit`. Raises KernelError if systemd cannot be asked."""
    text = await _systemctl("show", f"--property={','.join(_SHOWN)}", "--", unit)
    values = dict(line.split("=", 1) for line in text.splitlines() if "=" in line)
    start_us = max(0, _number(values.get(_ACTIVE)) - _number(values.get(_BEGUN)))
    state = PRIVATE_STATE if values.get("DynamicUser") == "yes" else PRIVATE_STATE.parent
    main_pid = _number(values.get("MainPID"))
    cgroup = values.get("ControlGroup", "")
    daemons: list[int] = []
    if cgroup and not main_pid and values.get("Type") == "forking" and values.get("ActiveState") == "active":
        daemons = processes.ancestors_among(cgroups.processes_in(cgroups.mount() / cgroup.strip("/")))
    return UnitState(
        daemons=tuple(daemons),
        state_directories=tuple(str(state / name) for name in values.get("StateDirectory", "").split()),
        load=values.get("LoadState", ""),
        active=values.get("ActiveState", "unknown"),
        sub=values.get("SubState", ""),
        main_pid=daemons[0] if daemons else main_pid,
        result=values.get("Result", "success"),
        exit_code=_number(values.get("ExecMainCode")),
        exit_status=_number(values.get("ExecMainStatus")),
        cgroup=cgroup,
        has_job=_number(values.get("Job")) > 0,
        invocation=values.get("InvocationID", ""),
        used_ns=_number(values.get("CPUUsageNSec")),
        start_s=0.0 if values.get("Type") in _NOT_AWAITED else start_us / 1e6,
        user=values.get("User", ""),
        exec_start=values.get("ExecStart", ""),
        stop_s=_span_s(values.get("TimeoutStopUSec", "")),
    )


def init_script(unit: str) -> str:
    """Return the path of the init script from which systemd has generated `unit`, or "".

    Such a unit stays active when its daemon has died, and its stop ends only what the script ends.
    """
    with suppress(FileNotFoundError):
        text = (_FROM_INIT_SCRIPTS / f"{unit.removesuffix('.service')}.service").read_text(errors="replace")
        if match := re.search(r"(?m)^SourcePath=(.*/init\.d/.*)$", text):
            return match[1]
    return ""


async def init_script_says_dead(script: str, timeout_s: float) -> bool:
    """Return whether the init script's action `status` reports the service as dead; False if it has no such action.

    Raises FarmError and OSError.
    """
    if not _HAS_STATUS.search(await asyncio.to_thread(Path(script).read_text, errors="replace")):
        return False
    # Without the variable, the script would ask systemd.
    argv = ["sh", "-c", 'SYSTEMCTL_SKIP_REDIRECT=1 "$0" status >/dev/null; echo $?', script]
    end = await run_unconfined(argv, "farmd asks an init script for its status", timeout_s=timeout_s)
    return end.output.strip() in _NOT_RUNNING


async def source_file(unit: str) -> str:
    """Return the path of the unit file or init script of `unit`; "" if it is not installed. Raises KernelError."""
    return init_script(unit) or await properties(unit, "FragmentPath")


def reload_mark() -> int:
    """Return a number that changes at the end of each `daemon-reload` and `daemon-reexec`; 0 without systemd."""
    with suppress(OSError):
        return _LOADED.stat().st_ctime_ns if present() else 0
    return 0


async def has_reloaded(mark: int, within_s: float) -> bool:
    """Wait up to `within_s` for a running `daemon-reload`, and return whether one has ended since `mark`.

    `mark` is an earlier result of `reload_mark`.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            while mark:
                with suppress(FarmError):
                    await _systemctl("show", "--property=Version")  # systemd answers nobody while it reloads.
                    return reload_mark() != mark
                await asyncio.sleep(_ASK_AGAIN_S)
    return False


async def starter_at_boot(unit: str) -> str:
    """Return the unit to disable so that `unit` does not start at boot: itself, a service that wants it, or ""."""
    wanting = (await properties(unit, "WantedBy")).split()
    if init_script(unit) and any(
        dependent.endswith(".target") for dependent in wanting
    ):  # Its state is always "generated".
        return unit.removesuffix(".service")
    for name in (unit, *(dependent for dependent in wanting if dependent.endswith(".service"))):
        if await properties(name, "UnitFileState") == "enabled":
            return name.removesuffix(".service")
    return ""


async def siblings_at_boot(starter: str, unit: str) -> list[str]:
    """Return the other instances of the template of `unit` that the unit `starter` starts, without `.service`."""
    template, at, _ = unit.partition("@")
    wants = (await properties(starter, "Wants")).split()
    names = (wanted.removesuffix(".service") for wanted in wants if at and wanted.startswith(f"{template}@"))
    return sorted(name for name in names if name != unit.removesuffix(".service"))


async def active_relatives(unit: str, dependency: str, suffix: str) -> list[str]:
    """Return the active units with `suffix` that the property `dependency` of `unit` lists, such as ConsistsOf.

    Raises KernelError.
    """
    names = sorted(name for name in shlex.split(await properties(unit, dependency)) if name.endswith(suffix))
    return [name for name in names if (await show(name)).runs]


async def set_enabled(units: Sequence[str], *, is_enabled: bool) -> None:
    """Enable or disable the start of `units` at boot. Raises KernelError."""
    argv = ["systemctl", "enable" if is_enabled else "disable", "--", *units]
    # For a unit with an init script, systemctl itself writes into /etc.
    end = await run_unconfined(argv, "farmd sets what starts at boot")
    if end.failure:
        raise UNITS_NOT_ENABLED.error(program=" ".join(argv), cause=end.failure)


async def properties(unit: str, *names: str) -> str:
    """Return the values of the properties `names` of `unit`, one on each line. Raises KernelError."""
    return (await _systemctl("show", f"--property={','.join(names)}", "--value", "--", unit)).strip()


async def running(pattern: str = "*", state: str = "running") -> list[str]:
    """Return the services in `state` that match `pattern`, such as `postgresql@*`, without `.service`."""
    words = ("list-units", "--type=service", f"--state={state}", "--plain", "--no-legend", "--", pattern)
    return [line.split()[0].removesuffix(".service") for line in (await _systemctl(*words)).splitlines() if line]


async def services(names: Sequence[str]) -> list[dict[str, str]]:
    """Return the properties `names` of each loaded systemd service. Raises KernelError."""
    all_values = []
    for block in (await _systemctl("show", f"--property={','.join(names)}", "--", "*.service")).split("\n\n"):
        values = dict.fromkeys(names, "")
        for line in block.splitlines():
            name, _, value = line.partition("=")
            values[name] = f"{values[name]} {value}" if values.get(name) else value
        all_values.append(values)
    return all_values


async def programs(unit: str) -> list[str]:
    """Return the programs that `unit` starts, directly or by a shell. Raises FarmError.

    A variable in a path is taken to match anything.
    """
    text = await properties(unit, "ExecStart")
    return await asyncio.to_thread(_programs, text)


def _programs(text: str) -> list[str]:
    """Return the executable files that the paths in an ExecStart `text` match, with variables as wildcards."""
    paths = {path for pattern in _PATH.findall(text) for path in glob(_VARIABLE.sub("*", pattern))}
    return sorted(path for path in paths if os.path.isfile(path) and os.access(path, os.X_OK))


async def last_words(invocation: str) -> str:
    """Return the first line that looks like an error among the last 30 that a service has logged; "" if none does.

    `invocation` is systemd's id of the service's run. The line is cut to 200 characters.
    """
    written = await journal_tail(invocation, 30)
    cause = next(filter(_NAMES_A_CAUSE.search, written.splitlines()), "")
    return private(cause.strip()[:_MOST_CHARACTERS])


async def last_line(invocation: str) -> str:
    """Return the last line that a service logged in its run `invocation`; "" if it logged nothing."""
    return (await journal_tail(invocation, 1)).strip()


async def journal_tail(invocation: str, lines: int) -> str:
    """Return the last `lines` lines that a service itself logged in its run `invocation`."""
    match = f"_SYSTEMD_INVOCATION_ID={invocation}"
    end = await command.run(
        ["journalctl", "--quiet", "--output=cat", f"--lines={lines}", match], "Install systemd's journalctl"
    )
    return end.output


async def override(unit: str, settings: Mapping[str, str], after: str = "") -> None:
    """Add `settings` to the [Service] section of `unit` until the next boot, by a drop-in. Raises KernelError.

    The drop-in replaces that of an earlier call, and systemd is reloaded if it has changed. `after` names units for
    After=, so that `unit` stops before them when the server shuts down.
    """
    # An Exec line adds to the unit's own commands, unless an empty line clears them first.
    lines = [
        f"{name}=\n{name}={value}" if value and name.startswith("Exec") else f"{name}={value}"
        for name, value in settings.items()
    ]
    order = ["[Unit]", f"After={after}"] if after else []
    if await asyncio.to_thread(_write_if_changed, _drop_in(unit), "\n".join([*order, "[Service]", *lines, ""])):
        await _systemctl("daemon-reload")


async def end_override(unit: str) -> None:
    """Remove the drop-in that `override` has written for `unit`, if any, and then reload systemd.

    Raises KernelError.
    """
    await remove_unit(_drop_in(unit))


async def write_units(texts: Mapping[Path, str]) -> None:
    """Write unit files, by their paths below /run, and reload systemd if any has changed. Raises KernelError."""
    changed = [await asyncio.to_thread(_write_if_changed, path, text) for path, text in texts.items()]
    if any(changed):
        await _systemctl("daemon-reload")


async def remove_unit(path: Path) -> None:
    """Remove farmd's unit file or drop-in `path`, if it exists, and then reload systemd. Raises KernelError."""
    try:
        await asyncio.to_thread(path.unlink)
    except FileNotFoundError:
        return
    except OSError as error:
        raise DROP_IN_NOT_DELETED.error(path=path, cause=reason(error)) from error
    await _systemctl("daemon-reload")


async def stop_and_forget(pattern: str, timeout_s: float) -> None:
    """Stop all units that match `pattern`, and clear their failures. Raises FarmError."""
    await _systemctl("stop", "--", pattern, timeout_s=timeout_s)
    await _systemctl("reset-failed", "--", pattern, checked=False)


def _drop_in(unit: str) -> Path:
    return _RUNTIME / f"{unit.removesuffix('.service')}.service.d" / "farmd.conf"


def _write_if_changed(path: Path, text: str) -> bool:
    """Write `text` to the drop-in `path` unless it has that content. Return whether it was written."""
    try:
        if path.exists() and path.read_text() == text:
            return False
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o644)  # systemd shows the settings to all users anyway, and warns of a stricter mode.
    except OSError as error:
        raise DROP_IN_UNWRITABLE.error(path=path, cause=reason(error)) from error
    return True


async def start(unit: str, timeout_s: float | None = None) -> None:
    """Start `unit` and wait until it is active, for `timeout_s` or the unit's own limit. Raises FarmError.

    If the unit has hit systemd's start limit, that is reset, and the start is tried once more.
    """
    try:
        await _job("start", unit, timeout_s)
    except FarmError:
        if (await show(unit)).result != _TOO_OFTEN:
            raise
        # systemd's start limit was hit. Reset it: farmd has a limit of its own.
        await _systemctl("reset-failed", "--", unit, checked=False)
        await _job("start", unit, timeout_s)


async def stop(unit: str, timeout_s: float | None) -> None:
    """Stop `unit` and wait for its end. Raises FarmError; TimedOut if it is still stopping after `timeout_s`."""
    await _job("stop", unit, timeout_s)


async def restart(unit: str) -> None:
    """Restart `unit`, even if it has hit systemd's start limit. Raises FarmError."""
    await _systemctl("reset-failed", "--", unit, checked=False)
    await _job("restart", unit, None)


async def begin_start(unit: str, *, again: bool = False) -> None:
    """Have systemd start `unit`, even if it has hit the start limit, and do not wait for that. Raises FarmError.

    With `again`, a unit that runs is restarted.
    """
    await _systemctl("reset-failed", "--", unit, checked=False)
    await _systemctl("restart" if again else "start", "--no-block", "--", unit)


async def begin_reload(units: Sequence[str]) -> bool:
    """Ask systemd to reload `units` without waiting, and return whether it will. A stop under way goes on."""
    with suppress(FarmError):
        await _systemctl("reload", "--no-block", "--job-mode=fail", "--", *units)
        return True
    return False


async def kill(unit: str) -> None:
    """Kill all processes of `unit` with SIGKILL, ignoring a refusal. A unit with an init script is also stopped.

    A unit's `ExecStopPost=` is spared: it ends what runs elsewhere, such as an engine's containers. On a server that
    is out of processes, the kernel is asked instead of systemd.
    """
    try:
        await _kill_by_systemctl(unit)
    except KernelError as error:
        folder = None
        with suppress(OSError):
            folder = cgroups.folder_of_service(unit) if is_lack(error) and present() else None
        if folder is None:
            raise
        cgroups.end_all_in(folder)


async def _kill_by_systemctl(unit: str) -> None:
    if (await _systemctl("show", "--property=SubState", "--value", "--", unit, checked=False)).strip() == "stop-post":
        return
    await _systemctl("kill", "--signal=SIGKILL", "--", unit, checked=False)
    if init_script(unit):  # It would stay active, and the next start would do nothing.
        await _systemctl("stop", "--no-block", "--", unit, checked=False)


async def _job(verb: str, unit: str, timeout_s: float | None) -> None:
    """Run `systemctl verb unit`, and wait up to `timeout_s` for it. Raises FarmError.

    If a start or restart fails, the error gives the cause from the unit's journal.
    """
    try:
        await _systemctl(verb, "--", unit, timeout_s=timeout_s)
    except (KernelError, TimedOut) as error:
        state = await show(unit)
        if verb != "stop" and not state.runs:
            words = await last_words(state.invocation) if state.invocation else ""
            raise UNIT_FAILED.error(unit=unit, cause=words or f"it {state.why_not_running}") from error
        raise


async def _systemctl(*arguments: str, timeout_s: float | None = _CALL_S, checked: bool = True) -> str:
    """Run systemctl with `arguments`, and return its output. With `checked`, a failure raises KernelError."""
    call = f"systemctl {' '.join(arguments)}"
    step = "On a node without systemd, give the module start and stop scripts instead of `services`"
    try:
        end = await command.run(["systemctl", *arguments], step, timeout_s)
    except TimeoutError:
        raise SYSTEMCTL_TIMED_OUT.error(program=call, within_s=timeout_s) from None
    if checked and end.failure:
        raise SYSTEMCTL_FAILED.error(program=call, cause=end.failure)
    return end.output


def _number(text: str | None) -> int:
    """Return the number in a systemd property's `text`; 0 if it is missing or not a number."""
    return int(text) if text and text.isdigit() else 0


def _span_s(text: str) -> float:
    """Return the seconds in a time span as systemctl shows it, such as `1min 30s`; 0 for `infinity`."""
    return sum(float(number) * _SPAN_UNITS_S.get(unit, 0) for number, unit in re.findall(r"([\d.]+)([a-z]+)", text))


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"
