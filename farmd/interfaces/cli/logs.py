# SPDX-License-Identifier: Apache-2.0
"""`farmctl logs`: what farmd's processes, or a module's scripts, have written."""

from __future__ import annotations

import subprocess
import time
from typing import Annotated

import typer

from farmd.base.findings.catalogue.tools import JOURNALCTL_FAILED, JOURNALCTL_MISSING
from farmd.base.findings.catalogue.usage import JOURNAL_IS_LOCAL
from farmd.base.terminal import printable
from farmd.config import libvirt_guests, stacks
from farmd.interfaces.cli.output import ReaderGone, print_note, say, say_json
from farmd.interfaces.cli.session import Session, verb
from farmd.model.journal import MOST_LINES

_LINES = 200
_FOLLOW_S = 0.5
_UNITS = ("farmd*", "farm-*")
_SIGPIPE = -13


@verb(any_node=True)
def logs(
    session: Session,
    module: Annotated[str | None, typer.Argument(metavar="[MODULE]", help="A module's name")] = None,
    follow: Annotated[bool, typer.Option("-f", "--follow", help="Go on and show new lines")] = False,
    lines: Annotated[
        int | None,
        typer.Option(
            "-n", "--lines", metavar="N", min=1, help=f"The last N lines  [default: {_LINES}; of a script, all]"
        ),
    ] = None,
) -> None:
    """Show farmd's log, an application's, or a module's.

    Without MODULE: what farmd's services wrote to this node's journal. That works while farmd is
    down. With MODULE: what its last script wrote, and the programs which that script started.
    Of an application, a stack, or a module with timers: what its processes wrote on all nodes, by time.
    `farmctl events` shows what farmd decided.
    """
    if module is not None and _has_journal(session, module):
        from farmd.interfaces.cli.journal import print_journal

        print_journal(session, module, min(lines or _LINES, MOST_LINES), follow=follow)
        return
    if module is not None:
        _print_output(session, module, follow, lines)
        return
    if session.node is not None:
        raise JOURNAL_IS_LOCAL.error(node=session.node)
    command = ["journalctl", "--no-pager", f"--lines={lines or _LINES}", *(f"--unit={unit}" for unit in _UNITS)]
    command += ["--follow"] * follow + ["--output=json"] * session.json
    try:
        status = subprocess.run(command, check=False).returncode
    except FileNotFoundError:
        raise JOURNALCTL_MISSING.error() from None
    if status == _SIGPIPE:
        raise ReaderGone
    if status:
        raise JOURNALCTL_FAILED.error(status=status)


def _has_journal(session: Session, module: str) -> bool:
    """Return whether the log of `module` is the journal of its units. Raises FarmError if there is no such module."""
    data = session.client().module(module).data
    has_own_unit = bool({stacks.unit(module), libvirt_guests.unit(module)}.intersection(data["services"]))
    return "application" in data or "timers" in data or has_own_unit


def _print_output(session: Session, module: str, follow: bool, lines: int | None) -> None:
    """Print the output of the last script of `module`, and with `follow` also all new output, until interrupted.

    `lines` limits the output that is already there to its last lines; None prints all of it.
    """
    client = session.client()
    answer = client.module_output(module)
    if session.json and not follow:
        say_json(answer.raw)
        return
    current_run = ""
    while True:
        data = answer.data
        if data["run"] != current_run:
            print_note(f"--- {data['run']}")
            current_run = data["run"]
        if data["text"]:
            written = printable(data["text"]).rstrip("\n").split("\n")
            say("\n".join(written[-lines:] if lines else written))
        if not follow:
            return
        lines = None
        next_run = next((run for run in data["runs"] if run > current_run), "")
        if data["text"] or not next_run:
            time.sleep(_FOLLOW_S)
            answer = client.module_output(module, current_run, data["end"])
        else:
            answer = client.module_output(module, next_run, 0)
