# SPDX-License-Identifier: Apache-2.0
"""`farmctl debug support`: writes the status and logs of all nodes into one archive, for remote support."""

from __future__ import annotations

from base64 import b64decode
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from farmd.interfaces.cli.files import write_new
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.session import Session, verb

_ANSWER_S = 90.0


@verb()
def support(
    session: Session,
    file: Annotated[
        Path | None,
        typer.Argument(metavar="FILE.tar.gz", readable=False, help="The file to make  [default: a name with the date]"),
    ] = None,
) -> None:
    """Write one file for somebody who helps you.

    The file has status, events, logs and network settings of all nodes. It has no keys and no passwords, but it
    names nodes and clients. farmctl sends it nowhere.
    """
    print_note("asking all nodes; this takes some seconds")
    archive = replace(session, timeout_s=_ANSWER_S).client().support().data
    for silent in archive["silent"]:
        print_note(f"farmctl: {silent}")
    path = file or Path(archive["name"])
    write_new(path, b64decode(archive["file"]))
    text = f"{path} is written. Read it before you give it away: it names nodes and clients."
    session.emit("SupportFile", {"path": str(path), "nodes": archive["nodes"]}, text)
