# SPDX-License-Identifier: Apache-2.0
"""`farmctl module run|shell`: a one-off command with an application's user, folder, environment and confinement."""

from __future__ import annotations

import os
import secrets
import signal
import subprocess
from typing import Annotated

import typer

from farmd.base import programs
from farmd.base.errors import NotFound
from farmd.base.findings.catalogue.application_data import DATA_WITHOUT_PRIMARY, ONE_OFF_AWAY_FROM_DATA
from farmd.base.findings.catalogue.one_offs import NOT_AN_APPLICATION, ONE_OFF_NEEDS_ROOT, ONE_OFF_TOO_EARLY
from farmd.control.operations.apps.data import find_primary
from farmd.host import systemd
from farmd.interfaces.cli.options import DatabaseOption
from farmd.interfaces.cli.session import Session, verb
from farmd.modules.apps import layout, units
from farmd.modules.apps.translation import module_values

_WAIT = 'trap : INT QUIT; "$@"; exit'
"""A shell stays the unit's main process, because systemd-run reports success for a command that SIGTERM has ended."""
_ENDING_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)


@verb()
def run(
    session: Session,
    application: Annotated[str, typer.Argument(metavar="APPLICATION")],
    command: Annotated[list[str], typer.Argument(metavar="-- COMMAND...", help="The program and its arguments")],
) -> None:
    """Run a one-off command as an application, on this node.

    The command runs in the folder of the live release, as the application's user, with its environment, secrets and
    confinement. It gets this terminal or these streams, and farmctl exits with its status. No shell reads the
    arguments: for `$NAME` or a pipe, run `sh -c '...'`.
    """
    _run_process(session, application, "run", command)


@verb()
def shell(
    session: Session,
    application: Annotated[str, typer.Argument(metavar="APPLICATION")],
    arguments: Annotated[list[str] | None, typer.Argument(metavar="[-- OPTIONS...]", help="For that program")] = None,
    database: DatabaseOption = "",
) -> None:
    """Open an application's database in psql, mariadb or redis-cli.

    The program has the application's own login and confinement. It gets this terminal or these streams.
    """
    _run_process(session, application, "shell", [database, *(arguments or ())])


def _run_process(session: Session, application: str, process: str, arguments: list[str]) -> None:
    try:
        module = session.client().module(application).data
    except NotFound:
        _refuse_away_from_data(session, application)
        raise
    if "application" not in module:
        raise NOT_AN_APPLICATION.error(module=application)
    name = module["application"]["name"]
    if os.geteuid():
        raise ONE_OFF_NEEDS_ROOT.error(module=name)
    if module["mode"] == "mirror":
        _refuse_away_from_data(session, name)
    if module["waits_for"] or not layout.folder(name).is_dir():
        raise ONE_OFF_TOO_EARLY.error(module=name, cause=module["waits_for"] or "it has no release")
    argv = ["/bin/sh", "-c", _WAIT, "sh", *units.launcher_argv(name, 0, process), "--", *arguments]
    unit = layout.unit(name, "").removesuffix("@") + f".run-{secrets.token_hex(4)}.service"
    settings = units.service_settings(name)
    raise typer.Exit(_run_unit(unit, systemd.attached(argv, f"farmd: a one-off of {name}", unit, settings)))


def _refuse_away_from_data(session: Session, name: str) -> None:
    """Raise Refused if `name` is an application with `data`, and this node is not its primary."""
    answer = session.client().configuration()
    values = module_values(answer.data["modules"].get(name, ""))
    if "data" in values.get("application", {}) and (primary := find_primary(session, name)[0]) != answer.node:
        raise (ONE_OFF_AWAY_FROM_DATA if primary else DATA_WITHOUT_PRIMARY).error(application=name, primary=primary)


def _run_unit(unit: str, argv: list[str]) -> int:
    """Run the `systemd-run` command `argv`, and return its exit status, or 128 plus the signal that has ended farmctl.

    The `unit` ends with farmctl. Otherwise its command would go on, with nobody to read its output.
    """
    process = subprocess.Popen(argv)
    received: list[int] = []

    def end(number: int, _frame: object) -> None:
        """Note the signal `number`, and end systemd-run, so that the unit is stopped."""
        received.append(number)
        process.terminate()

    for number in _ENDING_SIGNALS:
        signal.signal(number, end)
    status = process.wait()
    for number in _ENDING_SIGNALS:  # A second one may go to the whole process group, as from `timeout`.
        signal.signal(number, signal.SIG_IGN)
    if received or status < 0:
        programs.run(["systemctl", "stop", "--", unit])
        return 128 + (received[0] if received else -status)
    return status
