# SPDX-License-Identifier: Apache-2.0
"""Removes or replaces a member, and gives the cluster new keys."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from farmd.base.errors import FarmError, NotFound, PeerError, Refused, TimedOut
from farmd.base.findings.catalogue.member_commands import LAST_NODE, WOULD_LOSE_QUORUM
from farmd.base.findings.catalogue.operations import (
    KEYS_WOULD_MISS_NODES,
    MODULE_IS_NO_MEMBER,
    NODE_DOES_NOT_LEAVE,
    NODE_NOT_LOST,
    NODE_STILL_ANSWERS,
    NOT_A_MEMBER,
    REMOVE_ELSEWHERE,
    REMOVED_VOTER_NEEDED,
)
from farmd.base.findings.finding import reworded
from farmd.base.phrases import listed
from farmd.client import Client
from farmd.control.operations.change import commit, not_in_force, patient_client, wait_for_voters, wait_in_force
from farmd.control.operations.clients import Clients
from farmd.control.operations.nodes.drain import moves_modules
from farmd.control.operations.nodes.going_alone import give_up_lost, risks_of_giving_up
from farmd.control.operations.planning import is_busy, member_status
from farmd.control.operations.progress import UNREACHED, Progress, Steps, done, wait_until
from farmd.control.operations.runner import NoState, OperationKind
from farmd.model.answers import MemberData
from farmd.model.cluster.nodes import SILENT, MemberState, Role
from farmd.model.operations import RekeyOrder, RemovalOrder
from farmd.model.plans import ChangePlan, PlanStep, Risk

_LEAVE_S = 60
_EVERYWHERE_S = 60.0
_ANSWER_S = 15.0
"""A farmd that starts again answers within this time."""
_STEPS = ("add", "use", "drop")
_NEW_KEYS = PlanStep("rekey", "The cluster gets new keys, in three steps. Clients are served meanwhile")


def remove_member(cluster: Clients, order: RemovalOrder) -> Steps[None]:
    """Drain the node of `order`, take it out of the configuration, and replace the keys that it knows."""
    node, alone = order.node, order.alone
    configuration = patient_client(cluster).configuration().data  # farmd may be restarting for an earlier call.
    if node in configuration["former"]:
        with _advise_rerun(node):
            yield from wait_in_force(cluster, configuration["revision"]["number"])
    member, others = _check_removal(cluster, order)
    if member is not None:
        if member["state"] not in SILENT:
            yield from _drain_and_leave(cluster, member, leaves=len(others) > 1)
        elif alone:
            yield from give_up_lost(cluster)
        # With only two servers the change needs no majority: `node` is drained, and no third server can change files.
        alone_now = alone or (not others and member["state"] not in SILENT)
        with _advise_rerun(node):
            yield from _remove_from_configuration(cluster, member, alone=alone_now)
    with _advise_rerun(node):
        yield from _rekey(cluster, others, alone=alone)
    yield from wait_for_voters(cluster, f"{node} is no longer in the cluster")
    yield from warn_of_missing_vote(cluster)
    yield done(
        f"{node} is no longer in the cluster. To remove farmd from it, run `farmctl node uninstall --purge` there."
    )


def _check_removal(cluster: Clients, order: RemovalOrder) -> tuple[MemberData | None, Sequence[MemberData]]:
    """Return the member to remove, or None if only its keys are left, and the other members. Raises FarmError."""
    node = order.node
    if node in patient_client(cluster).configuration().data["former"]:
        others = [other for other in _member_and_others(cluster, "")[1] if other["name"] != node]
        _refuse_if_nodes_away(others, order.force)
        return None, others
    member, others_of_member = _member_and_others(cluster, node)
    if member["self"]:
        raise REMOVE_ELSEWHERE.error(node=node)
    _refuse_if_nodes_away(others_of_member, order.force)
    cluster.client().compare_configuration(remove=node)  # A module may need the node.
    return member, others_of_member


def _plan_removal(cluster: Clients, order: RemovalOrder) -> ChangePlan:
    node, (member, others) = order.node, _check_removal(cluster, order)
    steps, risks = [], [Risk("node-removed", f"{node} can come back only as a new node")]
    if member is not None:
        if member["state"] not in SILENT and member["role"] != Role.WITNESS:
            if not is_busy(member_status(cluster)):
                _drain(cluster, node, Clients.plan_of)
            steps.append(PlanStep("drain", f"{node} gets no new clients. Its connections get {_LEAVE_S} s", node))
        steps.append(PlanStep("remove", f"{node} is taken out of farm.toml", node))
    risks += _risks_of_new_keys(cluster, others, alone=order.alone)
    return ChangePlan(f"Remove {node}", (*steps, _NEW_KEYS), tuple(risks))


def replace_member(cluster: Clients, order: RemovalOrder) -> Steps[None]:
    """Give the cluster new keys, which the lost node of `order` lacks. Whoever has asked then gets the invitation.

    Its token is no part of the operation, whose log is kept.
    """
    others = _check_replacement(cluster, order)
    if order.alone and _lacks_lease(cluster):  # A new server can join only a cluster that serves.
        yield from give_up_lost(cluster)
    yield from _rekey(cluster, others, alone=order.alone)
    yield Progress("done", f"{order.node} is locked out, and its replacement can be invited", outcome="done")


def _check_replacement(cluster: Clients, order: RemovalOrder) -> Sequence[MemberData]:
    """Return the members that stay besides this node. Raises FarmError, as if the node of `order` is not lost."""
    member, others = _member_and_others(cluster, order.node)
    if member["state"] not in SILENT:
        raise NODE_NOT_LOST.error(node=order.node, state=member["state"])
    if _node_answers(cluster, order.node):
        raise NODE_STILL_ANSWERS.error(node=order.node)
    _refuse_if_nodes_away(others, order.force)
    return others


def _plan_replacement(cluster: Clients, order: RemovalOrder) -> ChangePlan:
    others = _check_replacement(cluster, order)
    locked_out = Risk("node-replaced", f"If {order.node} starts again, it stays out of the cluster")
    risks = locked_out, *_risks_of_new_keys(cluster, others, alone=order.alone)
    return ChangePlan(f"Replace {order.node}", (_NEW_KEYS,), risks)


def rekey_cluster(cluster: Clients, order: RekeyOrder) -> Steps[None]:
    """Give the cluster new keys."""
    yield from _rekey(cluster, _check_rekeying(cluster, order), alone=order.alone)
    yield done("all nodes use the new keys")


def _check_rekeying(cluster: Clients, order: RekeyOrder) -> Sequence[MemberData]:
    """Return the other members. Raises Refused if one would miss the keys."""
    _, others = _member_and_others(cluster, "")
    _refuse_if_nodes_away(others, order.force)
    _check_web(cluster, _present_names(others))
    return others


def _plan_rekeying(cluster: Clients, order: RekeyOrder) -> ChangePlan:
    others = _check_rekeying(cluster, order)
    risks = tuple(_risks_of_new_keys(cluster, others, alone=order.alone))
    return ChangePlan("Give the cluster new keys", (_NEW_KEYS,), risks)


def _risks_of_new_keys(cluster: Clients, others: Sequence[MemberData], *, alone: bool) -> Iterator[Risk]:
    yield Risk("keys-replaced", "Browsers and CI jobs need the new ca.pem, and the cluster needs a new backup")
    if away := [member["name"] for member in others if member["state"] in SILENT]:
        yield Risk("keys-missed", f"{listed(away)} will not get the new keys, and must join again")
    if alone:
        yield from risks_of_giving_up(cluster)


# They have no state: the configuration shows how far they are.
REMOVE = OperationKind(
    RemovalOrder,
    NoState,
    lambda run: remove_member(run.cluster, run.order),
    what=lambda order: f"removal of {order.node}",
    command="node remove",
    plan=_plan_removal,
)
REPLACE = OperationKind(
    RemovalOrder,
    NoState,
    lambda run: replace_member(run.cluster, run.order),
    what=lambda order: f"replacement of {order.node}",
    command="node replace",
    plan=_plan_replacement,
)
REKEY = OperationKind(
    RekeyOrder,
    NoState,
    lambda run: rekey_cluster(run.cluster, run.order),
    what=lambda _: "change of the keys",
    command="cluster rekey",
    plan=_plan_rekeying,
)


def warn_of_missing_vote(cluster: Clients) -> Steps[None]:
    """Warn if, for lack of a vote, the death of one server would stop all servers or prevent a module's failover."""
    with suppress(FarmError):  # The command has done its work, whatever farmd answers now.
        for problem in cluster.client().status().data["problems"]:
            if problem.get("order") in ("third-vote", "voters"):
                yield Progress("voters", f"{problem['text']}. {problem['next_step']}", kind="remark")


