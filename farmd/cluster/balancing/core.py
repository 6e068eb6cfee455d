# SPDX-License-Identifier: Apache-2.0
"""Decides how much of its weight a node takes in one group. Pure. Each node decides only for itself.

1. A node that is clearly worse than most peers with a full share sheds clients. If it fails the few that are left, it
   takes none for a while.
2. When nothing speaks against it any more, it returns step by step. Each relapse makes that slower. After a failure
   it is on trial until it has given good answers, and goes out again for a single client that it fails.
3. All nodes together shed at most half of the group's weight.
4. If the peers fail under the clients that they got, the node takes them back, and sheds more carefully.
5. A node also sheds if most of its requests fail, whoever makes them. If they then fail on its peers, the clients are
   the cause: it takes its share back, and no node sheds for them while that lasts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import NamedTuple

from farmd.cluster.balancing.outliers import (
    CRITERIA,
    DOUBT,
    PROOF,
    RELAPSE,
    Evidence,
    find_evidence,
    find_relapse,
    streak_evidence,
)
from farmd.cluster.balancing.reports import NodeReport
from farmd.cluster.balancing.streaks import COUNTED, LEAST_FAILURES, FailureStreak
from farmd.cluster.balancing.tallies import ERRORS, RecentClients, Symptom, Tallies, Votes, Window
from farmd.model.measured.traffic import Outcomes

STEPS = (0, 2, 8, 16, 32, 64, 100)
"""The percentages of its weight that a node can take."""
FULL = STEPS[-1]
CALM_S = 0.95
"""The time between reports while no node is alert. Just under a second, so that every tenth sample makes one."""
_JUDGED = frozenset(criterion.symptom for criterion in CRITERIA)
_ALERT_FRACTION = min(criterion.least_fraction for criterion in CRITERIA) / 2
"""A busy node always has a few late clients."""
_STEP_S = 2.0
_STEP_WITH_SESSIONS_S = 10.0
_FAILS_SESSIONS_S = 1.0
"""A move ends sessions, so errors must have lasted this long. Clients that hang have waited as long already."""
_SEEN_EARLIER_S = 0.25
"""If clients have waited for a second, a common fault is in the peers' reports of this age already."""
_ERRORS_SEEN_S = 0.15
"""The peers are asked from the first error on. So a common outage is in the reports that come this much later."""
_NEARLY_ALL = 0.75
"""The sample in which a streak begins still has good answers."""
_SETTLE_S = 2.0
"""The time that queues get after a move, before the node sheds more."""
_OUT_S = 15.0
_LONGEST_OUT_S = 120.0
_TRIAL_S = 8.0
"""The first step of a node that has failed. It needs some clients, which come only after the engine's hold-down."""
_LONGEST_STEP_S = 120.0
_RELIEF_S = 8.0
"""The time that overloaded peers get to empty their queues, before the node takes still more."""
_FORGET_S = 600.0
_OVERLOAD = tuple(criterion.symptom for criterion in CRITERIA if criterion.is_failure)
_STRAIN = (*_OVERLOAD, Symptom.LATE_256_MS)
"""Such a short queue may pass. So it counts as an overload only if the peers have had one before."""
_OVERLOAD_FRACTION = 0.4
"""A peer is overloaded if this part of its clients has one of these symptoms, beyond those that had it before."""
_FOLLOWS_S = 10.0
"""Failures that reach the peers so soon after a move have come with the clients."""
_FOLLOWING_FAILURES = LEAST_FAILURES // 2


class FailureWatch(NamedTuple):
    """How a node that has shed for a streak will know that the failures have followed their clients."""

    symptom: Symptom
    peers_failures: int
    until_s: float


