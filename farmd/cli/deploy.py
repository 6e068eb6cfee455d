# SPDX-License-Identifier: Apache-2.0
"""`farmctl deploy`: a new release of a site, node by node."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import typer

from farmd.base.errors import reason
from farmd.base.files.links import real_path
from farmd.base.terminal import printable
from farmd.cli.operation import AbortOption, AttachOption, ResumeOption, steered
from farmd.cli.options import CheckTimeoutOption, LastNodeOption, WithinOption
from farmd.cli.output import print_note
from farmd.cli.session import Session, verb
from farmd.cli.sync import NoteOption
from farmd.findings.catalogue.releases import BAD_ARCHIVE, DEPLOY_USAGE
from farmd.findings.catalogue.rolling import DEPLOY_SOURCE_MISSING
from farmd.findings.catalogue.sync import NOT_A_RELEASE
from farmd.model.rolling import CHECK_S, DRAIN_S, ReleaseOrder
from farmd.operations import archive, follower
from farmd.operations.deploy import find_target
from farmd.operations.sync import sync


@verb()
def deploy(
    session: Session,
    directory: Annotated[
        Path | None, typer.Argument(metavar="DIR", help="The new files, or - for a tar or zip archive on stdin")
    ] = None,
    to: Annotated[
        str | None, typer.Option("--to", metavar="PATH", help="What DIR replaces: a shared path, or a directory in one")
    ] = None,
    owner: Annotated[
        str, typer.Option("--owner", metavar="USER[:GROUP]", help="Give the files to this user", show_default=False)
    ] = "",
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
    check_timeout: CheckTimeoutOption = CHECK_S,
    force: LastNodeOption = False,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
) -> None:
    """Publish a directory node by node, and go back if a check fails.

    Each node gives its clients to the others, switches, restarts the services that run from the directory, and gets
    its clients back when its checks pass. After a failure or Ctrl-C all nodes have the old files again. If farmctl is
    killed or its connection drops, the deployment goes on.
    """
    if (attach or resume or abort) == (directory is not None):
        raise DEPLOY_USAGE.error()
    if directory is None:
        steered(session, "deploy", attach, resume, abort)
        return
    target = os.path.abspath(to) if to else None
    if is_unpacked := str(directory) == "-":
        if target:  # A mistake shows before the upload.
            find_target(session, "-", target)
        source = _unpack_stdin()
    else:
        source = _real_folder(directory)
    with ExitStack() as unpacked:
        if is_unpacked:
            unpacked.callback(archive.remove_unpacked, source)
        paths = [find_target(session, source, target)]
        if dry_run:
            session.follow(sync(session, "compare", paths, source=source, owner=owner))
            return
        order = ReleaseOrder(
            paths=paths,
            source=source,
            owner=owner,
            note=message,
            accept=accept,
            within_seconds=within,
            check_timeout_seconds=check_timeout,
            force=force,
            canary_percent=canary or 0,
            canary_seconds=canary_time,
            is_unpacked=is_unpacked,
        )
        deployment = follower.begin(session, "deploy", order)
        unpacked.pop_all()  # The deployment may outlast farmctl, and removes the files itself.
    session.follow(follower.follow(session, deployment))


def _real_folder(directory: Path) -> str:
    """Return the path of the release's `directory` with symlinks resolved. Raise FarmError if it is no directory."""
    if not os.path.isdir(directory):
        raise DEPLOY_SOURCE_MISSING.error(source=directory)
    try:
        return str(real_path(directory))
    except OSError as error:
        raise NOT_A_RELEASE.error(source=directory, cause=reason(error)) from error


def _unpack_stdin() -> str:
    """Unpack the tar or zip archive on standard input, and return the folder that holds the release."""
    if sys.stdin is None or sys.stdin.isatty():
        raise BAD_ARCHIVE.error(cause="none was piped into farmctl")
    folder, name = archive.unpack(sys.stdin.buffer)
    if name:
        print_note(f"the release is the archive's folder {printable(name)}")
    return str(folder)
