# SPDX-License-Identifier: Apache-2.0
"""`farmctl logs`: what farmd's processes, or a module's scripts, have written."""

from __future__ import annotations

import subprocess
from typing import Annotated

import typer

from farmd.cli.module.commands import module_names, output
from farmd.cli.output import ReaderGone
from farmd.cli.session import Session, verb
from farmd.findings.catalogue.tools import JOURNALCTL_FAILED, JOURNALCTL_MISSING
from farmd.findings.catalogue.usage import JOURNAL_IS_LOCAL

_LINES = 200
_UNITS = ("farmd*", "farm-*")
_SIGPIPE = -13


@verb(any_node=True)
def logs(
    session: Session,
    module: Annotated[
        str | None, typer.Argument(metavar="[MODULE]", autocompletion=module_names, help="A module's name")
    ] = None,
    follow: Annotated[bool, typer.Option("-f", "--follow", help="Go on and show new lines")] = False,
) -> None:
    """Show farmd's log, or the output of a module's scripts.

    Without MODULE: the last 200 lines that farmd's services wrote to this node's journal. That works while farmd is
    down. With MODULE: what its last script wrote, and the programs which that script started.
    `farmctl events` shows what farmd decided.
    """
    if module is not None:
        output(session, module, follow)
        return
    if session.node is not None:
        raise JOURNAL_IS_LOCAL.error(node=session.node)
    command = ["journalctl", "--no-pager", f"--lines={_LINES}", *(f"--unit={unit}" for unit in _UNITS)]
    command += ["--follow"] * follow + ["--output=json"] * session.json
    try:
        status = subprocess.run(command, check=False).returncode
    except FileNotFoundError:
        raise JOURNALCTL_MISSING.error() from None
    if status == _SIGPIPE:
        raise ReaderGone
    if status:
        raise JOURNALCTL_FAILED.error(status=status)
