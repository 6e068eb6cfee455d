# SPDX-License-Identifier: Apache-2.0
"""`farmctl drain`, `undrain`, `leave` and `reload`: change a node without cutting its clients off."""

from __future__ import annotations

import math
from typing import Annotated

import typer

from farmd.control.operations.nodes.drain import drain_node, leave_farm, leave_for_shutdown
from farmd.control.operations.nodes.undrain import undrain_node
from farmd.interfaces.cli.session import Session, verb
from farmd.model.cluster.nodes import LEAVE_WITHIN_S

OptionalNode = Annotated[str | None, typer.Argument(metavar="[NODE]", help="[default: this node]")]


@verb(any_node=True, one_node_without="name")
def drain(
    session: Session,
    name: OptionalNode = None,
    force: Annotated[bool, typer.Option("--force", help="Even if no other node would serve then")] = False,
    reason: Annotated[str | None, typer.Option("--reason", help="Why you do it; the events show it")] = None,
    wait: float = math.inf,
) -> None:
    """Give NODE no new clients, and wait until it has none left.

    A module's nginx, Apache or HAProxy is reloaded, so that browsers and proxies go on at another node. The drain
    then does not wait for WebSockets and event streams, which stay open.

    The connections have an hour to end, or `drain_deadline_s` in farm.toml; then they are reset. If NAT on NODE
    passes a connection on, as for a container, its client notices that only at its next packet, and farmd does not
    report that cut. Behind an outside load balancer farmd resets nothing.

    Prints how many are left as their number falls. To cut them sooner, run `farmctl node leave NODE --within SECONDS`.

    If NODE was cut off earlier, or its engine has died, the count may include connections whose clients are gone.
    On NODE, `ss -K -t state established src VIP` ends them, but also cuts those that still work.

    A database or a single-instance module moves to another node, which ends its connections at once. The command
    also waits until that node serves it.
    Ctrl-C ends only the waiting; `farmctl undrain NODE` ends the drain. If no other node can serve any more, NODE gets
    clients again although it is drained.
    """
    limit_s = wait if 0 < wait < math.inf else None
    steps = drain_node(
        session, _node_or_local(session, name), force=force, reason=reason, waits=bool(wait), timeout_s=limit_s
    )
    session.follow(steps, stream=bool(wait))


@verb(any_node=True, one_node_without="name")
def undrain(
    session: Session,
    name: OptionalNode = None,
    alone: Annotated[bool, typer.Option("--alone", help="Serve without quorum; the lost nodes must be off")] = False,
) -> None:
    """Give NODE new clients again, after `drain` or `leave`.

    If NODE has left or is joining, the command waits until it is in the cluster. It exits 7 if that takes over 20 s.
    If NODE still waits to leave, the command watches it for 5 seconds, and exits 8 if it goes all the same.
    NODE need not get the same clients as before. Open connections stay where they are, without a deadline.

    With --alone NODE serves without quorum, until the quorum is back. Use --alone only when the other
    nodes are switched off. If they run and only cannot be reached, clients get answers from both sides, and both
    sides write to their databases. A database goes on with the replica on NODE. That may lack what was written while
    NODE was away. So with a database the command needs `--accept second-primary`.
    If NODE serves nobody when you run it, its open connections are reset.
    """
    session.follow(undrain_node(session, _node_or_local(session, name), alone=alone))


def _node_or_local(session: Session, name: str | None) -> str:
    """Return `name`, or the name of the node that the session talks to if `name` is None.

    An empty name does not mean this node: it may be a script's unset variable.
    """
    return session.client().status().node if name is None else name


@verb(any_node=True)
def leave(
    session: Session,
    name: OptionalNode = None,
    force: Annotated[bool, typer.Option("--force", help="Even if nobody would serve without it")] = False,
    within: Annotated[
        int,
        typer.Option(
            "--within", metavar="SECONDS", min=0, help="Connections that are still open after this time are cut"
        ),
    ] = LEAVE_WITHIN_S,
    wait: float = math.inf,
    for_shutdown: Annotated[bool, typer.Option("--for-shutdown", hidden=True)] = False,
) -> None:
    """Take a node out of service until it is undrained or restarted.

    The node gives its clients to the other nodes, and stops serving. The node comes back with `farmctl undrain NODE`, a
    restart of farmd or a reboot. `farmctl drain` keeps new clients away also after a reboot.
    To take the node out for good, run `farmctl node remove` on another node.

    To cut no connection, first run `farmctl drain`, which gives connections an hour to end. farmd refuses to
    leave if the other nodes could not go on: too few of them vote, or none of them serves. If that happens while this
    node waits to leave, this node stays.

    While the node waits, `farmctl undrain NODE` on any node keeps it in service. Ctrl-C only ends the display.
    A `drain_deadline_s` that is shorter than --within cuts the connections sooner.
    If all other nodes are drained, this node takes new clients until it leaves.
    """
    session = session.override(node=name)
    if for_shutdown:  # `drain-before-shutdown`
        session.follow(leave_for_shutdown(session, within), stream=True)
    else:
        session.follow(leave_farm(session, force=force, within_s=within, wait_s=wait), stream=bool(wait))


@verb(any_node=True)
def reload(session: Session) -> None:
    """Read farm.toml of this node again, after a change to [node].

    For any other change run `farmctl apply` instead, which sends the files to all nodes. If you only reload such a
    change, it becomes active when every node has the same files. Until then `farmctl status` names the nodes that
    lack them. A file with an error changes nothing. If farmd restarts at once, this command waits until it answers.

    farmd may have undone your edit already, for example because it could not start with it. Then this command fails,
    and names the file in which farmd has saved the edit, such as farm.toml.edited.
    """
    from farmd.control.operations import change

    session.follow(change.reload(session))
