# SPDX-License-Identifier: Apache-2.0
"""`farmctl drain`, `undrain`, `leave` and `reload`: change a node without cutting its clients off."""

from __future__ import annotations

import math
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Annotated

import typer

from farmd.base.errors import BadRequest, DaemonUnreachable, FarmError, NotFound, PeerError, Refused, TimedOut
from farmd.base.phrases import counted, duration, listed
from farmd.cli.cluster.configuration import patient_client
from farmd.cli.options import NodeArgument, YesOption, agree
from farmd.cli.output import envelope, note, say, say_json, warn
from farmd.cli.session import Session, verb
from farmd.model.nodes import CONNECTIONS_CUT, LEAVE_WITHIN_S, MemberState
from farmd.operations.progress import wait_until
from farmd.operations.undrain import AWAY, order_ready

if TYPE_CHECKING:
    from farmd.client import Client

_POLL_S = 0.5
_MOVE_S = 120.0
"""A drain waits this long for another node to start a module that has moved."""
_LEAVE_MORE_S = 120.0
"""A leave may take this much longer than `--within`: modules move, and other nodes leave first."""
_RESTART_S = 20.0
"""A leave waits this long for a farmd that starts again."""
_BEGIN_S = 10.0
"""A drain that was not carried out at once gets this long to begin."""
_RELOAD_S = 60.0
"""A reload waits this long for the next farmd."""


@dataclass(frozen=True, slots=True)
class DrainProgress:
    """How far a drain is. `connections` is None when the node has not reported a count."""

    node: str
    state: str
    connections: int | None

    @property
    def done(self) -> bool:
        """Whether no connection is left, by the node's own count."""
        return self.state == MemberState.DRAINED

    def is_news(self, last: DrainProgress | None) -> bool:
        """Whether to print this after `last`. A count must have fallen by over 10%, because counts fluctuate."""
        if last is None or last.connections is None or self.connections is None or self.state != last.state:
            return self != last
        return self.connections < 0.9 * last.connections

    def __str__(self) -> str:
        if self.connections is None:
            return f"{self.node}  {self.state.upper():<8}"
        left = " left" if self.state in (MemberState.DRAINING, MemberState.DRAINED) else ""
        return f"{self.node}  {self.state.upper():<8}  {counted(self.connections, 'connection')}{left}"


@verb(any_node=True)
def drain(
    session: Session,
    node: NodeArgument,
    force: Annotated[bool, typer.Option("--force", help="Even if no other node would serve then")] = False,
    reason: Annotated[str | None, typer.Option("--reason", help="Why you do it; the events show it")] = None,
    wait: float = math.inf,
    timeout: Annotated[float | None, typer.Option("--timeout", min=0, hidden=True)] = None,
) -> None:
    """Give NODE no new clients, and wait until it has none left.

    The connections have an hour to end, or `drain_deadline_s` in farm.toml; then they are reset. If NAT on NODE
    passes a connection on, as for a container, its client notices that only at its next packet, and farmd does not
    report that cut. Behind an outside load balancer farmd resets nothing.

    Prints how many are left as their number falls. To cut them sooner, run `farmctl leave --within SECONDS` on NODE.

    If NODE was cut off earlier, or its engine has died, the count may include connections whose clients are gone.
    On NODE, `ss -K -t state established src VIP` ends them, but also cuts those that still work.

    A database or a single-instance module moves to another node, which ends its connections at once. The command
    also waits until that node serves it.
    Ctrl-C ends only the waiting; `farmctl undrain NODE` ends the drain. If no other node can serve any more, NODE gets
    clients again although it is drained.
    """
    client, no_wait = session.client(), not wait
    if timeout is None and 0 < wait < math.inf:  # --timeout is the released name for the limit.
        timeout = wait
    had = set() if force or no_wait else _served(client, by=node)
    answer = client.drain(node, force=force, reason=reason)
    session.show(answer, answer.data["text"], stream=not no_wait)
    if not answer.data["accepted"]:
        _wait_begun(client, node, _BEGIN_S if timeout is None else min(timeout, _BEGIN_S))
    if no_wait:
        return
    try:
        _wait(session, client, node, timeout, had)
    except KeyboardInterrupt:
        note(f"farmctl: the drain of {node} goes on; `farmctl undrain {node}` ends it")
        raise