def _remove_from_configuration(cluster: Clients, member: MemberData, *, alone: bool) -> Steps[None]:
    """Commit a configuration without `member`. If that is refused, undrain the node, if it was drained for this.

    `member` is the node's status from before the drain. `alone` commits even without quorum. Errors are raised again.
    """
    node, was_drained_for_it = member["name"], member["state"] == MemberState.UP and member["role"] != Role.WITNESS
    try:
        yield from commit(cluster, remove=node, alone=alone)
    except Refused:
        if was_drained_for_it:
            yield Progress("undrain", f"{node} is not removed: {cluster.client().ready(node).data['text']}", node)
        raise
    except FarmError:
        if was_drained_for_it:
            text = f"{node} stays drained. If it is still in the cluster and should serve, run `farmctl undrain {node}`"
            yield Progress("drain", text, node)
        raise


def _lacks_lease(cluster: Clients) -> bool:
    """Return whether the local node is one that serves clients (no witness), and has no valid lease."""
    status = cluster.client().status().data
    return not status["lease"]["valid"] and any(
        member["self"] and member["role"] == Role.NODE for member in status["members"]
    )


def _node_answers(cluster: Clients, node: str) -> bool:
    with suppress(FarmError):
        return bool(cluster.on(node).client().status())
    return False


