# SPDX-License-Identifier: Apache-2.0
"""Decides which changes of the cluster's verdict people are told. Pure: diagnoses in, changes out.

A fault is news once it has lasted, and over once it has stayed away. A fault that a failover's story has told is only
recorded, so that its end can be told.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import Annotated, NamedTuple

from farmd.base.findings.catalogue.balancing import CLIENTS_GET_ERRORS
from farmd.base.findings.catalogue.health import SERVICE_DOWN
from farmd.base.findings.catalogue.members import NO_LEASE, NODE_FAILED, NODE_UNREACHABLE, NODE_UNSEEN
from farmd.base.findings.catalogue.retries import WORKER_FAILS
from farmd.base.findings.catalogue.traffic import FARMD_STOPPED
from farmd.base.net.codec import WireForm
from farmd.base.phrases import listed
from farmd.model.cluster.asking import nodes_to_ask
from farmd.model.storydata import WHOLE_CLUSTER, StoryData, VerdictNews
from farmd.status.diagnosis import ClusterDiagnosis, Impact, ProblemCause, ServiceState
from farmd.status.diagnosis.echoes import began_ms, is_told_by_cause
from farmd.status.diagnosis.links import OF_A_START

_NEWS_AFTER_S = {Impact.DOWN: 30.0, Impact.AT_RISK: 60.0}
"""How long a fault must last to be told. The alerts wait as long, so that a switchover or restart alarms nobody."""
_CLIENTS_FAIL_S = 10.0
"""An outage that real clients have shown is news sooner."""
_NO_QUORUM_S = 120.0
"""A node that has just booted may hear nobody for a minute."""
_STORY_S = 15.0
"""By then a failover's story is written."""
_STORY_BEFORE_S = 60.0
"""How long before its fault was first seen a story may have begun."""
_SURE_S = 2.0
"""A fault that has lasted this long is told along with one that is due."""
_GAP_S = 10.0
"""A fault that is not told yet is forgotten after this time without it."""
_OVER_S, _LONGEST_OVER_S = 40.0, 1800.0
"""Time without a fault until it is over. It must outlast a restart of farmd, and grows fourfold with each relapse."""
_RELAPSES_S = 7200.0
"""For how long an end counts towards the next one."""
_OF_LOST_NODES = {kind.code for kind in (NODE_FAILED, NODE_UNSEEN, NODE_UNREACHABLE, NO_LEASE)}
_SEEN_BY_PEERS = {*_OF_LOST_NODES, FARMD_STOPPED.code}
_SYMPTOMS = {*OF_A_START, WORKER_FAILS.code}
"""What an application shows when its database is away."""
_AS_ROW = WireForm(list, lambda row: FaultKey(*map(str, row)))


class FaultKey(NamedTuple):
    """One cause on one node and in one service, so that a fault that spreads is news, and one that shrinks is not."""

    code: str
    node: str = ""
    service: str = ""
    resource: str = ""

    @property
    def is_outage(self) -> bool:
        """Whether this fault only says that its service is down."""
        return self.code == SERVICE_DOWN.code


@dataclass(frozen=True, slots=True)
class ToldFaults:
    """The faults that people have been told of. Every node has a copy, so that any can go on; the highest `rank`
    counts.
    """

    number: int = 0
    """Counts the changes that were made with a quorum. So the record of a node that was cut off never wins."""
    at_s: float = 0.0
    faults: frozenset[Annotated[FaultKey, _AS_ROW]] = frozenset()
    ends: tuple[tuple[str, float], ...] = ()
    """The code and time of each recent recovery."""

    @property
    def rank(self) -> tuple[int, float]:
        """The sort key by which the newer of two records is greater: its number, then its time."""
        return self.number, self.at_s


@dataclass(frozen=True, slots=True)
class VerdictChange:
    """The change of the verdict since people were last told."""

    told: ToldFaults
    """The record once they know this, too."""
    sentences: Sequence[str]
    causes: Sequence[ProblemCause]
    """All that are open, the new ones first."""
    is_news: bool
    """False if other stories say it all."""
    kind: VerdictNews = VerdictNews.FAULT
    subjects: Sequence[str] = ()
    """The services and lost nodes that the news is about."""
    noticed_s: float = 0.0
    """How long the new faults have lasted."""


@dataclass(slots=True)
class _Sighting:
    """When a fault was first and last seen, and how long it has lasted."""

    first_s: float
    last_s: float
    lasted_s: float = 0.0
    is_present: bool = True
    has_open_story: bool = False
    """When it was last seen, its story still went on. That story will say how it ended."""


