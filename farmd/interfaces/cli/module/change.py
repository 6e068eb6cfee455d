# SPDX-License-Identifier: Apache-2.0
"""`farmctl module change`: another directory, exclusion, image size or standby for a module of mode mirror."""

from __future__ import annotations

from typing import Annotated

import typer

from farmd.base.places import DEFAULT_CONFIG
from farmd.interfaces.cli.module.install import ConfigOption, terminal_operator
from farmd.interfaces.cli.operation import AbortOption, AttachOption, steered
from farmd.interfaces.cli.session import Session, verb
from farmd.model.module_options import MirrorOptions
from farmd.model.new_standby import NEW_STANDBY

Words = list[str] | None


@verb()
def change(
    session: Session,
    module: Annotated[str, typer.Argument(metavar="MODULE", help="A module of mode mirror")],
    add: Annotated[Words, typer.Option("--add-directory", metavar="PATH", help="Mirror it, too; repeatable")] = None,
    drop: Annotated[
        Words, typer.Option("--drop-directory", metavar="PATH", help="Stop mirroring it; its files stay; repeatable")
    ] = None,
    exclude: Annotated[
        Words, typer.Option("--exclude", metavar="PATTERN", help="Keep such files on their node; repeatable")
    ] = None,
    include: Annotated[
        Words, typer.Option("--drop-exclude", metavar="PATTERN", help="Mirror such files again; repeatable")
    ] = None,
    image: Annotated[str, typer.Option("--image", metavar="SIZE", help="Grow its image to this size, e.g. 200G")] = "",
    other: Annotated[str, typer.Option("--with", metavar="NODE", help="Move its standby to this node")] = "",
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask")] = False,
    attach: AttachOption = False,
    abort: AbortOption = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Change the directories, image or standby of a module. Run it on the module's primary.

    Other directories or exclusions restart the application once. An image grows, and the standby moves, while the
    application serves.

    Without options, it carries out what the module's files say already, and compares user ids with the standby.

    --attach and --abort are for the move that farmd makes by itself when a standby is gone.
    """
    from farmd.control.operations.module_changes.mirror_change import change_mirror

    wanted = MirrorOptions(
        tuple(add or ()), tuple(drop or ()), tuple(exclude or ()), tuple(include or ()), image, other
    )
    if steered(session, NEW_STANDBY, attach, False, abort, subject=module, has_order=wanted != MirrorOptions()):
        return
    session.follow(change_mirror(session, config, module, wanted, terminal_operator(session, yes)))
