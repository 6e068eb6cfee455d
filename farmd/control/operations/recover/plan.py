# SPDX-License-Identifier: Apache-2.0
"""Decides from what is left of a cluster how its services can run again, and what that costs. Pure.

A plan rests only on what the nodes say now. So after an interruption, the next plan has the remaining steps.
It never makes a choice between two replicas that both may count, and never uses files that farmd cannot vouch for.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from farmd.base.findings.catalogue import recovery
from farmd.base.findings.catalogue.members import FARM_NOT_STARTED
from farmd.base.findings.finding import Finding
from farmd.model.cluster.nodes import SILENT, Role
from farmd.status.diagnosis import ClusterDiagnosis
from farmd.status.diagnosis.outages import lacks_quorum, record_needs_all, silent_voters
from farmd.status.diagnosis.replicas import PairLeft, ReplicaContent, ReplicaLeft, pairs_left


class RecoveryVerb(StrEnum):
    """The commands of which a plan is made."""

    ALONE = "alone"
    STOP = "stop"
    DEMOTE = "demote"
    GIVE_UP = "give-up"
    START = "start"
    PROMOTE = "promote"
    BEGIN_RESTORE = "begin-restore"
    END_RESTORE = "end-restore"
    ALLOW_BACKUPS = "allow-backups"


class LossKind(StrEnum):
    """What a module loses if it goes on with one replica."""

    POSSIBLE = "possible"
    """Whatever the other node wrote alone. Nobody knows whether it did."""
    STALE = "stale"
    REVERTED = "reverted"
    MIXED = "mixed"
    OTHER_SIDE = "other-side"
    NEW_FILES = "new-files"
    BACKUP = "backup"


@dataclass(frozen=True, slots=True)
class RecoveryAction:
    """One command to one node. `accept` is that of `farmctl node promote`."""

    verb: RecoveryVerb
    node: str
    module: str = ""
    accept: str = ""


@dataclass(frozen=True, slots=True)
class DataLoss:
    """`module` goes on with the replica on `kept`, and without that on `other`."""

    module: str
    kind: LossKind
    kept: str
    other: str


@dataclass(frozen=True, slots=True)
class RecoveryChoices:
    """The operator's choices of replicas and backups. None of them accepts a loss."""

    keep: Mapping[str, str] = field(default_factory=dict)
    """By module: the node whose replica counts."""
    restore: Collection[str] = ()
    """The modules that are to get a backup."""
    restored: Collection[str] = ()
    """The modules whose backup has been restored."""


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """Empty if the cluster needs no person."""

    actions: tuple[RecoveryAction, ...] = ()
    losses: tuple[DataLoss, ...] = ()
    must_be_off: tuple[str, ...] = ()
    obstacles: tuple[Finding, ...] = ()
    """Why something stays down even after `actions`."""


_Part = RecoveryAction | DataLoss | Finding
_AFTER_RESTORE = (RecoveryVerb.END_RESTORE, RecoveryVerb.ALLOW_BACKUPS)
_ACCEPT = {ReplicaContent.MIXED: "inconsistent", ReplicaContent.NEW: "first"}
_LOSSES = {
    ReplicaContent.REVERTIBLE: LossKind.REVERTED,
    ReplicaContent.MIXED: LossKind.MIXED,
    ReplicaContent.NEW: LossKind.NEW_FILES,
}


