# SPDX-License-Identifier: Apache-2.0
"""`farmctl module import|password`: the databases that farmd provides to an application."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from farmd.base.findings.catalogue.provisions import DUMP_IS_NO_FILE
from farmd.base.terminal import printable
from farmd.interfaces.cli.operation import AbortOption, AttachOption, ResumeOption, steered
from farmd.interfaces.cli.options import DatabaseOption
from farmd.interfaces.cli.session import Session, verb

ApplicationArgument = Annotated[str, typer.Argument(metavar="APP", help="The `name` in its farm-app.toml")]


@verb()
def import_dump(
    session: Session,
    application: ApplicationArgument,
    dump: Annotated[
        Path | None,
        typer.Argument(metavar="DUMP", readable=False, help="Of pg_dump or mariadb-dump; may be compressed"),
    ] = None,
    database: DatabaseOption = "",
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
) -> None:
    """Replace an application's database with a dump.

    The dump is loaded while the application serves, so a bad one changes nothing. Then the application stops, its
    present data are set aside, and it migrates and starts. If it does not, the present data come back.
    """
    from farmd.control.operations import follower
    from farmd.control.operations.databases.replacing import ReplacingOrder

    if steered(session, "import", attach, resume, abort, subject=application, has_order=dump is not None):
        return
    if dump is None:
        raise typer.BadParameter("name the dump's file")
    if not os.path.isfile(dump):
        raise DUMP_IS_NO_FILE.error(path=printable(str(dump)))
    session.follow(follower.start(session, "import", ReplacingOrder(application, os.path.realpath(dump), database)))


@verb()
def password(
    session: Session,
    application: ApplicationArgument,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
) -> None:
    """Give an application new passwords for its databases.

    The application restarts node by node. The old passwords work until all nodes have the new ones.
    """
    from farmd.control.operations import follower
    from farmd.control.operations.databases.password import PasswordOrder

    if not steered(session, "password", attach, resume, abort, subject=application):
        session.follow(follower.start(session, "password", PasswordOrder(application)))