@verb(any_node=True)
def undrain(
    session: Session,
    node: NodeArgument,
    alone: Annotated[bool, typer.Option("--alone", help="Serve without quorum; the lost nodes must be off")] = False,
    yes: YesOption = False,
) -> None:
    """Give NODE new clients again, after `drain` or `leave`.

    If NODE has left or is joining, the command waits until it is in the cluster. It exits 7 if that takes over 20 s.
    If NODE still waits to leave, the command watches it for 5 seconds, and exits 8 if it goes all the same.
    NODE need not get the same clients as before. On every node, the open connections of clients that move have an hour
    to end (`drain_deadline_s`).

    With --alone NODE serves without quorum, until the quorum is back. Use --alone only when the other
    nodes are switched off. If they run and only cannot be reached, clients get answers from both sides, and both
    sides write to their databases. A database goes on with the replica on NODE. That may lack what was written while
    NODE was away. So the command warns of each mirror module whose replica on NODE is not the primary now. At a
    terminal it then asks whether to go on. If NODE serves nobody when you run it, its open connections are reset.
    """
    client = session.client()
    if alone and warn_of_old_copies(client, node) and not yes and sys.stdin.isatty():
        agree("Go on?")
    answer = client.ready(node, alone=True) if alone else order_ready(client, node)
    session.show(answer, answer.data["text"])
    if not answer.data["accepted"]:
        raise not_agreed(f"undrain of {node}")


def warn_of_old_copies(client: Client, node: str) -> bool:
    """Say which mirror modules may lose writes if `node` goes on alone. Returns whether there are any."""
    answer = client.status()
    if answer.node != node:
        return False  # farmd refuses the order: only that node itself takes it.
    primary = {each["name"] for each in answer.data.get("mirrors", ()) if each["role"] == "primary"}
    pairs = {name: pair for name, pair in answer.data.get("pairs", {}).items() if node in pair and name not in primary}
    for name, pair in pairs.items():
        other = next(each for each in pair if each != node)
        note(
            f"farmctl: warning: module {name} may start with an old replica, because {node} is not its primary now. "
            f"All that {other} wrote without {node} would be lost. If you can, start {other} instead. "
            f"If the module waits, `farmctl status` says why, and whether it needs `farmctl promote {name}`"
        )
    return bool(pairs)


@verb(any_node=True)
def leave(
    session: Session,
    force: Annotated[bool, typer.Option("--force", help="Even if nobody would serve without it")] = False,
    within: Annotated[
        int,
        typer.Option(
            "--within", metavar="SECONDS", min=0, help="Connections that are still open after this time are cut"
        ),
    ] = LEAVE_WITHIN_S,
    wait: float = math.inf,
) -> None:
    """Take this node out of service until it is undrained or restarted.

    The node gives its clients to the other nodes, and stops serving. The node comes back with `farmctl undrain NODE`, a
    restart of farmd or a reboot. `farmctl drain` keeps new clients away also after a reboot.
    To take the node out for good, run `farmctl remove` on another node.

    To cut no connection, first run `farmctl drain`, which gives connections an hour to end. farmd refuses to
    leave if the other nodes could not go on: too few of them vote, or none of them serves. If that happens while this
    node waits to leave, this node stays.

    While the node waits, `farmctl undrain NODE` on any node keeps it in service. Ctrl-C only ends the display.
    A `drain_deadline_s` that is shorter than --within cuts the connections sooner.
    If all other nodes are drained, this node takes new clients until it leaves.
    """
    client = session.client()
    seen = max((event["id"] for event in client.events(after=-1).data["events"]), default=0)
    try:
        answer = client.leave(force=force, within_s=within)
    except Refused:
        if (now := client.status()).data["phase"] != "left":
            raise
        session.done(f"{now.node} has left the farm already", now.node)
        return
    session.show(answer, answer.data["text"], stream=bool(wait))
    try:
        if wait:
            _follow_leave(session, client, seen, min(wait, within + _LEAVE_MORE_S))
            note(f"{answer.node} has left the farm. `farmctl undrain {answer.node}` or a reboot brings it back")
    except KeyboardInterrupt:
        note(f"farmctl: the node still leaves. To keep it in the farm, run `farmctl undrain {answer.node}`")
        raise


