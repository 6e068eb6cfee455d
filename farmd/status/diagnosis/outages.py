# SPDX-License-Identifier: Apache-2.0
"""Finds the outages that only a person can end: a lost quorum, a split brain, no current replica.

Each stands for the symptoms that `links.OF_AN_OUTAGE` lists, because none of their remedies helps.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from farmd.base.findings.catalogue import recovery
from farmd.base.findings.catalogue.members import FARM_NOT_STARTED, NO_LEASE
from farmd.base.findings.catalogue.mirrors import SPLIT_BRAIN, VOTER_IS_NEW
from farmd.base.findings.finding import FindingKind, Subject
from farmd.model.cluster.nodes import SILENT
from farmd.status.diagnosis.cluster import AskedCluster, ObservedFinding
from farmd.status.diagnosis.replicas import PairLeft, ReplicaContent, pairs_left

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus


def silent_voters(view: FarmStatus) -> list[str]:
    """Return the voters that send no heartbeats."""
    return [member["name"] for member in view["members"] if member["voter"] and member["state"] in SILENT]


def lacks_quorum(view: FarmStatus, statuses: Mapping[str, FarmStatus]) -> bool:
    """Return whether no node has a lease, nor will get one while the silent voters stay away.

    `statuses` are those of all nodes that answered, and `view` is the most authoritative of them.
    """
    away = silent_voters(view)
    if view["lease"]["valid"] or not away or any(vote["answers"] for vote in view.get("third_vote", ())):
        return False
    needs_all = all(any(map(FARM_NOT_STARTED.matches, status["problems"])) for status in statuses.values())
    return needs_all or 2 * len(away) >= sum(member["voter"] for member in view["members"])


def record_needs_all(view: FarmStatus, statuses: Mapping[str, FarmStatus]) -> bool:
    """Return whether the mirrors' primary records can be neither read nor made anew, for lack of voters.

    That is so if half of the voters or more are silent or new (without records), with at least one of each: a new
    record needs all voters. `view` is the most authoritative of the nodes' `statuses`.
    """
    new = sum(any(map(VOTER_IS_NEW.matches, status["problems"])) for status in statuses.values())
    away = len(silent_voters(view))
    return bool(new and away) and 2 * (new + away) >= sum(member["voter"] for member in view["members"])


def lasting_outages(cluster: AskedCluster, problems: Sequence[ObservedFinding]) -> Iterator[ObservedFinding]:
    """Yield the outages that only an administrator can end, such as a lost quorum or a split brain.

    `problems` are those that all nodes of `cluster` report.
    """
    view, statuses = cluster.view, cluster.statuses
    away = silent_voters(view)
    everything = Subject((*statuses, *away), tuple(view.get("pairs", ())))
    if lacks_quorum(view, statuses):
        unstarted = next((problem for problem in problems if problem.is_a(FARM_NOT_STARTED)), None)
        if unstarted and not any(problem.is_a(NO_LEASE) for problem in problems):
            if everything.services:  # As after `farmctl cluster restore`.
                yield replace(unstarted, reach=everything)
        else:
            action = next((problem.problem.get("order", "") for problem in problems if problem.is_a(NO_LEASE)), "")
            no_quorum = recovery.NO_QUORUM.variant(action=action)(left=list(statuses), away=away)
            yield ObservedFinding.of(no_quorum, *statuses, reach=everything)
    elif voters := _voters_without_records(view, statuses):
        yield ObservedFinding.of(recovery.VOTES_LOST(voters=voters, absent=away), *voters, reach=everything)
    else:
        for pair in pairs_left(view, statuses):
            yield from _of_pair(pair, cluster, problems)


def _of_pair(pair: PairLeft, cluster: AskedCluster, problems: Sequence[ObservedFinding]) -> Iterator[ObservedFinding]:
    """Yield the outage of the mirror module `pair` that needs an administrator, if it has one.

    That is a split brain, an unfinished restore, lost records, or no replica that may become primary.
    """
    holders = [replica.node for replica in pair.replicas]
    reach = Subject(tuple(pair.absent), (pair.name,))
    if pair.is_split:
        split = SPLIT_BRAIN(mirror=pair.name).variant(remedy=recovery.SPLIT_BRAIN_REMEDY)
        yield ObservedFinding.of(split, *holders, reach=reach)
    elif pair.primary and pair.primary.mirror.get("restoring"):
        for problem in problems:
            if problem.is_a(recovery.RESTORE_UNFINISHED) and problem.subject.services == reach.services:
                yield replace(problem, reach=reach)
    elif record_needs_all(cluster.view, cluster.statuses) and any(replica.lacks_arbiter for replica in pair.replicas):
        away = silent_voters(cluster.view)
        lost = recovery.RECORDS_LOST(module=pair.name, absent=away)
        yield ObservedFinding.of(lost, *holders, reach=replace(reach, nodes=(*cluster.statuses, *away)))
    elif pair.waits_for_person and (kind := _why_no_primary(pair)):
        yield ObservedFinding.of(kind(module=pair.name, holders=holders, absent=pair.absent), *holders, reach=reach)


def _voters_without_records(view: FarmStatus, statuses: Mapping[str, FarmStatus]) -> list[str]:
    """Return the names of the voters that have lost their state and take the cluster for new.

    Empty unless they, with the silent voters, block a quorum, and some other node remembers the cluster.
    """
    unstarted = [node for node, status in statuses.items() if any(map(FARM_NOT_STARTED.matches, status["problems"]))]
    voters = [member["name"] for member in view["members"] if member["voter"]]
    new = [node for node in voters if node in unstarted]
    is_blocked = not view["lease"]["valid"] and 2 * (len(new) + len(silent_voters(view))) >= len(voters)
    return new if is_blocked and len(unstarted) < len(statuses) else []


def _why_no_primary(pair: PairLeft) -> FindingKind | None:
    """Return the kind of finding that says why `pair` has no primary; None if the nodes' own problems say it better."""
    contents = {replica.content for replica in pair.replicas}
    is_unsettled = any(replica.is_connected == bool(pair.absent) for replica in pair.replicas)
    if ReplicaContent.UNKNOWN in contents or is_unsettled:
        return None
    if any(replica.mirror.get("barred") or replica.mirror.get("has_disk_trouble") for replica in pair.replicas):
        return None
    if any(replica.lacks_record for replica in pair.replicas):
        return recovery.RECORDS_LOST
    if contents == {ReplicaContent.NEW}:
        return recovery.ONLY_NEW_REPLICA if pair.absent else recovery.ONLY_NEW_REPLICAS
    if pair.absent and any(replica.is_restored for replica in pair.replicas):
        return recovery.ONLY_RESTORED_REPLICA
    if pair.absent and any(replica.is_unconfirmed for replica in pair.replicas):
        return recovery.ONLY_UNCONFIRMED_REPLICA
    if any(replica.content is ReplicaContent.CONSISTENT and not replica.is_stale for replica in pair.replicas):
        return None
    if not pair.absent:
        return recovery.NO_CURRENT_REPLICA
    return recovery.ONLY_STALE_REPLICA if ReplicaContent.CONSISTENT in contents else recovery.ONLY_HALF_SYNCED_REPLICA