@dataclass(frozen=True, slots=True)
class ShareState:
    """The percentage of its weight that a node takes in a group, the reason, and the history behind it."""

    percent: int = FULL
    evidence: Evidence | None = None
    """Why the node takes less, or would if the others had room."""
    moved_s: float = -inf
    is_rising: bool = False
    suspect_since_s: float | None = None
    failed_s: float = -inf
    """When it last failed clients, or came back from being out."""
    doubted_s: float = -inf
    """When something last spoke against more clients."""
    ejections: int = 0
    relapses: int = 0
    relapsed_at: int = FULL
    """The percentage that was too much."""
    before: tuple[float, ...] = ()
    """The peers' fractions of `_STRAIN` when the node began to shed."""
    floor: int = 0
    """The percentage that the peers need it to take."""
    floor_s: float = -inf
    overloads: int = 0
    is_cleared: bool = False
    """The node has given good answers since the evidence against it."""
    watch: FailureWatch | None = None
    blames_clients: bool = False
    """Whether failing requests that this node gave away have failed on its peers too. See `NodeReport`."""

    @property
    def symptom(self) -> Symptom | None:
        """The symptom for which the node takes less than its weight; None if there is no evidence against it."""
        return self.evidence.criterion.symptom if self.evidence else None

    @property
    def is_failing(self) -> bool:
        """Whether the node has failed its clients, and has not yet shown that this is over."""
        return self.evidence is not None and self.evidence.criterion.is_failure and not self.is_cleared

    @property
    def fails_all_requests(self) -> bool:
        """Whether the evidence against the node is a streak in which nearly every request has failed."""
        if self.evidence is None or not self.evidence.criterion.counts_requests:
            return False
        return self.is_failing and self.symptom in ERRORS and self.evidence.votes.fraction >= _NEARLY_ALL


def next_share(state: ShareState, own: NodeReport, peers: Sequence[NodeReport]) -> ShareState:
    """Return this node's next share state, decided from its report `own` and the reports of its `peers`.

    The peers are the other nodes that serve the group, or that take no clients by their own decision.
    """
    now_s = own.at_s
    state = _drop_expired(state, own, peers)
    if (watch := state.watch) and _failures(peers, watch.symptom) >= watch.peers_failures:
        return ShareState(moved_s=now_s, is_rising=True, blames_clients=True)
    full = [peer for peer in peers if peer.percent == FULL]
    # Nodes that shed in the same moment may exceed the half. The one with the higher number gives way.
    if state.percent < (least := _least_percent(own, peers, [peer for peer in peers if peer.node < own.node])):
        return replace(_move(state, now_s, least), floor=least, floor_s=now_s)
    has_relieved = state.floor > 0 and state.is_rising and now_s - state.moved_s < _RELIEF_S
    if (
        state.percent < FULL
        and not has_relieved
        and _are_peers_overloaded(state, full, _STRAIN if state.overloads else _OVERLOAD)
    ):
        floor = _above(state.percent) if state.floor else FULL
        return replace(_move(state, now_s, floor), floor=floor, floor_s=now_s, overloads=state.overloads + 1)
    if not state.percent:
        is_due = now_s - state.moved_s >= _doubled(_OUT_S, state.ejections - 1, _LONGEST_OUT_S)
        return replace(_move(state, now_s, STEPS[1]), failed_s=now_s) if is_due else state

    has_sessions = any(node.has_sessions for node in (own, *peers))
    state = _clear_failure(state, own)
    suspicion = _current_evidence(state, own, peers, has_sessions=has_sessions)
    state, evidence = _confirm(state, own, suspicion, full, has_sessions=has_sessions)
    if evidence is not None:
        if evidence.criterion.counts_requests and state.percent == FULL:
            enough = 2 * _failures(peers, evidence.criterion.symptom) + _FOLLOWING_FAILURES
            state = replace(state, watch=FailureWatch(evidence.criterion.symptom, enough, now_s + _FOLLOWS_S))
        return _shed(state, now_s, evidence, full, max(state.floor, _least_percent(own, peers, peers)))
    if state.evidence is None:
        return state
    if suspicion is not None:
        return replace(state, doubted_s=now_s)
    if find_evidence(own.tallies, [peer.tallies for peer in full], DOUBT, only_failures=state.percent == FULL):
        return replace(state, doubted_s=now_s)
    return _rise(state, now_s, _STEP_WITH_SESSIONS_S if has_sessions else _STEP_S)


def _drop_expired(state: ShareState, own: NodeReport, peers: Sequence[NodeReport]) -> ShareState:
    """Return `state` without what has expired: a failure watch, blame on clients, an old floor, or all history."""
    now_s = own.at_s
    if state.watch and now_s > state.watch.until_s:
        state = replace(state, watch=None)
    if state.blames_clients and all(_failures((own, *peers), symptom) < _FOLLOWING_FAILURES for symptom in COUNTED):
        state = replace(state, blames_clients=False)
    if state.evidence is None and not state.blames_clients and _FORGET_S < now_s - state.moved_s < inf:
        return ShareState()
    if state.floor and now_s - state.floor_s >= _doubled(_STEP_S, state.overloads, _LONGEST_STEP_S):
        return replace(state, floor=_below(state.floor), floor_s=now_s)
    return state


def _failures(nodes: Sequence[NodeReport], symptom: Symptom) -> int:
    return sum(node.failures[COUNTED.index(symptom)] for node in nodes)