def _follow_leave(session: Session, client: Client, seen: int, within_s: float) -> None:
    """Show the connections until the node has left. `seen`: the last event before the order.

    Raises Refused if the node stays, and TimedOut if farmd does not say that it has left: its engine may still serve.
    """
    last: DrainProgress | None = None
    has_begun, began_s = False, time.monotonic()
    answered_s = began_s
    while time.monotonic() < min(began_s + within_s, answered_s + _RESTART_S):
        asked_s = time.monotonic()
        try:
            for event in client.events(after=seen, wait_s=_POLL_S if last else 0).data["events"]:
                if event["type"] == "leave.failed":
                    raise Refused("leave", event["text"], "See `farmctl status`, then run this again")
                if event["type"] == CONNECTIONS_CUT:
                    warn([event["text"]])
                seen, has_begun = event["id"], has_begun or event["type"] == "leave.begun"
            answered_s = time.monotonic()
            me = next((member for member in client.status().data["members"] if member["self"]), None)
        except (DaemonUnreachable, PeerError, TimedOut) as error:
            if has_begun and answered_s < asked_s and not isinstance(error, TimedOut):
                return  # farmd has ended, as it does without systemd once its node has left.
            time.sleep(_POLL_S / 5)  # farmd may be restarting for a new configuration. The leave then goes on.
            continue
        if me is None:
            return  # The node has left. Its farmd still runs, outside the farm.
        current = DrainProgress(me["name"], me["state"], me["connections"])
        # A leaving node is in no view for a moment, so its state is JOINING. Do not show that state.
        if current != last and not has_begun and current.state != MemberState.JOINING:
            _show(session, current)
        last = current
    cause = "farmd does not say that the node has left, so the node may still serve connections"
    raise TimedOut("leave", cause, "See `farmctl status` on another node before you switch this one off")


@verb(any_node=True)
def reload(session: Session) -> None:
    """Read farm.toml of this node again, after a change to [node].

    For any other change run `farmctl apply` instead, which sends the files to all nodes. If you only reload such a
    change, it becomes active when every node has the same files. Until then `farmctl status` names the nodes that
    lack them. A file with a mistake changes nothing. If farmd restarts at once, this command waits until it answers.

    farmd may have undone your edit already, for example because it could not start with it. Then this command fails,
    and names the file in which farmd has saved the edit, such as farm.toml.edited.
    """
    client = patient_client(session)
    answer = client.reload()
    if not wait_until(lambda: _has_reloaded(client), _RELOAD_S):
        cause = f"farm.toml is valid, but farmd has not started with it after {duration(_RELOAD_S)}"
        raise TimedOut("reload", cause, "See `farmctl status` and `journalctl -u farmd` on that server")
    if not answer.data["accepted"]:
        raise FarmError("reload", answer.data["text"], "")
    session.show(answer, answer.data["text"])


def _has_reloaded(client: Client) -> bool:
    """Whether no restart of farmd is left to wait for. The next farmd inherits the socket, unless that has moved."""
    try:
        return client.reloaded().data["accepted"]
    except BadRequest:
        return True  # An earlier release does not know the question.
    except DaemonUnreachable:
        if client.path.exists():
            raise
        note(f"farmctl: {client.path} is gone. If you have changed `api_socket`, name the new one with --socket")
        return True


def _wait_begun(client: Client, node: str, within_s: float) -> None:
    """Wait until the nodes have agreed on the drain. Raises TimedOut, as on a server that is cut off."""
    begun = (MemberState.DRAINING, MemberState.DRAINED)
    if not wait_until(lambda: (now := _progress(client, node)) is not None and now.state in begun, within_s):
        raise not_agreed(f"drain of {node}")


def not_agreed(order: str) -> TimedOut:
    """The error for an order that still waits. A script must not take it for done: farmd may drop it."""
    cause = "this server has not seen the other nodes agree to it; it may be cut off from them"
    return TimedOut(order, cause, "See `farmctl status`. If other servers serve, run the command on one of them")


