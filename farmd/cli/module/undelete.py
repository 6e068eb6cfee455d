# SPDX-License-Identifier: Apache-2.0
"""`farmctl module undelete`: the uploads that a node has deleted or overwritten."""

from __future__ import annotations

from typing import Annotated

import typer

from farmd.base.places import DEFAULT_CONFIG
from farmd.cli.module.install import terminal_operator
from farmd.cli.options import ConfigOption, YesOption
from farmd.cli.session import Session, verb


@verb()
def undelete(
    session: Session,
    target: Annotated[
        str, typer.Argument(metavar="MODULE|PATH", help="A module with uploads, or a file or folder among them")
    ],
    since: Annotated[
        float, typer.Option("--since", metavar="SECONDS", min=0, help="What was deleted this long ago or later: 2h")
    ],
    overwritten: Annotated[
        bool, typer.Option("--overwritten", help="Also put files back that were changed in that time")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", "-n", help="Only list the files")] = False,
    yes: YesOption = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Bring deleted uploads back, on all nodes.

    Each node keeps for 14 days what another node has deleted or overwritten in an upload folder. A file comes back as
    it was before its first change within --since.
    """
    from farmd.config.farm import reader
    from farmd.operations import undelete as operation

    order = operation.UndeleteOrder(target, since, overwritten, dry_run)
    session.follow(operation.undelete(session, reader.load(config).uploads, order, terminal_operator(session, yes)))