def _clear_failure(state: ShareState, own: NodeReport) -> ShareState:
    """Return `state` with the node's failure marked as over, if most clients in its report `own` get good answers.

    The state stays for `_TRIAL_S` after the failure, and while too few clients were seen to tell.
    """
    if not state.is_failing or state.symptom is None or own.at_s - state.failed_s < _TRIAL_S:
        return state
    votes = own.tallies[state.symptom][Window.SECONDS]
    # A few clients may have asked only for what has never failed. With the whole share, no more will come.
    are_enough = votes.total >= (1 if state.percent == FULL else PROOF.clients)
    return replace(state, is_cleared=True) if are_enough and votes.fraction < 0.5 else state


def _current_evidence(
    state: ShareState, own: NodeReport, peers: Sequence[NodeReport], *, has_sessions: bool
) -> Evidence | None:
    """Return the evidence that this node now serves its clients worse than its peers; None if there is none.

    `own` is this node's report. With `has_sessions` a move would end clients' sessions, so only failures count and
    slowness does not.
    """
    full = [peer.tallies for peer in peers if peer.percent == FULL]
    certainty = RELAPSE if state.percent <= STEPS[1] or (state.ejections and state.percent < FULL) else PROOF
    evidence = find_evidence(own.tallies, full, certainty, only_failures=has_sessions)
    if evidence and evidence.criterion.is_failure:
        return evidence
    if own.since_errors != own.tallies and (onset := find_evidence(own.since_errors, full, PROOF, only_failures=True)):
        return onset
    if state.is_failing and state.evidence and (relapse := find_relapse(own.tallies, full, state.evidence.criterion)):
        return relapse
    if full and not any(node.blames_clients for node in (own, *peers)) and (streak := _find_streak(own, peers)):
        return streak
    return evidence


def _find_streak(own: NodeReport, peers: Sequence[NodeReport]) -> Evidence | None:
    """Return evidence for a streak of failed requests on this node, if all peers have at most a quarter as many."""
    for symptom, votes in own.streaks.items():
        if 4 * _failures(peers, symptom) <= _failures([own], symptom):
            return streak_evidence(symptom, votes)
    return None


def _find_unmoved(own: NodeReport, peers: Sequence[NodeReport]) -> Evidence | None:
    """Return evidence for a failure streak that moving clients cannot end; None if there is none.

    A streak counts as such unless the peers serve enough other clients to show that the site works.
    """
    for symptom, votes in own.streaks.items():
        clients = [peer.tallies[symptom][Window.SECONDS] for peer in peers]
        if sum(total - bad for bad, total in clients) < PROOF.clients:
            return streak_evidence(symptom, votes)
    return None


def _confirm(
    state: ShareState, own: NodeReport, evidence: Evidence | None, peers: Sequence[NodeReport], *, has_sessions: bool
) -> tuple[ShareState, Evidence | None]:
    """Return the updated state, and the `evidence` against this node if it is confirmed, else None.

    Evidence is confirmed once it has lasted, and most `peers` have reported since it began: they may have the same
    fault. The state records when the suspicion began. With `has_sessions` (a move would end clients' sessions), first
    errors must have lasted `_FAILS_SESSIONS_S`, unless they are an outage for all visitors behind a few addresses.
    """
    if evidence is None:
        return state if state.suspect_since_s is None else replace(state, suspect_since_s=None), None
    criterion = evidence.criterion
    if (since_s := state.suspect_since_s) is None:
        is_old = criterion.is_failure and criterion.symptom < Symptom.UNANSWERED
        since_s = own.at_s - _SEEN_EARLIER_S * is_old
        state = replace(state, suspect_since_s=since_s)
    has_lasted = own.at_s - since_s >= criterion.lasts_s
    is_shared = any(peer.tallies[criterion.symptom][Window.SECOND].bad for peer in peers)
    is_outage = criterion.counts_requests and own.has_outage and not is_shared
    began_s, last_s = own.errors_s
    if is_outage:
        since_s = min(since_s, began_s + _ERRORS_SEEN_S)
    elif has_sessions and state.evidence is None and criterion.symptom in ERRORS:
        has_lasted = last_s - min(began_s, since_s) >= _FAILS_SESSIONS_S
    is_sure = has_lasted and 2 * sum(peer.at_s > since_s for peer in peers) > len(peers)
    return state, evidence if is_sure else None


