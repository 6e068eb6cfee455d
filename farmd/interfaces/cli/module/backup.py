# SPDX-License-Identifier: Apache-2.0
"""`farmctl module backup|restore`: the data of a mirror module."""

from __future__ import annotations

from typing import Annotated

import typer

from farmd.base.places import DEFAULT_CONFIG
from farmd.interfaces.cli.operation import AbortOption, AttachOption, ResumeOption, steered
from farmd.interfaces.cli.options import ConfigOption
from farmd.interfaces.cli.session import Session, verb

MirrorModuleArgument = Annotated[str, typer.Argument(metavar="MODULE", help="A module of mode mirror")]


@verb()
def backup(session: Session, module: MirrorModuleArgument, config: ConfigOption = DEFAULT_CONFIG) -> None:
    """Make a backup now, and wait for it.

    The standby runs the module's backup command on a clone of its replica. Without a standby the primary does.
    Writes pause for less than a second.
    """
    from farmd.control.operations.restore.backup_now import back_up_now
    from farmd.control.operations.restore.module import module_named

    session.follow(back_up_now(session, module_named(config, module)))


@verb()
def restore(
    session: Session,
    module: Annotated[str, typer.Argument(metavar="MODULE", help="A module of mode mirror, or an application")],
    chosen: Annotated[
        str, typer.Argument(metavar="[BACKUP]", help="Its ID, as the plan lists it  [default: the newest]")
    ] = "",
    database: Annotated[
        str, typer.Option("--database", metavar="NAME", help="An application's SQL product, or an entry of `more`")
    ] = "",
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Replace a module's data with a backup.

    The primary fetches the backup while the module serves. Then the module stops, its present data are set aside, and
    it starts with those of the backup. If it does not, the present data come back.

    Of an application, only its own SQL databases go back. Its Redis is a module of its own.
    """
    from farmd.control.operations import follower
    from farmd.control.operations.databases.replacing import ReplacingOrder
    from farmd.control.operations.restore.module import RestoreOrder
    from farmd.modules.apps.translation import module_values

    values = module_values(session.client().configuration().data["modules"].get(module, ""))
    order: RestoreOrder | ReplacingOrder
    kind, order = "restore", RestoreOrder(module, config.absolute(), chosen)
    if database or ("database" in values and values.get("mode") != "mirror"):
        kind, order = "restore-database", ReplacingOrder(module, "", database, chosen, config.absolute())
    if not steered(session, kind, attach, resume, abort, subject=module):
        session.follow(follower.start(session, kind, order))
