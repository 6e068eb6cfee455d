# SPDX-License-Identifier: Apache-2.0
"""Gathers what this node's clients have got: from the meter, the access logs, and the sockets' queues."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from time import thread_time

from farmd.base.errors import FarmError
from farmd.base.findings.finding import Finding
from farmd.cluster.balancing.crowding import WAITS
from farmd.cluster.balancing.tallies import Symptom, Votes, symptoms_of
from farmd.cluster.filter.meter import TrafficMeter
from farmd.config.farm.values import FarmConfig
from farmd.daemon.network.clients.client_sockets import ClientSockets
from farmd.host.access_log import AccessLog
from farmd.model.measured.traffic import NO_TRAFFIC, WAITS_MS, WITH_SESSIONS, Outcomes, RuleTraffic

_LOG_DELAY_S = 2.0
"""A line may be written this long after the meter has last seen the group's clients."""
_LOG_WAIT_S = 0.02
_SCAN_S = 0.5
_SCAN_REST = 200
"""The pause after a look at the sockets is at least so many times its processor time."""
_UNREAD_MS = 1000
_FIRST_LATE = WAITS_MS.index(256) + 1
_FIRST_OVERDUE = WAITS_MS.index(Symptom.LATE_2048_MS.deadline_ms) + 1


@dataclass(frozen=True, slots=True)
class GroupNews:
    """What has happened in one group since the previous sample."""

    symptoms: Mapping[Symptom, Outcomes] = field(default_factory=dict)
    requests: Mapping[Symptom, Votes] = field(default_factory=dict)
    """Only in balanced groups."""


NO_NEWS = GroupNews()


