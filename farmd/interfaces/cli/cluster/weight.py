# SPDX-License-Identifier: Apache-2.0
"""`farmctl node weight`: a node's share of the clients."""

from __future__ import annotations

from typing import Annotated

import typer

from farmd.base.findings.catalogue.api import NO_SUCH_FARM_MEMBER
from farmd.base.findings.catalogue.operations import NOT_AGREED
from farmd.base.findings.catalogue.usage import GROUP_NOT_ON_NODE
from farmd.interfaces.cli.options import NodeArgument
from farmd.interfaces.cli.output import table, warn
from farmd.interfaces.cli.session import Session, verb
from farmd.model.answers import GroupShare
from farmd.model.cluster.nodes import MAX_WEIGHT


@verb(any_node=True)
def weight(
    session: Session,
    node: NodeArgument,
    value: Annotated[
        int | None,
        typer.Argument(metavar="N", min=0, max=MAX_WEIGHT, help="The new weight; with 0 the node gets no new clients"),
    ] = None,
    group: Annotated[str | None, typer.Option("--group", help="Only in this group")] = None,
) -> None:
    """Show the weight of NODE, or set it to N.

    Nodes get new clients in proportion to their weights. Connections stay where they are. The weight counts until you
    set another one; farm.toml is not changed. It does not count for a module that runs on one node at a time.

    The column NOW shows the active weight. It is 0, for example, while the node is away.
    """
    if value is None:
        _show_weights(session, node, group)
        return
    answer = session.client().set_weight(node, value, group)
    session.print_answer(answer, answer.data["text"])
    if not answer.data["accepted"]:
        raise NOT_AGREED.error(command=f"weight of {node}")


def _show_weights(session: Session, node: str, group: str | None) -> None:
    answer = session.client().status()
    members = {member["name"]: member for member in answer.data["members"]}
    if node not in members:
        raise NO_SUCH_FARM_MEMBER.error(name=node, names=", ".join(members))
    shares = [share for share in members[node]["groups"] if group in (None, share["group"])]
    if group is not None and not shares:
        raise GROUP_NOT_ON_NODE.error(name=group, node=node, names=answer.data["groups"])
    warn(answer.warnings)
    head = ("GROUP", "WEIGHT", "NOW", "BUCKETS", "SHARE")
    shown = table(head, [_weight_row(share) for share in shares], right=head[1:], style=session.style)
    session.emit("MemberWeights", {"member": node, "groups": shares}, shown, node=answer.node)


def _weight_row(share: GroupShare) -> tuple[str, ...]:
    """Return the table cells for a node's share of one group: name, weight, active weight, buckets and percentage."""
    numbers = (share["weight"], share["effective_weight"], share["buckets"])
    return (share["group"], *map(str, numbers), f"{share['share']:.1%}")
