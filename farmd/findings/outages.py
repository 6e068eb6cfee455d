# SPDX-License-Identifier: Apache-2.0
"""Names the one cause of an outage that only a person can end, in place of all that follows from it. Pure.

Without a quorum a node also reports each missing node, each module that waits, and each mirror without a primary. None
of their remedies helps. Only the codes listed here are hidden, so a disk that has really failed stays in view.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from farmd.findings.catalogue import recovery
from farmd.findings.catalogue.members import FARM_NOT_STARTED, NO_LEASE
from farmd.findings.catalogue.mirrors import SPLIT_BRAIN, VOTER_IS_NEW
from farmd.findings.finding import Finding, FindingKind
from farmd.findings.replicas import PairLeft, ReplicaContent, pairs_left
from farmd.model.nodes import SILENT

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus, ProblemData

_OF_ABSENT_NODE = ("node-failed", "node-unseen", "no-spare-vote", "voters-changing")
_OF_VOTERS = ("voter-is-new", "registers-not-copied")
_WITHOUT_QUORUM = ("no-lease", "waits-after-boot", "farm-not-started", *_OF_VOTERS)
_WITHOUT_PRIMARY = (
    *("module-waits", "module-not-serving", "module-unserved", "peer-cannot-serve", "no-listener", "no-primary"),
    *("not-in-sync", "mirror-peer-lost", "stepped-down", "arbiter-failed", "failover-not-ready", "split-brain"),
)


@dataclass(frozen=True, slots=True)
class Outage:
    """A cause, the mirror modules that it stops, and the absent nodes that it names."""

    problem: ProblemData
    modules: Sequence[str]
    absent: Sequence[str] = ()
    also: Sequence[str] = ()
    """Further codes that follow from it."""

    def explains(self, problem: ProblemData) -> bool:
        """Return whether a problem of a verdict only follows from this cause."""
        code = problem.get("code")
        if code in _OF_ABSENT_NODE:
            return set(problem["about"]) <= set(self.absent)
        return code in self.also or (code in _WITHOUT_PRIMARY and problem.get("module") in self.modules)


def silent_voters(view: FarmStatus) -> list[str]:
    """Return the voters that send no heartbeats."""
    return [one["name"] for one in view["members"] if one["voter"] and one["state"] in SILENT]


def lacks_quorum(view: FarmStatus, statuses: Mapping[str, FarmStatus]) -> bool:
    """Return whether nobody has a lease, nor will get one while the silent voters stay away."""
    away = silent_voters(view)
    if view["lease"]["valid"] or not away or any(vote["answers"] for vote in view.get("third_vote", ())):
        return False
    needs_all = all(any(map(FARM_NOT_STARTED.matches, one["problems"])) for one in statuses.values())
    return needs_all or 2 * len(away) >= sum(one["voter"] for one in view["members"])


def record_needs_all(view: FarmStatus, statuses: Mapping[str, FarmStatus]) -> bool:
    """Return whether too few voters remember the registers, and one that a new record needs is away."""
    new = sum(any(map(VOTER_IS_NEW.matches, one["problems"])) for one in statuses.values())
    away = len(silent_voters(view))
    return bool(new and away) and 2 * (new + away) >= sum(one["voter"] for one in view["members"])


def lasting_outages(
    view: FarmStatus, statuses: Mapping[str, FarmStatus], problems: Sequence[ProblemData]
) -> Iterator[Outage]:
    """Yield the outages that wait for a person. `problems` are those of all nodes."""
    if lacks_quorum(view, statuses):
        yield from _without_quorum(view, list(statuses), problems)
        return
    if voters := _voters_without_records(view, statuses):
        away = silent_voters(view)
        lost = _said_by(voters, recovery.VOTES_LOST(voters=voters, absent=away))
        yield Outage(lost, list(view.get("pairs", ())), away, (*_WITHOUT_QUORUM, "voter-unusable"))
        return
    for pair in pairs_left(view, statuses):
        holders = [one.node for one in pair.replicas]
        values = {"module": pair.name, "holders": holders, "absent": pair.absent}
        restores = (one for one in problems if recovery.RESTORE_UNFINISHED.matches(one) and one["module"] == pair.name)
        if pair.is_split:
            split = SPLIT_BRAIN(mirror=pair.name).variant(remedy=recovery.SPLIT_BRAIN_REMEDY)
            yield Outage(_said_by(holders, split), [pair.name])
        elif pair.primary and pair.primary.mirror.get("restoring") and (restore := next(restores, None)):
            yield Outage(restore, [pair.name], pair.absent)
        elif record_needs_all(view, statuses) and any(one.lacks_arbiter for one in pair.replicas):
            away = silent_voters(view)
            lost = _said_by(holders, recovery.RECORDS_LOST(module=pair.name, absent=away))
            yield Outage(lost, [pair.name], away, _OF_VOTERS)
        elif pair.waits_for_person and (kind := _why_no_primary(pair)):
            yield Outage(_said_by(holders, kind(**values)), [pair.name], pair.absent)


def _voters_without_records(view: FarmStatus, statuses: Mapping[str, FarmStatus]) -> list[str]:
    """Return the voters that take a cluster for new although it has run, if the others are no majority."""
    unstarted = [node for node, one in statuses.items() if any(map(FARM_NOT_STARTED.matches, one["problems"]))]
    voters = [one["name"] for one in view["members"] if one["voter"]]
    new = [node for node in voters if node in unstarted]
    is_blocked = not view["lease"]["valid"] and 2 * (len(new) + len(silent_voters(view))) >= len(voters)
    return new if is_blocked and len(unstarted) < len(statuses) else []


def _without_quorum(view: FarmStatus, nodes: list[str], problems: Sequence[ProblemData]) -> Iterator[Outage]:
    away = silent_voters(view)
    modules = list(view.get("pairs", ()))
    found = recovery.NO_QUORUM(left=nodes, away=away)
    if reported := next(filter(NO_LEASE.matches, problems), None):
        yield Outage(reported | {"text": found.text, "next_step": found.remedy}, modules, away, _WITHOUT_QUORUM)
    elif not (unstarted := next(filter(FARM_NOT_STARTED.matches, problems), None)):
        if all("code" in one for one in problems):  # Release 80bd2e1d sends no codes.
            yield Outage(_said_by(nodes, found), modules, away, _WITHOUT_QUORUM)
    elif modules:  # As after `farmctl restore`.
        yield Outage(unstarted, modules, away, _WITHOUT_QUORUM)


def _why_no_primary(pair: PairLeft) -> FindingKind | None:
    """Return the cause; None if the nodes' own problems say it better."""
    contents = {one.content for one in pair.replicas}
    if ReplicaContent.UNKNOWN in contents or any(one.is_connected == bool(pair.absent) for one in pair.replicas):
        return None
    if any(one.mirror.get("barred") or one.mirror.get("has_disk_trouble") for one in pair.replicas):
        return None
    if any(one.lacks_record for one in pair.replicas):
        return recovery.RECORDS_LOST
    if contents == {ReplicaContent.NEW}:
        return recovery.ONLY_NEW_REPLICA if pair.absent else recovery.ONLY_NEW_REPLICAS
    if any(one.content is ReplicaContent.CONSISTENT and not one.is_stale for one in pair.replicas):
        return None
    if not pair.absent:
        return recovery.NO_CURRENT_REPLICA
    return recovery.ONLY_STALE_REPLICA if ReplicaContent.CONSISTENT in contents else recovery.ONLY_HALF_SYNCED_REPLICA


def _said_by(nodes: list[str], finding: Finding) -> ProblemData:
    return finding.as_problem() | {"reported_by": nodes, "about": nodes}
