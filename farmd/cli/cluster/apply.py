# SPDX-License-Identifier: Apache-2.0
"""`farmctl apply`: brings the configuration to all nodes, or shows what that would change."""

from __future__ import annotations

from typing import Annotated

import typer

from farmd.cli.cluster import configuration
from farmd.cli.session import Session, verb


@verb(any_node=True)
def apply(
    session: Session,
    file: configuration.FileArgument = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", "-n", help="Only show what would change, and all errors")
    ] = False,
    confirm: Annotated[
        int,
        typer.Option(
            "--confirm",
            metavar="SECONDS",
            min=0,
            help="Undo the change after this time, unless you run `farmctl cluster confirm`. "
            "New keys stay, and so do the nodes' new names and addresses",
        ),
    ] = 0,
    alone: configuration.AloneOption = False,
) -> None:
    """Bring this node's farm.toml and modules to all nodes.

    First every node that can be reached checks the files. If the files have an error, nothing changes. No connection
    is reset, unless --dry-run says so. A node that is off gets the files before it serves again.
    """
    if dry_run:
        configuration.diff(session, file)
    else:
        configuration.apply(session, file, confirm, alone)
