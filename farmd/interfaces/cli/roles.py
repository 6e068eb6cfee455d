# SPDX-License-Identifier: Apache-2.0
"""`farmctl switchover` and `promote`, for modules and for standalone mirrors."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Annotated, Any

import typer

from farmd.base.errors import NotFound, Refused
from farmd.base.findings.catalogue.usage import FORCE_NEEDS_STANDALONE, PROMOTION_IS_LOCAL
from farmd.control.operations.module_changes.switchover import primary_of
from farmd.interfaces.cli.mirror import commands as mirrors
from farmd.interfaces.cli.module import commands as modules
from farmd.interfaces.cli.session import Session, verb
from farmd.model.mirror.arbiter import SECOND_PRIMARY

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
    accept: Annotated[
        list[str] | None,
        typer.Option(
            "--accept",
            metavar="CODE",
            help="first: begin with this node's files; stale: lose what only the other replica has; inconsistent: use "
            "a replica whose resync did not finish; second-primary: you have made sure that the other node is off",
        ),
    ] = None,
    wait: float = 60,
    force: Annotated[bool, typer.Option("--force", help="Let an empty replica replace the peer's files")] = False,
) -> None:
    """Make this node the primary, when there is none.

    farmd does that by itself when it is safe. If this replica lacks writes, the command is refused and says what would
    be lost. Without a tiebreaker it is also refused while the other node is silent, because that may be primary.

    For a new module or mirror, run it with `--accept first` on the node that has the data. The other node's files are
    replaced.
    """
    body: dict[str, Any] = {"force": True} if force else {}
    # The loss is a part of the order, too. A node of release 7227c079 takes only one, and knows no other code.
    if losses := [code for code in accept or () if code != SECOND_PRIMARY]:
        body["accept"] = losses if losses[1:] else losses[0]
    if not _is_standalone_mirror(session, name):
        modules.prim(session, name, body, wait)
    elif session.node is None:
        mirrors.promote(session, name, body)
    else:
        raise PROMOTION_IS_LOCAL.error(node=session.node)


def _is_standalone_mirror(session: Session, name: str) -> bool:
    client = session.client()
    with suppress(Refused):  # A node outside of a cluster has no modules, and refuses the question.
        if any(module["name"] == name for module in client.modules().data["modules"]):
            return False
    try:
        client.mirror(name)
    except NotFound:
        return False
    return True
