# SPDX-License-Identifier: Apache-2.0
"""`farmctl node remove`, `replace`, `rekey` and `tiebreaker`: change the cluster's members, keys and tiebreaker."""

from __future__ import annotations

from typing import Annotated

import typer

from farmd.control.operations import change, follower
from farmd.interfaces.cli.cluster.configuration import AloneOption
from farmd.interfaces.cli.cluster.init import invitation_text
from farmd.interfaces.cli.operation import AbortOption, AttachOption, ResumeOption, steered
from farmd.interfaces.cli.options import NodeArgument
from farmd.interfaces.cli.session import Session, verb
from farmd.model.operations import RekeyOrder, RemovalOrder

ForceKeysOption = Annotated[
    bool,
    typer.Option("--force", help="Even if other nodes are off: those do not get the new keys, and must join again"),
]


@verb()
def remove(
    session: Session,
    node: NodeArgument,
    force: ForceKeysOption = False,
    alone: AloneOption = False,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
) -> None:
    """Take NODE out of the cluster for good.

    NODE may be off, or stolen. If NODE runs, its connections first get a minute to end. Then the cluster gets new keys,
    so that nobody can use the old keys that are still on NODE. If it fails or is cancelled, run it again.

    If two nodes are left, give them a tiebreaker (`farmctl cluster tiebreaker`). Without one, when a node fails,
    the other node goes on only if it reaches a gateway, and no database fails over by itself.
    """
    if not steered(session, "remove", attach, resume, abort, subject=node):
        session.follow(follower.start(session, "remove", RemovalOrder(node, force, alone)))


@verb()
def replace(
    session: Session,
    node: NodeArgument,
    force: ForceKeysOption = False,
    alone: AloneOption = False,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
) -> None:
    """Let a new node take the place of NODE, which is lost.

    The new node gets NODE's name, number and share of the clients. The cluster gets new keys, so that NODE stays out
    if it starts again. farmctl prints the command to run on the new node.
    """
    if not steered(session, "replace", attach, resume, abort, subject=node):
        session.follow(follower.start(session, "replace", RemovalOrder(node, force, alone)))
    if not abort:
        answer = session.client().invite(node, alone=alone)
        session.print_answer(answer, invitation_text(answer.data))


@verb()
def rekey(
    session: Session,
    force: ForceKeysOption = False,
    alone: AloneOption = False,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
) -> None:
    """Give the cluster new keys. Clients are served meanwhile."""
    if not steered(session, "rekey", attach, resume, abort):
        session.follow(follower.start(session, "rekey", RekeyOrder(force, alone)))


@verb()
def tiebreaker(
    session: Session,
    place: Annotated[
        str, typer.Argument(metavar="STORE|none", help="https://HOST/BUCKET, etcd://HOST:2379 or file:/DIRECTORY")
    ],
    alone: AloneOption = False,
) -> None:
    """Choose the tiebreaker of a cluster of two nodes.

    With an outside store as its tiebreaker, a cluster of two nodes needs no third one. When the two cannot reach each
    other, the node that writes into STORE first goes on, and the other node stops serving. Both nodes must reach STORE.
    First write the store's credentials into /etc/farmd/third-vote.key on this node: a line `id: ...` and a line
    `secret: ...`. Three or more nodes need no STORE: their quorum decides.
    """
    session.follow(change.apply(session, third_vote="" if place == "none" else place, alone=alone))