def plan_recovery(health: ClusterDiagnosis, choices: RecoveryChoices, answering: Collection[str] = ()) -> RecoveryPlan:
    """Return the plan that brings the cluster's services back, with its data losses and obstacles.

    `answering` are the nodes without heartbeats whose farmd answers.
    """
    pairs = list(pairs_left(health.view, health.statuses))
    goes_alone = _needs_new_quorum(health)
    parts: list[_Part] = []
    must_be_off = set(missing_nodes(health) if goes_alone else ())
    if goes_alone:
        if isinstance(first := _go_alone(health, pairs), Finding):
            return RecoveryPlan(obstacles=(first,))
        parts.append(first)
    for pair in pairs:
        module_parts = list(_plan_module(health, pair, choices, goes_alone=goes_alone))
        if any(isinstance(part, RecoveryAction) and part.verb not in _AFTER_RESTORE for part in module_parts):
            must_be_off.update(pair.absent)
        if goes_alone and not any(isinstance(part, DataLoss) for part in module_parts):
            module_parts += _loss_by_new_quorum(pair)
        parts += module_parts
    connected = (
        node for pair in pairs for node in pair.absent if any(replica.is_connected for replica in pair.replicas)
    )
    if running := must_be_off & {*answering, *connected}:
        return RecoveryPlan(obstacles=tuple(recovery.MISSING_NODE_RUNS(node=node) for node in sorted(running)))
    actions = [part for part in parts if isinstance(part, RecoveryAction)]
    # With a quorum, an application could start by itself on the files that a backup is to replace.
    actions.sort(key=lambda action: action.verb is not RecoveryVerb.BEGIN_RESTORE)
    return RecoveryPlan(
        actions=tuple(actions),
        losses=tuple(part for part in parts if isinstance(part, DataLoss)),
        must_be_off=tuple(sorted(must_be_off)),
        obstacles=tuple(part for part in parts if isinstance(part, Finding)),
    )


def missing_nodes(health: ClusterDiagnosis) -> list[str]:
    """Return the names of the members that send no heartbeats."""
    return [member["name"] for member in health.view["members"] if member["state"] in SILENT]


def _needs_new_quorum(health: ClusterDiagnosis) -> bool:
    """Return whether no node can get a lease until an operator lets one serve alone.

    Counting voters is not enough: those that are heard may be too new to vote.
    """
    problems = (problem for status in health.statuses.values() for problem in status["problems"])
    has_tiebreaker = any(vote["answers"] for vote in health.view.get("third_vote", ()))
    is_stuck = any(
        FARM_NOT_STARTED.matches(problem)
        or (problem.get("order") == "alone" and not (has_tiebreaker and recovery.NO_QUORUM.matches(problem)))
        for problem in problems
    )
    return lacks_quorum(health.view, health.statuses) or (is_stuck and not health.view["lease"]["valid"])


def _go_alone(health: ClusterDiagnosis, pairs: list[PairLeft]) -> RecoveryAction | Finding:
    """Return the action that lets one node serve alone, or the finding that prevents choosing a node.

    That node's registers win, so the node with the most newest replicas is chosen.
    """
    heard = [
        member["name"]
        for member in health.view["members"]
        if member["role"] == Role.NODE and member["state"] not in SILENT
    ]
    if unasked := [node for node in heard if node not in health.statuses] + [
        node for pair in pairs for node in pair.unasked
    ]:
        return recovery.NODE_NOT_ASKED(node=unasked[0])
    if not heard:
        return recovery.ONLY_WITNESSES_LEFT()
    newest = [replica.node for pair in pairs if (replica := _obvious_choice(pair))]
    return RecoveryAction(RecoveryVerb.ALONE, max(heard, key=newest.count))


def _loss_by_new_quorum(pair: PairLeft) -> Iterator[DataLoss]:
    """Yield the possible data loss if a replica of `pair` starts serving under a newly forced quorum.

    The lost voters may have known of a newer replica.
    """
    if pair.primary and pair.primary.mirror.get("gate") == "alone":
        return  # The register has kept the other replica from taking over.
    able = [
        replica for replica in pair.replicas if replica.content in (ReplicaContent.CONSISTENT, ReplicaContent.UNKNOWN)
    ]
    if sum(replica.is_connected for replica in able) < len(
        pair.nodes
    ):  # Two replicas that see each other know the newer.
        yield from (_loss(pair, replica, LossKind.POSSIBLE) for replica in able[:1])


