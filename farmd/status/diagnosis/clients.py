# SPDX-License-Identifier: Apache-2.0
"""Judges a service by what its real clients get on all nodes. Pure.

Balancing reports a node only if it lowers that node's share. This finds the rest: errors on all nodes, and a slow node
that keeps its clients. It counts clients and not requests, so one busy client cannot outweigh the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from farmd.base.findings.catalogue.balancing import (
    CLIENTS_GET_ERRORS,
    FEW_ADDRESSES,
    FEW_CLIENTS_GET_ERRORS,
    GREEDY_CLIENT,
    MOST_REQUESTS_FAIL,
    NODE_FAILS_CLIENTS,
    NODE_SLOW,
    NODE_SLOW_WITH_SHARE,
    OVERLOADED,
    SHARE_RETURNING,
)
from farmd.base.findings.finding import Finding
from farmd.cluster.balancing.outliers import PROOF, RELAPSE, find_evidence
from farmd.cluster.balancing.tallies import Symptom, Votes, pooled, timeless
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.measured.traffic import WAITS_MS, WITH_SESSIONS
from farmd.status.traffic.rates import rates_of, time_text

if TYPE_CHECKING:
    from farmd.model.answers import FarmStatus

_MOST = 0.5
_NEARLY_ALL = 0.9
_LEAST_ANSWERS = 10
_SLOW_S = 0.1
_FAR_SLOWER = 20
_LEAST_ERRORS = 5
"""The errors within ten seconds that are worth a warning, however few clients have got them."""
_FEW_ADDRESSES_PER_NODE = 5
_BUSY_ADDRESS_ANSWERS = 100
"""In ten seconds, on average. No person makes so many requests."""
_UNBALANCED = 0.3
"""This part of the requests would have to move for all nodes to have their shares."""


class ServiceClients:
    """The recent clients of one service, on the nodes that still get new ones."""

    def __init__(self, name: str, statuses: Mapping[str, FarmStatus]) -> None:
        self._name = name
        self._statuses = statuses
        self._traffic = {
            node: traffic
            for node, status in statuses.items()
            for traffic in status.get("traffic", ())
            if traffic["service"] == name and _buckets(status, name)
        }
        self._votes = {
            node: [Votes(*traffic.get("clients", {}).get(symptom.name.lower(), ())) for symptom in Symptom]
            for node, traffic in self._traffic.items()
        }

    @property
    def are_served(self) -> bool:
        """Whether the service has clients, and most of them get good answers."""
        errors = self._errors(self._votes)
        unanswered = pooled(self._votes.values())[Symptom.UNANSWERED]
        return errors.total > 0 and errors.fraction < _MOST and unanswered.fraction < _MOST

    @property
    def all_fail(self) -> bool:
        """Whether many clients get errors, and hardly any gets a good answer."""
        errors = self._errors(self._votes)
        return errors.bad >= PROOF.clients and errors.fraction >= _NEARLY_ALL

    def findings(self) -> Iterator[Finding]:
        """Yield the findings about the service's clients that no node reports itself.

        They cover errors, slow nodes, overload and imbalance.
        """
        nodes = [node for node in self._votes if self.all_fail or not self._reports_itself(node)]
        failing = [node for node in nodes if self._errors([node]).fraction >= _MOST]
        errors = self._errors(failing)
        is_sure = errors.bad >= PROOF.clients or (bool(failing) and self._is_nobody_served())
        if is_sure or sum(self._traffic[node]["errors"] for node in failing) >= _LEAST_ERRORS:
            kind = CLIENTS_GET_ERRORS if is_sure else FEW_CLIENTS_GET_ERRORS
            yield kind(group=self._name, serving=failing, failed=errors.bad, clients=errors.total)
        for node in nodes:
            if node not in failing and (slowness := self._slowness(node)):
                yield slowness
        yield from filter(None, (self._overload(), self._imbalance()))

    def _is_nobody_served(self) -> bool:
        """Return whether every recent client and nearly every request has failed, however few the clients are."""
        members = (member for status in self._statuses.values() for member in status["members"])
        for member in (member for member in members if member["name"] not in self._statuses):
            if any(share["group"] == self._name and share["buckets"] for share in member["groups"]):
                return False  # That node may serve many.
        clients = self._errors(self._votes)
        errors = sum(traffic["errors"] for traffic in self._traffic.values())
        answers = sum(sum(traffic["answers_by_time"]) for traffic in self._traffic.values())
        return 0 < clients.bad == clients.total and errors >= max(_LEAST_ERRORS, _NEARLY_ALL * answers)

    def _overload(self) -> Finding | None:
        """Return a finding if one client slows a node down, or all serving nodes are unusually slow; else None."""
        slow = {}
        for node, status in sorted(self._statuses.items()):
            for traffic in status.get("traffic", ()):
                if traffic["service"] == self._name and "slowdown" in traffic:
                    slow[node] = traffic["slowdown"]
        if not slow:
            return None
        worst = max(slow.values(), key=lambda slowdown: (slowdown.get("client_percent", 0), slowdown["now_seconds"]))
        times = {"now": time_text(worst["now_seconds"], " "), "usual": time_text(worst["usual_seconds"], " ")}
        if client := worst.get("client"):
            nodes = [node for node, slowdown in slow.items() if slowdown.get("client") == client]
            return GREEDY_CLIENT(
                group=self._name, address=client, percent=worst["client_percent"], serving=nodes, **times
            )
        for member in self._statuses[min(slow)]["members"]:
            has_clients = any(share["group"] == self._name and share["buckets"] for share in member["groups"])
            if has_clients and member["name"] not in slow:
                return None
        return OVERLOADED(group=self._name, serving=list(slow), **times)

    def _imbalance(self) -> Finding | None:
        """Return a finding if a few busy addresses keep the requests from following the nodes' shares; else None."""
        answers = {node: sum(traffic["answers_by_time"]) for node, traffic in self._traffic.items()}
        buckets = {node: _buckets(self._statuses[node], self._name) for node in self._statuses}
        clients = sum(votes[Symptom.ERROR].total for votes in self._votes.values())
        are_few = 1 < clients <= _FEW_ADDRESSES_PER_NODE * sum(map(bool, buckets.values()))
        if not are_few or (total := sum(answers.values())) < _BUSY_ADDRESS_ANSWERS * clients:
            return None
        busiest = max(answers, key=lambda node: answers[node])
        status = self._statuses[busiest]
        if any(rule["group"] == self._name and rule["affinity"] not in WITH_SESSIONS for rule in status["rules"]):
            return None
        if sum(max(0.0, count / total - buckets[node] / BUCKETS) for node, count in answers.items()) < _UNBALANCED:
            return None
        percent = round(100 * answers[busiest] / total)
        is_module = any(module["name"] == self._name for module in status.get("modules", ()))
        return FEW_ADDRESSES(group=self._name, clients=clients, busiest=busiest, percent=percent, is_module=is_module)

    def _slowness(self, node: str) -> Finding | None:
        """Return a finding if `node` answers its clients clearly more slowly than the other nodes; else None."""
        lateness = [
            votes if symptom < Symptom.UNANSWERED else Votes() for symptom, votes in enumerate(self._votes[node])
        ]
        others = pooled(votes for peer, votes in self._votes.items() if peer != node)
        evidence = find_evidence(timeless(lateness), [timeless(others)], RELAPSE)
        if not (cause := evidence.text if evidence else self._slow_for_few(node)):
            return None
        status = self._statuses[node]
        is_fixed = all(balancing["group"] != self._name for balancing in status.get("balancing", ()))
        has_sessions = any(
            rule["group"] == self._name and rule["affinity"] in WITH_SESSIONS for rule in status["rules"]
        )
        return NODE_SLOW_WITH_SHARE(
            server=node,
            group=self._name,
            cause=cause,
            is_fixed=is_fixed and not has_sessions,
            has_sessions=has_sessions,
        )

    def _slow_for_few(self, node: str) -> str:
        """Return a phrase with the mean answer time of `node`, if that is far above its peers'; else "".

        This applies only to a node with too few clients for the usual comparison by clients, which is common behind
        proxies.
        """
        clients = self._votes[node][Symptom.LATE_32_MS]
        own = [self._traffic[node]]
        others = [traffic for peer, traffic in self._traffic.items() if peer != node]
        answers = min(sum(sum(traffic["answers_by_time"]) for traffic in side) for side in (own, others))
        are_late = clients.bad > 1 or clients.fraction >= _MOST
        if not (1 < clients.total < PROOF.clients and are_late) or answers < _LEAST_ANSWERS:
            return ""
        own_s = rates_of(own).response_mean_seconds or 0.0
        others_s = rates_of(others).response_mean_seconds or 0.0
        # One long poll raises the mean, so most answers must be late, too.
        quick = sum(own[0]["answers_by_time"][: WAITS_MS.index(Symptom.LATE_32_MS.deadline_ms) + 1])
        if own_s < max(_SLOW_S, _FAR_SLOWER * others_s) or quick >= _MOST * sum(own[0]["answers_by_time"]):
            return ""
        times = f"{time_text(own_s, ' ')} on average, against {time_text(others_s, ' ')} on the other nodes"
        return f"its few clients wait {times}"

    def _errors(self, nodes: Iterable[str]) -> Votes:
        """Return how many clients of `nodes` got errors, by the kernel or by the access log, whichever shows more.

        Under TLS the kernel takes every answer for a good one.
        """
        votes = pooled(self._votes[node] for node in nodes)
        return max(votes[Symptom.ERROR], votes[Symptom.LOGGED_ERROR])

    def _reports_itself(self, node: str) -> bool:
        """Return whether `node` already reports in its own status that it is slow or fails this service's clients."""
        problems = (problem for problem in self._statuses[node]["problems"] if problem.get("module") == self._name)
        kinds = (NODE_SLOW, NODE_FAILS_CLIENTS, SHARE_RETURNING, MOST_REQUESTS_FAIL)
        return any(kind.matches(problem) for problem in problems for kind in kinds)


def _buckets(status: FarmStatus, group: str) -> int:
    """Return how many buckets of `group` the node with this `status` owns; 0 if it has no lease."""
    shares = (share for member in status["members"] if member["self"] for share in member["groups"])
    return sum(share["buckets"] for share in shares if share["group"] == group) if status["lease"]["valid"] else 0
