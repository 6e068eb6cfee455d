# SPDX-License-Identifier: Apache-2.0
"""`farmctl module undelete` and `confirm`: the uploads that a node has deleted or overwritten."""

from __future__ import annotations

from typing import Annotated

import typer

from farmd.base.places import DEFAULT_CONFIG
from farmd.interfaces.cli.operation import AbortOption, AttachOption, ResumeOption, steered
from farmd.interfaces.cli.options import ConfigOption
from farmd.interfaces.cli.session import Session, verb


@verb()
def undelete(
    session: Session,
    target: Annotated[
        str, typer.Argument(metavar="MODULE|PATH", help="A module with uploads, or a file or folder among them")
    ],
    since: Annotated[
        float | None,
        typer.Option("--since", metavar="SECONDS", min=0, help="What was deleted this long ago or later: 2h"),
    ] = None,
    overwritten: Annotated[
        bool, typer.Option("--overwritten", help="Also put files back that were changed in that time")
    ] = False,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Bring deleted uploads back, on all nodes.

    Each node keeps for 14 days what another node has deleted or overwritten in an upload folder. A file comes back as
    it was before its first change within --since.

    A node whose deletion is held back gets its files from the others. That needs no --since.
    """
    from farmd.config.farm import reader
    from farmd.control.operations import follower
    from farmd.control.operations.deleted_uploads.undelete import UndeleteOrder, upload_places

    places = upload_places(reader.load(config).uploads, target)
    if not steered(session, "undelete", attach, resume, abort):
        session.follow(follower.start(session, "undelete", UndeleteOrder(places, since, overwritten)))


@verb()
def confirm(
    session: Session,
    target: Annotated[str, typer.Argument(metavar="MODULE|PATH", help="A module with uploads, or an upload folder")],
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Confirm a deletion of most uploads.

    If a node loses more than half of an upload folder, the other nodes keep their files until you confirm that, or
    undo it with `farmctl module undelete`.
    """
    from farmd.base.findings.catalogue.upload_folders import CONFIRMED_IN_PART
    from farmd.config.farm import reader
    from farmd.control.operations.deleted_uploads import held_deletions
    from farmd.control.operations.deleted_uploads.undelete import upload_places, whole_folders

    places = upload_places(reader.load(config).uploads, target)
    if not whole_folders(places):
        raise CONFIRMED_IN_PART.error(path=next(iter(places)))
    session.follow(held_deletions.confirm(session, whole_folders(places)))