@contextmanager
def _advise_rerun(node: str) -> Iterator[None]:
    """Add to a PeerError or TimedOut that `remove` must be run again: `node` may still know the cluster's keys."""
    try:
        yield
    except (PeerError, TimedOut) as error:
        step = (
            f"{error.next_step}. Then run `farmctl node remove {node}` again: {node} may still know the cluster's keys"
        )
        raise reworded(error, next_step=step) from error


def _member_and_others(cluster: Clients, node: str) -> tuple[MemberData, Sequence[MemberData]]:
    """Return the status of the member `node`, and the statuses of all members except `node` and the local node.

    If `node` is "", the first value is the first member. Raises FarmError if `node` is no member.
    """
    status = cluster.client().status().data
    members = status["members"]
    named_member = next((member for member in members if member["name"] == node), members[0])
    if node and named_member["name"] != node:
        if node in status.get("pairs", ()) or any(module["name"] == node for module in status.get("modules", ())):
            raise MODULE_IS_NO_MEMBER.error(name=node)
        raise NOT_A_MEMBER.error(name=node, members=[member["name"] for member in members])
    return named_member, [member for member in members if member["name"] != node and not member["self"]]


def _refuse_if_nodes_away(others: Sequence[MemberData], force: bool) -> None:
    """Raise Refused if one of `others` is silent and would miss the new keys, unless `force` is set."""
    away = [member["name"] for member in others if member["state"] in SILENT]
    if away and not force:
        raise KEYS_WOULD_MISS_NODES.error(nodes=away)


def _check_web(cluster: Clients, names: Sequence[str]) -> None:
    """Raise Refused if farm-web or farmd does not answer on one of the members `names`, which all send heartbeats."""
    from farmd.control.joining.caller import only_heard

    mute = list(names)

    def all_answer() -> bool:
        """Ask each member that has not answered yet, and return whether all have answered now."""
        for name in tuple(mute):
            with suppress(*UNREACHED):
                cluster.on(name).client().configuration()
                mute.remove(name)
        return not mute

    if not (wait_until(all_answer, _ANSWER_S) or all_answer()):  # `wait_until` hides errors; the last try raises them.
        raise only_heard("new keys", mute)