class ClientSampler:
    """Samples how the clients of each group fare on this node.

    Logs and sockets are read in threads, because a disk may hang. What is not read in time comes with a later sample.
    """

    def __init__(self, config: FarmConfig, clients: ClientSockets) -> None:
        self._config = config
        self._balanced = config.balanced
        self._measured = {rule.group for rule in config.rules} | self._balanced
        own = {address.packed for address in (*config.vips, *config.me.addresses)}
        self._logs = [(group, AccessLog(path, own)) for group, paths in config.access_logs.items() for path in paths]
        self._reading: asyncio.Future[dict[int, tuple[Outcomes, Votes]]] | None = None
        self._active_s = -inf
        self._clients = clients
        self._scanning: asyncio.Future[dict[int, Outcomes]] | None = None
        self._scanned_s = -inf
        self._scan_cost_s = 0.0
        self._unscanned: set[int] = set()
        self._unread: set[int] = set()
        """The groups in which a request was waiting unread for the application at the last scan."""
        self._totals: dict[int, RuleTraffic] = {}
        self.sessions_s = dict.fromkeys(self._balanced, -inf)
        """When a rule that promises sessions has last had clients, by group."""
        self.late_answer_s = dict.fromkeys(self._balanced, -inf)
        """When a client has last got a late answer. That tells a queue that moves from one that does not."""

    @property
    def findings(self) -> list[Finding]:
        """The problems with the access logs."""
        return [log.finding for _, log in self._logs if log.finding]

    def logged(self) -> tuple[Counter[str], Counter[str]]:
        """Return the requests and the errors that the access logs have shown so far, by the name of their group."""
        requests = Counter[str]()
        errors = Counter[str]()
        for group, log in self._logs:
            requests[self._config.groups[group].name] += round(log.requests)
            errors[self._config.groups[group].name] += round(log.errors)
        return requests, errors

    def skip(self, meter: TrafficMeter) -> None:
        """Discard what `meter` has gathered while nobody took samples, because it covers more than one interval."""
        meter.sample(())
        self._totals = meter.totals(rule.index for rule in self._config.rules if rule.group in self._balanced)

    async def read_logs(self, now_s: float) -> None:
        """Read the access logs for the next sample, if clients have been active lately. Waits only for a moment."""
        if self._reading is None and self._logs and now_s - self._active_s < _LOG_DELAY_S:
            self._reading = asyncio.get_running_loop().run_in_executor(None, self._read_logs)
            await asyncio.wait([self._reading], timeout=_LOG_WAIT_S)

    def take(self, meter: TrafficMeter, now_s: float) -> dict[int, GroupNews]:
        """Sample `meter`, the access logs and the sockets. Return by group what has happened since the last sample.

        Groups without any activity are left out.
        """
        samples = meter.sample(self._measured)
        active = (meter.active_groups() | samples.keys()) & self._balanced
        if active:
            self._active_s = now_s
        logged = self._take_logged()
        # An application that answers is not frozen, and a busy one has many sockets to list.
        answering = {group for group, sample in samples.items() if sample.by_result.good}
        unread = self._take_unread(now_s, active - answering)
        traffic = self._take_traffic(meter, now_s, active)
        news = {}
        for group in samples.keys() | logged.keys() | unread.keys() | active:
            sample = samples.get(group)
            outcomes, lines = logged.get(group, (Outcomes(), Votes()))
            new = traffic.get(group, NO_TRAFFIC)
            overdue = sample.overdue if sample else 0
            requests = {
                Symptom.ERROR: Votes(new.errors, new.statuses),
                Symptom.LOGGED_ERROR: lines,
                Symptom.LATE_2048_MS: Votes(overdue, overdue + sum(new.answers[:_FIRST_OVERDUE])),
            }
            for symptom in WAITS:
                first_late = WAITS_MS.index(symptom.deadline_ms) + 1
                requests[symptom] = Votes(sum(new.answers[first_late:]), sum(new.answers))
            news[group] = GroupNews(symptoms_of(sample, outcomes, unread.get(group)), requests)
        return news

    def _take_traffic(self, meter: TrafficMeter, now_s: float, groups: Collection[int]) -> dict[int, RuleTraffic]:
        """Return the traffic of `groups` since the last sample, and record when they had sessions or late answers."""
        by_group: dict[int, RuleTraffic] = {}
        rules = [rule for rule in self._config.rules if rule.group in groups] if groups else []
        totals = meter.totals(rule.index for rule in rules) if rules else {}
        for rule in rules:
            before = self._totals.get(rule.index, NO_TRAFFIC)
            if totals[rule.index] == before:
                continue
            new = totals[rule.index] - before
            by_group[rule.group] = by_group.get(rule.group, NO_TRAFFIC) + new
            if new.bytes_in and rule.affinity in WITH_SESSIONS:
                self.sessions_s[rule.group] = now_s
            if any(new.answers[_FIRST_LATE:]):
                self.late_answer_s[rule.group] = now_s
        self._totals |= totals
        return by_group

    def _take_logged(self) -> dict[int, tuple[Outcomes, Votes]]:
        """Return by group what `read_logs` has found; empty if no read has finished since the last call."""
        if (last := self._reading) is None or not last.done():
            return {}
        self._reading = None
        return last.result()

    def _read_logs(self) -> dict[int, tuple[Outcomes, Votes]]:
        """Read the new lines of the access logs. Blocks.

        Returns by group the buckets whose clients fared well or badly, and the number of errors among the requests.
        """
        by_group: dict[int, tuple[Outcomes, Votes]] = {}
        for group, log in self._logs:
            before = Votes(round(log.errors), round(log.requests))
            new = log.read()
            if new.good or new.bad:
                outcomes, lines = by_group.get(group, (Outcomes(), Votes()))
                errors = lines.bad + round(log.errors) - before.bad
                requests = lines.total + round(log.requests) - before.total
                by_group[group] = (Outcomes(outcomes.good | new.good, outcomes.bad | new.bad), Votes(errors, requests))
        return by_group

    def _take_unread(self, now_s: float, active: Collection[int]) -> dict[int, Outcomes]:
        """Return by group the buckets with unread requests that the last background scan of the sockets has found.

        Empty if no scan has finished since the last call. Starts the next scan if it is due; that covers the groups in
        `active`, and those that had unread requests before.
        """
        self._unscanned.update(active)
        if (last := self._scanning) is not None and not last.done():
            return {}
        self._scanning = None
        is_due = now_s - self._scanned_s >= max(_SCAN_S, _SCAN_REST * self._scan_cost_s)
        if is_due and (groups := self._unscanned | self._unread):
            self._scanned_s = now_s
            self._unscanned = set()
            self._scanning = asyncio.get_running_loop().run_in_executor(None, self._scan_unread, groups)
        return {} if last is None else last.result()

    def _scan_unread(self, groups: Collection[int]) -> dict[int, Outcomes]:
        """Return for each of `groups` the buckets whose requests the application has left unread for a second.

        These are the `bad` outcomes; a group with no unread request gets one `good` outcome. Blocks. Returns {} if the
        sockets cannot be listed.
        """
        began_s = thread_time()
        by_group = {}
        with suppress(FarmError, OSError):  # Then nothing is known.
            stuck = defaultdict[int, int](int)
            for socket in self._clients.sockets(groups, only_unread=True):
                if socket.activity.is_unread:
                    stuck[socket.rule.group] |= (socket.activity.received_ms >= _UNREAD_MS) << socket.bucket
            for group in groups:
                # A protocol without answers has no good outcomes, so the lowest bucket votes for the empty queues.
                # Those that were stuck do not: farmd may have reset their connections.
                by_group[group] = Outcomes(int(group not in stuck), stuck.get(group, 0))
            self._unread = set(stuck)
        self._scan_cost_s = thread_time() - began_s
        return by_group
