# SPDX-License-Identifier: Apache-2.0
"""`farmctl remove`, `replace`, `rekey` and `tiebreaker`: change the cluster's members, keys and tiebreaker."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace as changed
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from farmd.base.errors import DaemonUnreachable, FarmError, PeerError, Refused, TimedOut
from farmd.base.phrases import listed
from farmd.cli.cluster.configuration import (
    AloneOption,
    change,
    not_in_force,
    patient_client,
    wait_for_voters,
    wait_in_force,
)
from farmd.cli.cluster.init import give_up_lost, invitation, tell_missing_vote
from farmd.cli.options import NodeArgument
from farmd.cli.output import note
from farmd.cli.session import Session, verb
from farmd.findings.catalogue.member_commands import LAST_NODE, WOULD_LOSE_QUORUM
from farmd.model.answers import MemberData
from farmd.model.nodes import SILENT, MemberState, Role
from farmd.operations.progress import wait_until

if TYPE_CHECKING:
    from farmd.client import Client

_LEAVE_S = 60
_EVERYWHERE_S = 60.0
_ANSWER_S = 15.0
"""A farmd that starts again answers within this time."""
_STEPS = ("add", "use", "drop")

ForceKeysOption = Annotated[
    bool,
    typer.Option("--force", help="Even if other nodes are off: those do not get the new keys, and must join again"),
]


@verb()
def remove(session: Session, node: NodeArgument, force: ForceKeysOption = False, alone: AloneOption = False) -> None:
    """Take NODE out of the cluster for good.

    NODE may be off, or stolen. If NODE runs, its connections first get a minute to end. Then the cluster gets new keys,
    so that nobody can use the old keys that are still on NODE. If this command is interrupted, run it again.

    If two nodes are left, give them a tiebreaker (`farmctl tiebreaker`). Without a tiebreaker, when one node fails,
    the other node goes on only if it reaches a gateway, and no database fails over by itself.
    """
    known = patient_client(session).configuration().data  # farmd may be restarting for an earlier call.
    is_out = node in known["former"]
    if is_out:
        with _advise_rerun(node):
            wait_in_force(session, known["revision"]["number"])
    member, others = _members(session, "" if is_out else node)
    if member["self"] and not is_out:
        raise Refused(f"node {node}", "a server cannot remove itself", "Run this on another one")
    _check_away(others, force)
    if not is_out:
        session.client().compare_configuration(remove=node)  # If a module needs the node, fail before the drain.
        if member["state"] not in SILENT:
            _let_go(session, member, leaves=len(others) > 1)
        elif alone:
            give_up_lost(session)
        # With only two servers the change needs no majority: `node` is drained, and no third server can change files.
        alone_now = alone or (not others and member["state"] not in SILENT)
        with _advise_rerun(node), _undrain_if_refused(session, member):
            change(session, is_quiet=True, remove=node, alone=alone_now)
    with _advise_rerun(node):
        _rekey(session, others, alone=alone)
    wait_for_voters(session, f"{node} is no longer a member")
    tell_missing_vote(session)
    session.done(f"{node} is no longer a member. To remove farmd from it, run `farmctl uninstall --purge` there.")


@verb()
def replace(session: Session, node: NodeArgument, force: ForceKeysOption = False, alone: AloneOption = False) -> None:
    """Let a new server take the place of NODE, which is lost.

    The new server gets NODE's name, number and share of the clients. The cluster gets new keys, so that NODE stays out
    if it starts again. farmctl prints the command to run on the new server.
    """
    member, others = _members(session, node)
    if member["state"] not in SILENT:
        step = f"Switch {node} off first, or add a server with `farmctl invite`"
        raise Refused(f"node {node}", f"it is {member['state']}, not lost", step)
    if _answers(session, node):
        step = f"Switch {node} off, or run `systemctl disable --now farmd` there"
        raise Refused(f"node {node}", "its farmd still answers, so it would get the new keys", step)
    _check_away(others, force)
    _rekey(session, others, alone=alone)
    answer = session.client().invite(node, alone=alone)
    session.show(answer, invitation(answer.data))


def _answers(session: Session, node: str) -> bool:
    with suppress(FarmError):
        return bool(changed(session, node=node).client().status())
    return False


@verb()
def rekey(session: Session, force: ForceKeysOption = False, alone: AloneOption = False) -> None:
    """Give the cluster new keys. Clients are served meanwhile."""
    _, others = _members(session, "")
    _check_away(others, force)
    _check_web(session, _present(others))
    _rekey(session, others, alone=alone)
    session.done("all servers use the new keys")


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
    change(session, third_vote="" if place == "none" else place, alone=alone)


@contextmanager
def _advise_rerun(node: str) -> Iterator[None]:
    """Add to a PeerError or TimedOut that `remove` must be run again: `node` may still know the cluster's keys."""
    try:
        yield
    except (PeerError, TimedOut) as error:
        step = f"{error.next_step}. Then run `farmctl remove {node}` again: {node} may still know the cluster's keys"
        raise type(error)(error.subject, error.cause, step) from error