def _wait(session: Session, client: Client, node: str, timeout_s: float | None, groups: set[str]) -> None:
    """Wait until `node` has no connections, and the `groups` that it served are served again."""
    started = time.monotonic()
    first: DrainProgress | None = None
    last: DrainProgress | None = None
    begun, answers = False, True
    while True:
        current = _progress(client, node)
        if answers and current is None:
            note("farmctl: farmd does not answer; it may be restarting. The drain goes on, and so does this waiting")
        current, answers = current or last, current is not None
        if current is not None and current.is_news(last):
            if last is None and not current.done:
                note("farmctl: Ctrl-C ends this waiting, and not the drain")
            _show(session, current)
            last = current
        first = first or current
        waited = time.monotonic() - started
        if current is not None and current.done:
            if first != current:
                _warn_of_cuts(session, client, node, waited)
            _wait_moved(client, node, groups, _MOVE_S if timeout_s is None else timeout_s - waited)
            if not session.json:
                say(f"drained in {duration(time.monotonic() - started)}")
            return
        if current is not None and current.state in AWAY:
            _away(first or current, current)
            return
        begun = begun or (current is not None and current.state == MemberState.DRAINING)
        if begun and current is not None and current.state == MemberState.UP:
            raise Refused(
                f"drain of {node}", "somebody has ended the drain: the node takes clients again", "See `farmctl events`"
            )
        if current is not None and current.state == MemberState.UNHEARD:
            raise PeerError(
                f"drain of {node}",
                f"the drain goes on, but this server does not hear {node} and cannot see when its last connection ends",
                f"Ask {node} itself: `farmctl --node {node} drain {node}`",
            )
        if timeout_s is not None and waited >= timeout_s:
            left = "an unknown number of" if current is None or current.connections is None else current.connections
            are = "connection is" if left == 1 else "connections are"
            raise TimedOut(
                f"drain of {node}",
                f"{left} {are} left after {duration(timeout_s)}; the drain goes on",
                f"Wait with `farmctl drain {node}`, or end it with `farmctl undrain {node}`. "
                "If their number does not fall, see `farmctl drain --help`",
            )
        time.sleep(_POLL_S if timeout_s is None else min(_POLL_S, max(timeout_s - waited, 0)))


def _warn_of_cuts(session: Session, client: Client, node: str, waited_s: float) -> None:
    """Say if the deadline has cut connections of `node` in the last `waited_s` seconds."""
    with suppress(FarmError):  # Servers of a farm that was set up by hand cannot ask each other.
        there = client if client.status().node == node else replace(session, node=node).client()
        answer = there.events(after=-100)
        since = datetime.fromisoformat(answer.generated_at) - timedelta(seconds=waited_s)
        cuts = (one for one in answer.data["events"] if one["type"] == CONNECTIONS_CUT)
        warn([one["text"] for one in cuts if datetime.fromisoformat(one["at"]) >= since])


def _served(client: Client, by: str = "") -> set[str]:
    """The groups in which the node `by` owns buckets; without `by`, those in which any node does."""
    members = (one for one in client.status().data["members"] if by in ("", one["name"]))
    return {share["group"] for one in members for share in one["groups"] if share["buckets"]}


def _wait_moved(client: Client, node: str, groups: set[str], within_s: float) -> None:
    """Wait until all `groups` are served again. Raises TimedOut.

    A person who reads "drained" may switch the node off, so its databases must have moved by then.
    """
    if not groups or not (moving := sorted(groups - _served(client))):
        return
    note(f"farmctl: waiting until another node serves {listed(moving)}")
    if not wait_until(lambda: groups <= _served(client), within_s):
        cause = f"its connections have ended, but no other node serves {listed(moving)} yet"
        raise TimedOut(f"drain of {node}", cause, f"Leave {node} switched on, and see `farmctl status`")


def _progress(client: Client, node: str) -> DrainProgress | None:
    """The progress of the drain. None if farmd does not answer: farmd may restart during a drain."""
    try:
        members = client.status().data["members"]
    except (DaemonUnreachable, TimedOut):
        return None
    for member in members:
        if member["name"] == node:
            return DrainProgress(node, member["state"], member["connections"])
    raise NotFound(f"node {node}", "it has left the farm, or was removed", "See `farmctl status`")


def _show(session: Session, progress: DrainProgress) -> None:
    if session.json:
        data = {"node": progress.node, "state": progress.state, "connections": progress.connections}
        say_json(envelope("DrainProgress", data), stream=True)
    else:
        say(str(progress))


def _away(first: DrainProgress, current: DrainProgress) -> None:
    if first.state not in AWAY:
        raise PeerError(
            f"drain of {current.node}",
            f"the node went away ({current.state}) before its last connection ended",
            f"It stays drained when it comes back. See `farmctl status`, and `journalctl -u farmd` on {current.node}",
        )
    note(f"farmctl: {current.node} is not in the farm ({current.state}); it stays drained when it comes back")