def _plan_module(
    health: ClusterDiagnosis, pair: PairLeft, choices: RecoveryChoices, *, goes_alone: bool
) -> Iterator[_Part]:
    """Yield the actions, data losses and obstacles of recovering the mirror module `pair`.

    `goes_alone` says that the plan lets one node serve without a quorum.
    """
    name = pair.name
    restores = name in choices.restore
    is_served = bool(health.of(name).nodes)
    if name in choices.restored and pair.primary:
        held = (replica for replica in pair.replicas if replica.mirror.get("restoring"))
        yield from (RecoveryAction(RecoveryVerb.END_RESTORE, replica.node, name) for replica in held)
        for replica in pair.replicas:
            if "backup" in replica.module and replica.module["backup"].get("held"):
                yield RecoveryAction(RecoveryVerb.ALLOW_BACKUPS, replica.node, name)
    if restores and is_served:
        yield recovery.RESTORE_OF_SERVED_MODULE(module=name)
    elif pair.is_split:
        yield from _with_one_replica(pair, choices, goes_alone=goes_alone)
    elif (primary := pair.primary) is not None:
        if restores and not all(replica.mirror.get("restoring") for replica in pair.replicas):
            yield _loss(pair, primary, LossKind.BACKUP)
            yield from _prepare(pair, primary, restores=True)
    elif is_served:
        return
    elif obstacle := _obstacle(health, pair, goes_alone=goes_alone):
        yield obstacle
    elif restores or pair.waits_for_person or (goes_alone and pair.absent):
        yield from _with_one_replica(pair, choices, goes_alone=goes_alone)
    elif pair.absent and not pair.replicas[0].module["wanted"]:
        yield RecoveryAction(RecoveryVerb.START, pair.replicas[0].node, name)


def _obstacle(health: ClusterDiagnosis, pair: PairLeft, *, goes_alone: bool) -> Finding | None:
    """Return why no replica of the module `pair`, which has no primary, can safely be promoted; None if one can."""
    if pair.unasked:
        return recovery.NODE_NOT_ASKED(node=pair.unasked[0])
    if not pair.replicas:
        return recovery.NO_REPLICA_LEFT(module=pair.name, nodes=pair.nodes)
    for replica in pair.replicas:
        cause = replica.mirror.get("trouble") or replica.mirror["why"]
        if (
            replica.content is ReplicaContent.UNKNOWN
            or replica.mirror.get("barred")
            or replica.mirror.get("disk_hangs")
        ):
            return recovery.REPLICA_UNUSABLE(module=pair.name, node=replica.node, cause=cause)
        if not (pair.absent or replica.is_connected):
            return recovery.REPLICAS_NOT_CONNECTED(module=pair.name, nodes=pair.nodes)
        if replica.lacks_arbiter and not goes_alone:
            if record_needs_all(health.view, health.statuses):
                return recovery.RECORD_NEEDS_ALL_VOTERS(module=pair.name, away=silent_voters(health.view))
            return recovery.RECORD_UNREACHABLE(module=pair.name, cause=cause)
    return None


def _with_one_replica(pair: PairLeft, choices: RecoveryChoices, *, goes_alone: bool) -> Iterator[_Part]:
    """Yield the actions and losses of going on with one replica of `pair`, or the finding that none is chosen.

    The operator's `choices` come before farmd's own choice. `goes_alone` says that the plan lets one node serve without
    a quorum.
    """
    name = pair.name
    restores = name in choices.restore
    obvious = _obvious_choice(pair)
    kept = next((replica for replica in pair.replicas if replica.node == choices.keep.get(name)), obvious)
    if kept is None and restores:  # A backup replaces the files of both.
        kept = min(pair.replicas, key=lambda replica: replica.content is ReplicaContent.NEW)
    if kept is None:
        nodes = [replica.node for replica in pair.replicas]
        options = " or ".join(f"`--keep {name}={node}`" for node in nodes)
        yield recovery.REPLICA_NOT_CHOSEN(module=name, nodes=nodes, options=options, may_restore=not pair.is_split)
        return
    kind = LossKind.BACKUP if restores else _loss_kind(pair, kept, is_obvious=kept is obvious, goes_alone=goes_alone)
    if kind:
        yield _loss(pair, kept, kind)
    for other in pair.replicas:
        if other is not kept and kept is not obvious and other.content is not ReplicaContent.NEW:
            yield from _give_up(name, other)
    yield from _prepare(pair, kept, restores=restores)
    if not kept.is_primary:
        accept = _ACCEPT.get(kept.content, "stale" if kind or kept.lacks_record else "")
        yield RecoveryAction(RecoveryVerb.PROMOTE, kept.node, name, accept)