@dataclass(slots=True)
class VerdictWatch:
    """Follows the faults over time. Times are seconds of UTC, as those of stories."""

    me: str = ""
    """The node whose clock gives the times."""
    is_settled: bool = True
    """False while a fault is about to become news, or to be over."""
    _seen: dict[FaultKey, _Sighting] = field(default_factory=dict)

    def observe(self, diagnosis: ClusterDiagnosis, told: ToldFaults, now_s: float) -> VerdictChange | None:
        """Track the faults in the newest `diagnosis`, and return the change to tell people; None if none is due.

        `told` is what they have been told so far.
        """
        present = _faults_of(diagnosis)
        held = {fault for fault in told.faults if fault in present or _may_go_on(fault, diagnosis)}
        self._update_sightings({*present, *held}, told, now_s)
        covered = self._covered(present, diagnosis, now_s)
        waiting = present.keys() - told.faults
        due = set()
        for fault in waiting:
            wait_s = _news_after_s(present[fault], diagnosis)
            if fault in covered:  # The story of a lost node does not wait for its return, however soon that is.
                wait_s = 0 if fault.code in _OF_LOST_NODES else min(wait_s, _STORY_S)
            if self._seen[fault].lasted_s >= wait_s:
                due.add(fault)
        gone = told.faults - held
        over = self._over(gone, told, now_s)
        self.is_settled = not (self._seen.keys() - told.faults or gone)
        if not due and not over:
            return None

        # The code may change while a fault lasts.
        renamed = {(new, old) for new, old in product(waiting, gone) if new[1:] == old[1:] and new.node}
        begun = due - covered - {new for new, _ in renamed}
        over -= {old for _, old in renamed}
        ended = {fault for fault in over if not self._seen[fault].has_open_story}
        if begun or ended:
            due |= {fault for fault in waiting if self._seen[fault].lasted_s >= _SURE_S}
        if not due and not over:
            return None
        faults = (told.faults | due) - over - {old for new, old in renamed if new in due}
        ends = [end for end in told.ends if abs(now_s - end[1]) < _RELAPSES_S]
        ends += [(code, now_s) for code in sorted({fault.code for fault in over})]
        record = ToldFaults(told.number + _has_quorum(diagnosis), now_s, frozenset(faults), tuple(ends))
        causes = []
        for fault in sorted(present, key=lambda fault: fault not in due):
            if fault in faults and present[fault] not in causes:
                causes.append(present[fault])
        sentences = _sentences(diagnosis, causes, faults, over, is_worse=bool(begun) or not over)
        kind = VerdictNews.OVER
        if begun:
            is_symptom = all(fault.is_outage or fault.code in _SYMPTOMS for fault in begun)
            kind = VerdictNews.SYMPTOM if is_symptom else VerdictNews.FAULT
        subjects = {fault.node if fault.code in _OF_LOST_NODES else fault.service for fault in begun or ended}
        noticed_s = max((self._seen[fault].lasted_s for fault in begun), default=0.0)
        return VerdictChange(record, sentences, causes, bool(begun or ended), kind, sorted(subjects - {""}), noticed_s)

    def _update_sightings(self, present: set[FaultKey], told: ToldFaults, now_s: float) -> None:
        """Update for how long each fault has been `present`, and forget those not in `told` that have stayed away."""
        for fault in present | told.faults:
            self._seen.setdefault(fault, _Sighting(now_s, now_s))
        for fault, seen in list(self._seen.items()):
            if fault in present:
                # Limited, because the clock may have been set, or another node may have watched meanwhile.
                seen.lasted_s += min(max(now_s - seen.last_s, 0), _GAP_S) if seen.is_present else 0
            if fault in present or seen.is_present or seen.last_s > now_s:  # The clock may have been set back.
                seen.last_s = now_s
            seen.is_present = fault in present
            if fault not in told.faults and now_s - seen.last_s > _GAP_S:
                del self._seen[fault]

    def _covered(
        self, present: Mapping[FaultKey, ProblemCause], diagnosis: ClusterDiagnosis, now_s: float
    ) -> set[FaultKey]:
        """Return the `present` faults that a recent failover story already tells, so that they need no second message.

        Also records for each fault whether that story is still open.
        """
        stories = [story for status in diagnosis.statuses.values() for story in status.get("stories", ())]
        covered = set()
        for fault in present:
            seen = self._seen[fault]
            seen.has_open_story = False
            for story in stories:
                is_recent = not story["is_over"] or began_ms(story, self.me) / 1000 > seen.first_s - _STORY_BEFORE_S
                if is_recent and _is_story_about(story, fault, diagnosis):
                    covered.add(fault)
                    seen.has_open_story |= not story["is_over"]
        return covered

    def _over(self, gone: Iterable[FaultKey], told: ToldFaults, now_s: float) -> set[FaultKey]:
        """Return those faults in `gone` that have stayed away long enough to be over.

        Each recent recovery of the same code in `told` makes that time four times as long. Faults that end at nearly
        the same time wait for each other.
        """
        left_s = {}
        for fault in gone:
            relapses = sum(code == fault.code and abs(now_s - at_s) < _RELAPSES_S for code, at_s in told.ends)
            left_s[fault] = self._seen[fault].last_s + min(_OVER_S * 4**relapses, _LONGEST_OVER_S) - now_s
        if any(0 < seconds < _OVER_S / 2 for seconds in left_s.values()):
            return set()
        return {fault for fault, seconds in left_s.items() if seconds <= 0}