def _shed(state: ShareState, now_s: float, evidence: Evidence, peers: Sequence[NodeReport], least: int) -> ShareState:
    """Return the state after `evidence` against this node: a lower share, but not below `least` percent.

    The share stays while the last move has not settled.
    """
    # A node that is out needs its hold-down to return, which is too long for peers whose queues grow.
    is_needed = any(_are_peers_overloaded(state, [peer], _STRAIN) for peer in peers)
    may_eject = evidence.criterion.is_failure and evidence.votes.fraction >= 0.5 and not is_needed
    percent = max(min(evidence.criterion.percent, _below(state.percent)), least, 0 if may_eject else STEPS[1])
    is_settled = state.is_rising or now_s - state.moved_s >= _SETTLE_S or state.percent > evidence.criterion.percent
    if state.evidence is None:
        before = tuple(max(peer.tallies[symptom][Window.SECONDS].fraction for peer in peers) for symptom in _STRAIN)
        state = replace(state, before=before)
    if evidence.criterion.is_failure:
        state = replace(state, evidence=evidence, failed_s=now_s, is_cleared=False)
    elif not state.is_failing:
        state = replace(state, evidence=evidence)
    state = replace(state, doubted_s=now_s)
    if percent >= state.percent or not is_settled:
        return state if state.percent <= state.floor else replace(state, is_rising=False)
    if not percent:
        state = replace(state, ejections=state.ejections + 1)
    elif state.is_rising:
        state = replace(state, relapses=state.relapses + 1, relapsed_at=state.percent)
    return _move(state, now_s, percent)


def _rise(state: ShareState, now_s: float, step_s: float) -> ShareState:
    """Return the state with the share one step higher, if `step_s` has passed without a move or a doubt.

    The step at which the node has relapsed takes longer.
    """
    percent = _above(state.percent)
    if state.percent < percent == state.relapsed_at:
        step_s = _doubled(step_s, 2 * state.relapses, _LONGEST_STEP_S)
    is_on_trial = state.is_failing and now_s - state.failed_s < _TRIAL_S
    if is_on_trial or now_s - max(state.moved_s, state.doubted_s) < step_s:
        return state
    if percent == FULL and not state.is_failing:
        state = replace(state, evidence=None)
    return state if percent == state.percent else _move(state, now_s, percent)


def _least_percent(own: NodeReport, peers: Sequence[NodeReport], shedding: Sequence[NodeReport]) -> int:
    """Return the lowest percentage that this node may take so that the group keeps half of its weight.

    The weight that the nodes in `shedding` have given up counts against that half.
    """
    half = FULL * sum(node.ceiling for node in (own, *peers)) // 2 if peers else 0
    room = max(0, half - sum(node.ceiling * (FULL - node.percent) for node in shedding))
    return next(step for step in STEPS if own.ceiling * (FULL - step) <= room)


def _are_peers_overloaded(state: ShareState, peers: Sequence[NodeReport], symptoms: Sequence[Symptom]) -> bool:
    """Return whether at least half of `peers` have developed one of `symptoms` since this node began to shed.

    `symptoms` is a prefix of `_STRAIN`.
    """

    def suffers(peer: NodeReport) -> bool:
        """Return whether clearly more clients of `peer` have one of the symptoms than before the shedding."""
        return any(
            votes.bad >= PROOF.clients and votes.fraction >= before + _OVERLOAD_FRACTION
            for symptom, before in zip(symptoms, state.before, strict=False)
            for votes in [_latest(peer.tallies[symptom])]
        )

    # If half of the peers suffer, a slow node is of use to their clients. A failing one is not.
    return bool(peers) and 2 * sum(map(suffers, peers)) >= len(peers) + state.is_failing


def _latest(windows: Sequence[Votes]) -> Votes:
    """Return the votes of the last second, or of the last eight seconds if that has too few."""
    return windows[Window.SECOND if windows[Window.SECOND].total >= 2 * PROOF.clients else Window.SECONDS]


def _move(state: ShareState, now_s: float, percent: int) -> ShareState:
    return replace(state, percent=percent, moved_s=now_s, is_rising=percent >= state.percent, suspect_since_s=None)


def _above(percent: int) -> int:
    """Return the next higher step of `STEPS` after `percent`; 100 stays 100."""
    return STEPS[min(STEPS.index(percent) + 1, len(STEPS) - 1)]


def _below(percent: int) -> int:
    """Return the next lower step of `STEPS` before `percent`; 0 stays 0."""
    return STEPS[max(STEPS.index(percent) - 1, 0)]


def _doubled(seconds: float, times: int, longest_s: float) -> float:
    """Return `seconds` doubled `times` times, but at most `longest_s`: an exponential back-off."""
    return min(seconds * (1 << min(times, 16)), longest_s)