@contextmanager
def _undrain_if_refused(session: Session, member: MemberData) -> Iterator[None]:
    """If the removal is refused, end the drain that `remove` began. `member` is the status before that drain."""
    node, was_drained_for_it = member["name"], member["state"] == MemberState.UP and member["role"] != Role.WITNESS
    try:
        yield
    except Refused:
        if was_drained_for_it:
            note(f"{node} is not removed: {session.client().ready(node).data['text']}")
        raise
    except FarmError:
        if was_drained_for_it:
            note(f"{node} stays drained. If it is still a member and should serve, run `farmctl undrain {node}`")
        raise


def _members(session: Session, node: str) -> tuple[MemberData, Sequence[MemberData]]:
    """The member `node` (the first member if `node` is ""), and all members except `node` and this server."""
    members = session.client().status().data["members"]
    found = next((member for member in members if member["name"] == node), members[0])
    if node and found["name"] != node:
        names = ", ".join(member["name"] for member in members)
        raise Refused(f"node {node}", "the cluster has no such member", f"It has {names}")
    return found, [member for member in members if member["name"] != node and not member["self"]]


def _check_away(others: Sequence[MemberData], force: bool) -> None:
    away = [member["name"] for member in others if member["state"] in SILENT]
    if away and not force:
        names = listed(away)
        step = f"Bring {names} back first; with --force {names} will have to join again (`farmctl replace`)"
        raise Refused("new keys", f"{names} would not get the keys", step)


def _check_web(session: Session, names: Sequence[str]) -> None:
    """Raise Refused if farm-web or farmd does not answer on one of these members, which all send heartbeats."""
    from farmd.joining.caller import only_heard

    mute = list(names)

    def all_answer() -> bool:
        for name in tuple(mute):
            with suppress(DaemonUnreachable, PeerError, TimedOut):
                changed(session, node=name).client().configuration()
                mute.remove(name)
        return not mute

    if not (wait_until(all_answer, _ANSWER_S) or all_answer()):  # `wait_until` hides errors; the last try raises them.
        raise only_heard("new keys", mute)


def _let_go(session: Session, member: MemberData, *, leaves: bool) -> None:
    """Drain `member` for a minute at most, and then have it leave the farm. A witness needs no drain.

    If the others need its vote, or if it does not answer, it stays in the farm until the new configuration is in force.
    """
    node = member["name"]
    there = changed(session, node=node).client()
    if member["role"] != Role.WITNESS:
        try:
            there.drain(node, force=False, reason="it is removed")  # That node knows which of its modules can move.
        except (DaemonUnreachable, PeerError, TimedOut):
            session.client().drain(node, force=False, reason="it is removed")
        except Refused as error:
            if not (LAST_NODE.matches(error) or WOULD_LOSE_QUORUM.matches(error)):
                raise
            # farmd's remedy offers --force, but the --force of `remove` means something else.
            step = "First start or undrain another node, and fix what `farmctl status` shows"
            raise Refused(error.subject, error.cause, step) from error
        note(f"{node} gets no new clients; its connections have {_LEAVE_S} s to end")
        _wait_state(session, node, (MemberState.DRAINED, *SILENT), _LEAVE_S)
    if leaves:
        try:
            there.leave(force=False, within_s=0)
        except (Refused, DaemonUnreachable, PeerError, TimedOut):
            return
        if not _wait_state(session, node, SILENT, _EVERYWHERE_S):
            raise TimedOut(f"node {node}", "it does not leave the farm", f"Switch {node} off, then run this again")


def _wait_state(session: Session, node: str, states: Collection[str], within_s: float) -> bool:
    return wait_until(lambda: _members(session, node)[0]["state"] in states, within_s)


def _rekey(session: Session, others: Sequence[MemberData], **how: Any) -> None:
    """Replace the cluster's keys in three revisions: add the new keys, use them, drop the old keys.

    Before each step, the previous revision must be in force on all servers that are not away. That includes the
    first step, because the previous revision may be a step of an interrupted call.
    """
    # The only server left may still need the removed server's vote. With new keys it could no longer get that vote.
    if not others and not wait_until(lambda: session.client().configuration().data["is_settled"], _EVERYWHERE_S):
        step = "Switch the removed server off. Then run `farmctl undrain NODE --alone` here, with this server's name"
        raise TimedOut("new keys", "this server still needs the vote of a server that was removed", step)
    names = _present(others)
    _wait_everywhere(session, names, session.client().configuration().data["revision"]["number"])
    for number, step in enumerate(_STEPS, start=1):
        made = change(session, is_quiet=True, keys=step, **how)
        _wait_everywhere(session, names, made)
        note(f"new keys: step {number} of {len(_STEPS)} is done")


def _present(members: Sequence[MemberData]) -> list[str]:
    return [member["name"] for member in members if member["state"] not in SILENT]


def _wait_everywhere(session: Session, names: Sequence[str], revision: int) -> None:
    for name in names:
        if not wait_until(partial(_has, changed(session, node=name).client(), revision), _EVERYWHERE_S):
            cause = f"revision {revision} is not in force there after {_EVERYWHERE_S:.0f} s"
            late = not_in_force(session, f"node {name}", cause)
            raise TimedOut(late.subject, late.cause, f"{late.next_step}. Then run the same command again")


def _has(client: Client, revision: int) -> bool:
    now = client.configuration().data
    return bool(now["revision"]["number"] >= revision and now["is_in_force"])