def open_faults(diagnosis: ClusterDiagnosis) -> list[ProblemCause]:
    """Return the causes in `diagnosis` that people are told of: no warnings, and no planned work."""
    return [cause for cause in diagnosis.causes if cause.impact in _NEWS_AFTER_S]


def _faults_of(diagnosis: ClusterDiagnosis) -> dict[FaultKey, ProblemCause]:
    """Return the open causes of `diagnosis` by fault key: one for each node and service, and for each outage."""
    faults = {}
    for cause in open_faults(diagnosis):
        code, subject = cause.identity
        services = () if code in _SEEN_BY_PEERS else subject.services  # Which ones it takes down may change.
        for node, service in product(subject.nodes or [""], services or [""]):
            faults[FaultKey(code, node, service, subject.resource)] = cause
        for service in cause.services if cause.impact is Impact.DOWN else ():
            faults[FaultKey(SERVICE_DOWN.code, service=service)] = cause
    return faults


def _has_quorum(diagnosis: ClusterDiagnosis) -> bool:
    """Return whether the nodes that made `diagnosis` have a quorum, as a valid lease shows."""
    return diagnosis.view["lease"]["valid"]


def _news_after_s(cause: ProblemCause, diagnosis: ClusterDiagnosis) -> float:
    """Return for how many seconds `cause` must last before people are told of it."""
    if not _has_quorum(diagnosis):
        return _NO_QUORUM_S
    if cause.impact is Impact.DOWN and cause.code == CLIENTS_GET_ERRORS.code:
        return _CLIENTS_FAIL_S
    return _NEWS_AFTER_S[cause.impact]


def _may_go_on(fault: FaultKey, diagnosis: ClusterDiagnosis) -> bool:
    """Return whether a `fault` that `diagnosis` no longer lists as a cause may only be out of sight.

    That is so without a quorum, if its node gave no status, if another cause hides it, or while its service starts.
    """
    view = diagnosis.view
    if not _has_quorum(diagnosis):
        return True
    heard = {*nodes_to_ask(view), *diagnosis.statuses}
    if fault.is_outage:
        is_sure = heard <= diagnosis.statuses.keys() and diagnosis.of(fault.service).nodes
        return fault.service in diagnosis.named(ServiceState.AT_RISK) and not is_sure
    if all(member["name"] != fault.node for member in view["members"]):
        return False
    if fault.node not in (heard if fault.code in _SEEN_BY_PEERS else diagnosis.statuses):
        return True
    hidden = [problem for cause in open_faults(diagnosis) for problem in cause.consequences]
    return any(problem.get("code") == fault.code and fault.node in problem.get("about", ()) for problem in hidden)


def _is_story_about(story: StoryData, fault: FaultKey, diagnosis: ClusterDiagnosis) -> bool:
    """Return whether `story` is about `fault`, so that people need no second message."""
    if story["about"] == WHOLE_CLUSTER or is_told_by_cause(story):
        return False
    if fault.is_outage:
        return fault.service in story.get("down", ()) or (story["about"] == fault.service and story["needs_help"])
    if story["about"] != ", ".join(story["nodes"]):  # It is about a module.
        return story["about"] == fault.service and fault.node in story["nodes"]
    if fault.code in _OF_LOST_NODES:
        return fault.node in story["nodes"] or not _has_quorum(diagnosis)
    return fault.node in story["nodes"] and (bool(fault.service) or fault.code in story.get("codes", ()))


def _sentences(
    diagnosis: ClusterDiagnosis,
    causes: Sequence[ProblemCause],
    faults: Iterable[FaultKey],
    over: set[FaultKey],
    *,
    is_worse: bool,
) -> list[str]:
    """Return the sentences that say which services are down or back, what is `over`, and which `causes` remain.

    A service is named as down only if its outage is among the told `faults`. Without `is_worse`, each cause begins with
    "Still wrong". The first sentence is the subject of a mail.
    """
    down = [name for name in diagnosis.named(ServiceState.DOWN) if FaultKey(SERVICE_DOWN.code, service=name) in faults]
    back = sorted(fault.service for fault in over if fault.is_outage and diagnosis.of(fault.service).nodes)
    verb = "are" if down[1:] else "is"
    # Without a quorum, the nodes that are out of sight may serve it.
    sentences = [f"{listed(down)} {verb if _has_quorum(diagnosis) else 'may be'} down"] if down else []
    if back:
        sentences.append(f"{listed(back)} {'are' if back[1:] else 'is'} served again")
    if not causes and diagnosis.is_healthy:
        sentences.append("The cluster is healthy again")
    if nodes := sorted({fault.node for fault in over if fault.node}):
        codes = listed(sorted({fault.code for fault in over if fault.node}))
        sentences.append(f"Over now: {codes} on {listed(nodes)}")
    for place, cause in enumerate(causes):
        start = "Still wrong: " if not is_worse else "Also wrong: " if place else ""
        sentences.append(start + cause.text)
    if not _has_quorum(diagnosis):
        sentences.append(f"This is the view of {listed(list(diagnosis.statuses))}, without a quorum")
    return sentences or ["The fault is over"]