def _drain_and_leave(cluster: Clients, member: MemberData, *, leaves: bool) -> Steps[None]:
    """Drain `member` for a minute at most, and with `leaves` have it leave the cluster. A witness needs no drain.

    If the others need its vote, or if it does not answer, it stays in the farm until the new configuration is in force.
    """
    node = member["name"]
    node_client = cluster.on(node).client()
    if member["role"] != Role.WITNESS:
        _drain(cluster, node, lambda asked, request: request(asked.client()))
        yield Progress("drain", f"{node} gets no new clients; its connections have {_LEAVE_S} s to end", node)
        _wait_state(cluster, node, (MemberState.DRAINED, *SILENT), _LEAVE_S)
    if leaves:
        try:
            node_client.leave(force=False, within_s=0)
        except (Refused, *UNREACHED):
            return
        while not _wait_state(cluster, node, SILENT, _EVERYWHERE_S):
            if not _moves_modules(node_client):
                raise NODE_DOES_NOT_LEAVE.error(node=node)
            yield Progress("drain", f"a worker on {node} is still finishing its job", node)


def _drain(cluster: Clients, node: str, send: Callable[[Clients, Callable[[Client], object]], object]) -> None:
    """`send` the request to drain `node` to that node, which knows which of its modules can move; else to this one."""

    def request(client: Client) -> object:
        return client.drain(node, force=False, reason="it is removed")

    try:
        send(cluster.on(node), request)
    except (*UNREACHED, NotFound):  # A node of release 7227c079 has no route for plans.
        send(cluster, request)
    except Refused as error:
        if not (LAST_NODE.matches(error) or WOULD_LOSE_QUORUM.matches(error)):
            raise
        # farmd's remedy offers --force, but the --force of `remove` means something else.
        step = "First start or undrain another node, and fix what `farmctl status` shows"
        raise reworded(error, next_step=step) from error


def _moves_modules(node_client: Client) -> bool:
    with suppress(FarmError):
        return moves_modules(node_client.status().data)
    return False


def _wait_state(cluster: Clients, node: str, states: Collection[str], within_s: float) -> bool:
    """Wait up to `within_s` until the member `node` is in one of `states`. Return whether it is."""
    return wait_until(lambda: _member_and_others(cluster, node)[0]["state"] in states, within_s)


def _rekey(cluster: Clients, others: Sequence[MemberData], **how: Any) -> Steps[None]:
    """Replace the cluster's keys in three revisions: add the new keys, use them, drop the old keys.

    `others` are the other members that stay, and `how` is passed to `commit`. Before each step, the previous revision
    must be in force on all servers that are not away. That includes the first step, because the previous revision may
    be a step of an interrupted call.
    """
    # The only server left may still need the removed server's vote. With new keys it could no longer get that vote.
    if not others and not wait_until(lambda: cluster.client().configuration().data["is_settled"], _EVERYWHERE_S):
        raise REMOVED_VOTER_NEEDED.error()
    names = _present_names(others)
    _wait_everywhere(cluster, names, cluster.client().configuration().data["revision"]["number"])
    for number, step in enumerate(_STEPS, start=1):
        revision = (yield from commit(cluster, keys=step, **how)).data["revision"]
        _wait_everywhere(cluster, names, revision)
        yield Progress("rekey", f"new keys: step {number} of {len(_STEPS)} is done", values={"keys": step})


def _present_names(members: Sequence[MemberData]) -> list[str]:
    return [member["name"] for member in members if member["state"] not in SILENT]


def _wait_everywhere(cluster: Clients, names: Sequence[str], revision: int) -> None:
    """Wait until `revision` is in force on each of the nodes `names`. Raises FarmError on a timeout."""
    for name in names:
        if not wait_until(partial(_has_revision, cluster.on(name).client(), revision), _EVERYWHERE_S):
            late = not_in_force(cluster, revision, _EVERYWHERE_S, name)
            raise reworded(late, next_step=f"{late.next_step}. Then run the same command again")


def _has_revision(client: Client, revision: int) -> bool:
    configuration = client.configuration().data
    return bool(configuration["revision"]["number"] >= revision and configuration["is_in_force"])
