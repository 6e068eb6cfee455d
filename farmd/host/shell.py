# SPDX-License-Identifier: Apache-2.0
"""Runs a command line that a person has written, as `/bin/sh` reads it."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from farmd.host.cgroups import ControlGroup

_LAUNCH, _COMMAND = "FARMD_LAUNCH", "FARMD_COMMAND"
_RUN_COMMAND = f'eval "${_COMMAND}"'


def invocation(command: str, environment: Mapping[str, str], options: str = "-c") -> tuple[list[str], dict[str, str]]:
    """Return the arguments and the environment of a `/bin/sh` that runs `command` with `environment`.

    `options` are the shell's flags, and must include `c`. The command travels in the environment: it may hold a
    password, and every user can read a process's arguments.
    """
    return ["/bin/sh", options, _RUN_COMMAND], {**environment, _COMMAND: command}


def with_variables(command: str, environment: Mapping[str, str]) -> str:
    """Return a shell line that runs `command` with `environment`. Unlike `env`, it shows the values to no user."""
    names = [name for name in environment if name.isascii() and name.isidentifier()]
    return f"({shlex.join(['export', *(f'{name}={environment[name]}' for name in names)])}; {command})"


def launcher(
    command: str, user: str, group: ControlGroup, environment: Mapping[str, str]
) -> tuple[list[str], dict[str, str]]:
    """Return the arguments and environment that run the shell `command` as `user` in the control group `group`.

    `user` is `NAME` or `NAME:GROUP`, or "" for root.

    The command and the module's name travel in the environment. Among the arguments of a process that waits for the
    command, they would make `pgrep -f haproxy` succeed forever.
    """
    run = _RUN_COMMAND
    if user:
        name, _, primary = user.partition(":")
        name = shlex.quote(name)
        primary = shlex.quote(primary) if primary else f'"$(id -g {name})"'
        run = f"exec setpriv --reuid={name} --regid={primary} --init-groups /bin/sh -c '{run}'"
    entry = shlex.quote(str(group.path / "cgroup.procs"))
    variables = {**environment, _LAUNCH: f"echo 0 >{entry} && {run}", _COMMAND: command}
    return ["/bin/sh", "-c", f'eval "${_LAUNCH}"'], variables
