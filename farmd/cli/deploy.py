# SPDX-License-Identifier: Apache-2.0
"""`farmctl deploy`: a new release of a site, node by node."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from farmd.cli.options import CheckTimeoutOption, LastNodeOption, WithinOption
from farmd.cli.session import Session, verb
from farmd.cli.sync import NoteOption
from farmd.findings.catalogue.rolling import DEPLOY_SOURCE_MISSING
from farmd.model.rolling import DRAIN_S
from farmd.operations import deploy as operation
from farmd.operations.rolling import RollPace
from farmd.operations.sync import sync


@verb()
def deploy(
    session: Session,
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="The new files")],
    to: Annotated[
        str | None, typer.Option("--to", metavar="PATH", help="What DIR replaces: a shared path, or a directory in one")
    ] = None,
    message: NoteOption = "",
    accept: Annotated[
        list[str] | None,
        typer.Option("--accept", metavar="overwrite|empty", help="Set unpublished changes aside; deploy an empty DIR"),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", "-n", help="Only show what would change")] = False,
    canary: Annotated[
        int | None,
        typer.Option(
            "--canary", metavar="PERCENT", min=1, max=50, help="Try the first node on this part of all clients"
        ),
    ] = None,
    canary_time: Annotated[int, typer.Option("--canary-time", metavar="SECONDS", min=1, help="For this long")] = 60,
    within: WithinOption = DRAIN_S,
    check_timeout: CheckTimeoutOption = 10,
    force: LastNodeOption = False,
) -> None:
    """Publish a directory node by node, and go back if a check fails.

    Each node gives its clients to the others, switches, reloads, and gets them back when its checks pass. After a
    failure or Ctrl-C all nodes have the old files again.
    """
    source = os.path.realpath(directory)
    if not os.path.isdir(source):
        raise DEPLOY_SOURCE_MISSING.error(source=directory)
    target = operation.find_target(session, source, os.path.abspath(to) if to else None)
    if dry_run:
        session.follow(sync(session, "compare", [target.directory], source=source))
        return
    pace = RollPace(check_timeout, within, force)
    trial = operation.Canary(canary, canary_time) if canary else None
    session.follow(operation.deploy(session, source, target, pace, trial, note=message, accept=accept or ()))