def _obvious_choice(pair: PairLeft) -> ReplicaLeft | None:
    """Return the replica of `pair` that can be kept without asking the operator, or None if there is none.

    That is the only reachable replica with data, if it is consistent or can be reverted, or else the newer of two. A
    split brain always gives None.
    """
    if pair.is_split:
        return None
    with_data = [replica for replica in pair.replicas if replica.content is not ReplicaContent.NEW]
    if len(with_data) == 1:
        return with_data[0] if with_data[0].content in (ReplicaContent.CONSISTENT, ReplicaContent.REVERTIBLE) else None
    if any(
        replica.mirror.get("promotion_refused") and not (replica.is_stale or replica.lacks_record)
        for replica in with_data
    ):
        return None  # Such as after a failed verify: generations do not show which is right.
    newest = (replica for replica in with_data if replica.mirror.get("newer") in ("this", "neither"))
    return max(newest, key=_served_last, default=None)


def _served_last(replica: ReplicaLeft) -> bool:
    """Return whether the node of `replica` is the last primary in the replica's own history."""
    return any(entry["node"] == replica.mirror["node"] for entry in replica.mirror["history"][-1:])


def _loss_kind(pair: PairLeft, kept: ReplicaLeft, *, is_obvious: bool, goes_alone: bool) -> LossKind | None:
    """Return the kind of data loss of going on with the replica `kept` of `pair`.

    None means that nothing is lost, or that the register would refuse the promotion. `is_obvious` says that farmd would
    choose `kept` by itself, and `goes_alone` that the plan lets one node serve without a quorum.
    """
    if kept.content in _LOSSES:
        return _LOSSES[kept.content]
    if not is_obvious:
        return LossKind.OTHER_SIDE
    if kept.is_stale:
        return LossKind.STALE
    if not pair.absent and all(replica.content is ReplicaContent.CONSISTENT for replica in pair.replicas):
        return None
    is_unguarded = goes_alone or kept.mirror["arbiter"] == "operator"
    return LossKind.POSSIBLE if is_unguarded or kept.mirror.get("promotion_refused") else None


def _loss(pair: PairLeft, kept: ReplicaLeft, kind: LossKind) -> DataLoss:
    """Return the data loss of `kind` for going on with the replica `kept`, and without the pair's other one."""
    return DataLoss(pair.name, kind, kept.node, next(node for node in pair.nodes if node != kept.node))


def _give_up(module: str, replica: ReplicaLeft) -> Iterator[RecoveryAction]:
    """Yield the actions that discard `replica`, so that a resync overwrites it. A primary is demoted first."""
    if replica.is_primary:
        yield RecoveryAction(RecoveryVerb.STOP, replica.node, module)
        yield RecoveryAction(RecoveryVerb.DEMOTE, replica.node, module)
    # While the brain is split, this starts nothing. After the give-up, no later plan would know that it is due.
    if replica.is_primary or (replica.mirror.get("split") and not replica.module["wanted"]):
        yield RecoveryAction(RecoveryVerb.START, replica.node, module)
    yield RecoveryAction(RecoveryVerb.GIVE_UP, replica.node, module)


def _prepare(pair: PairLeft, kept: ReplicaLeft, *, restores: bool) -> Iterator[RecoveryAction]:
    """Yield the actions that precede the promotion of `kept`: allow the module to run there, if it is stopped.

    With `restores`, the application is first kept from starting until a backup is restored. That is done on both
    replicas, because a standby must not take over with half a backup either.
    """
    for replica in pair.replicas:
        if restores and not replica.mirror.get("restoring"):
            yield RecoveryAction(RecoveryVerb.BEGIN_RESTORE, replica.node, pair.name)
    if not kept.module["wanted"]:
        yield RecoveryAction(RecoveryVerb.START, kept.node, pair.name)
