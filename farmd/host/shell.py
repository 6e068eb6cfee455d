# SPDX-License-Identifier: Apache-2.0
"""Runs a command line that a person has written, as `/bin/sh` reads it."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from farmd.host.cgroups import ControlGroup

_LAUNCH, _COMMAND = "FARMD_LAUNCH", "FARMD_COMMAND"


def launcher(
    command: str, user: str, group: ControlGroup, environment: Mapping[str, str]
) -> tuple[list[str], dict[str, str]]:
    """The arguments and the environment that run `command` in `group`. `user` is `NAME` or `NAME:GROUP`; "": root.

    The command and the module's name travel in the environment. Among the arguments of a process that waits for the
    command, they would make `pgrep -f haproxy` succeed forever.
    """
    run = f'eval "${_COMMAND}"'
    if user:
        name, _, primary = user.partition(":")
        name = shlex.quote(name)
        primary = shlex.quote(primary) if primary else f'"$(id -g {name})"'
        run = f"exec setpriv --reuid={name} --regid={primary} --init-groups /bin/sh -c '{run}'"
    entry = shlex.quote(str(group.path / "cgroup.procs"))
    names = {**environment, _LAUNCH: f"echo 0 >{entry} && {run}", _COMMAND: command}
    return ["/bin/sh", "-c", f'eval "${_LAUNCH}"'], names