class GroupBalancer:
    """Keeps one group's tallies and state between the steps."""

    def __init__(self, node: int) -> None:
        self.state = ShareState()
        self.unmoved: Evidence | None = None
        """A streak that a move cannot end, because the requests fail on the other nodes, too."""
        self._node = node
        self._recent = RecentClients()
        self._streaks = {symptom: FailureStreak() for symptom in COUNTED}
        self._erred_s = -inf
        self._has_symptoms = False
        self._has_clients = False

    @property
    def is_in_doubt(self) -> bool:
        """Whether this node shows symptoms or has evidence against it. It then reports and decides even without
        clients.
        """
        return self._has_symptoms or self.state.evidence is not None or self.state.suspect_since_s is not None

    @property
    def is_alert(self) -> bool:
        """Whether this node should decide now and ask its peers for reports, instead of reporting every `CALM_S`."""
        # Back at its whole share, only new clients can clear a node, and they may not come for days.
        awaits_clients = self.state.percent == FULL and self.state.suspect_since_s is None and not self._has_clients
        return self.is_in_doubt and not awaits_clients

    def observe(self, now_s: float, symptoms: Mapping[Symptom, Outcomes], requests: Mapping[Symptom, Votes]) -> None:
        """Record one sample: the clients' outcomes by symptom, and the counts of failed and total `requests`.

        `requests` is read only for the symptoms of `COUNTED`, and feeds the streaks of failed requests.
        """
        self._recent.add(now_s, symptoms)
        for symptom, streak in self._streaks.items():
            streak.add_sample(now_s, requests.get(symptom, Votes()))
        if any(symptoms[symptom].bad for symptom in ERRORS if symptom in symptoms):
            self._erred_s = now_s
        self._has_clients = any(outcomes.good or outcomes.bad for outcomes in symptoms.values())
        judged = (outcomes for symptom, outcomes in symptoms.items() if outcomes.bad and symptom in _JUDGED)
        self._has_symptoms = any(
            outcomes.bad.bit_count() > _ALERT_FRACTION * outcomes.good.bit_count() for outcomes in judged
        )

    def report(self, now_s: float, own: int, ceiling: int, *, has_sessions: bool) -> NodeReport:
        """Return this node's report on the group, for its own decision and for the peers.

        `own` is the bitmap of this node's buckets, and `ceiling` its configured weight. `has_sessions` says whether the
        node has had clients of a rule that keeps each client on one node.
        """
        tallies = self._recent.tallies(own)
        state = self.state
        failures = tuple(streak.failures for streak in self._streaks.values())
        shared_fields = (state.percent, has_sessions, tallies, state.symptom, failures, state.blames_clients)
        errors_s = (min(self._streaks[symptom].began_s for symptom in ERRORS), self._erred_s)
        own_fields = (self._streaks_of_few(tallies) if own else {}, errors_s, self._recent.since_errors(tallies))
        has_outage = any(self._streaks[symptom].is_outage for symptom in ERRORS)
        return NodeReport(self._node, now_s, ceiling, *shared_fields, *own_fields, has_outage)

    def tallies(self, own: int) -> Tallies:
        """Return the counts of recent clients by symptom and time window.

        `own` is the bitmap of this node's buckets. Slowness counts only in those buckets, and failures in all.
        """
        return self._recent.tallies(own)

    def decide(self, own: NodeReport, peers: Sequence[NodeReport]) -> None:
        """Update this node's share by `next_share`, from its report `own` and the `peers`' reports.

        After a drop of the share, the counts of clients start anew.
        """
        self.state = next_share(self.state, own, peers)
        self.unmoved = _find_unmoved(own, peers) if self.state.suspect_since_s is None else None
        if self.state.percent < own.percent or not own.percent:  # Those clients came under another load.
            self._recent = RecentClients()
            for streak in self._streaks.values():
                streak.end()

    def _streaks_of_few(self, tallies: Tallies) -> dict[Symptom, Votes]:
        """Return the streaks of failed requests by symptom, where too few clients were seen to judge by clients.

        A streak is left out if many clients have failed, or many more are served.
        """
        streaks = {}
        for symptom, streak in self._streaks.items():
            clients = tallies[symptom][Window.SECONDS]
            most_are_served = clients.total - clients.bad >= max(PROOF.clients, 2 * clients.bad)
            if streak.votes is not None and clients.bad < PROOF.clients and not most_are_served:
                streaks[symptom] = streak.votes
        return streaks
