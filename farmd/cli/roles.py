# SPDX-License-Identifier: Apache-2.0
"""`farmctl switchover` and `promote`, for modules and for standalone mirrors."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Annotated

import typer

from farmd.base.errors import NotFound, Refused
from farmd.cli.mirror import commands as mirrors
from farmd.cli.module import commands as modules
from farmd.cli.options import AcceptOption, EmptyOption, YesOption
from farmd.cli.session import Session, verb
from farmd.findings.catalogue.usage import FORCE_NEEDS_STANDALONE, PROMOTION_IS_LOCAL
from farmd.operations.switchover import primary_of

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="A module, or a standalone mirror")]


@verb(any_node=True, one_node=True)
def switchover(
    session: Session,
    name: NameArgument,
    wait: float = 120,
    force: Annotated[
        bool, typer.Option("--force", help="Standalone mirror: even if the primary's disk hangs; may lose writes")
    ] = False,
) -> None:
    """Move a database to its standby, losing no data.

    Clients lose their connections, and can connect again after a moment. For a module, run it on any node; farmctl
    waits until the module is healthy on the other node. With --node it moves the module only away from that node.
    For a standalone mirror, run it on the primary; it returns when the other node is primary.

    It is refused if farmd finds that the application could not start on the standby, or that a firewall drops its port.
    """
    if _is_standalone_mirror(session, name):
        mirrors.swap(session, name, force=force)
        return
    if force:
        raise FORCE_NEEDS_STANDALONE.error(name=name)
    modules.swap(replace(session, node=session.node or primary_of(session, name) or None), name, wait)


@verb(any_node=True, one_node=True)
def promote(
    session: Session,
    name: NameArgument,
    accept: AcceptOption = "",
    wait: float = 60,
    yes: YesOption = False,
    force: EmptyOption = False,
) -> None:
    """Make this node the primary, when there is none.

    farmd does that by itself when it is safe. If this replica lacks writes, the command is refused and says what would
    be lost. Without a tiebreaker farmd may not know it: first make sure that the other node is switched off.

    For a new module or mirror, run it with `--accept first` on the node that has the data. The other node's files are
    replaced.
    """
    if not _is_standalone_mirror(session, name):
        modules.prim(session, name, accept, wait, yes=yes, force=force)
    elif session.node is None:
        mirrors.promote(session, name, accept or "nothing", yes=yes, force=force)
    else:
        raise PROMOTION_IS_LOCAL.error(node=session.node)


def _is_standalone_mirror(session: Session, name: str) -> bool:
    """Return whether `name` is a mirror on this node that belongs to no module."""
    client = session.client()
    with suppress(Refused):  # A node outside of a cluster has no modules, and refuses the question.
        if any(module["name"] == name for module in client.modules().data["modules"]):
            return False
    try:
        client.mirror(name)
    except NotFound:
        return False
    return True
