# SPDX-License-Identifier: Apache-2.0
"""Lets this node's shares follow what its clients get: the shell around `farmd.cluster.balancing`."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, suppress
from math import ceil, inf
from typing import Any

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.balancing import (
    MOST_REQUESTS_FAIL,
    NODE_FAILS_CLIENTS,
    NODE_LONG_UNTRIED,
    NODE_SLOW,
    NODE_UNTRIED,
    SHARE_RETURNING,
)
from farmd.base.findings.finding import Finding
from farmd.base.waiting import to_next
from farmd.cluster.balancing.canary import TrialClients
from farmd.cluster.balancing.core import CALM_S, FULL, STEPS, GroupBalancer, ShareState
from farmd.cluster.balancing.crowding import BucketMove, Crowding
from farmd.cluster.balancing.leaving import LeaveReason, leave_reason
from farmd.cluster.balancing.outliers import failure_in
from farmd.cluster.balancing.reports import NodeReport, pack_reports, unpack_reports
from farmd.cluster.balancing.tallies import NO_TALLIES, RecentClients, Tallies, Window
from farmd.cluster.engine.calls import ExchangeTraffic
from farmd.cluster.engine.settings.engine_config import TRAFFIC_WANTED
from farmd.cluster.filter.meter import TrafficMeter
from farmd.cluster.protocol.values.requests import GiveBucket
from farmd.config.farm.values import FarmConfig
from farmd.daemon.network.clients.client_sockets import ClientSockets
from farmd.daemon.network.clients.sampling import NO_NEWS, ClientSampler
from farmd.daemon.policy.eligibility import MET, unmet
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.weights import OwnWeights, WeightLimit
from farmd.model.answers import BalancingData
from farmd.model.cluster.buckets import ALL_BUCKETS
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import View
from farmd.model.runtime.events import EventType, ModuleEventType

TRAFFIC = "traffic"
"""The name of the condition, and of the limit of the weight."""
_BUSY_S = 0.1
_BUSY_CLIENTS = 4
_BUSY_REQUESTS = 10
"""With fewer of both in a second, quick steps would not find an outlier sooner."""
_STAYS_BUSY_S = 2.0
_UNTRIED_S = 600.0
"""With few addresses a node may get no clients for days. That must not keep the cluster unhealthy."""
_NODES_AT_FULL_PACE = 8
"""Each node hears every other, so larger clusters report less often."""
_ONLY_LISTEN = ExchangeTraffic(b"", wants_reply=False)
_FRESH_S = 3.0
_SESSION_S = 1800.0
"""A rule that has had no client for this long has no sessions to keep."""
_MOVING_S = 10.0
"""How long the connections of an address that this node has given away are made to follow it."""


class LoadBalancing(Controller):
    """Samples the traffic, exchanges reports with the peers, and limits this node's weights."""

    name = "balancing"
    every_s = 0.5
    tolerates = (FarmError, RuntimeError)  # No thread can be started.

    def __init__(
        self,
        config: FarmConfig,
        clients: ClientSockets,
        engine: EngineSupervisor,
        eligibility: Eligibility,
        weights: OwnWeights,
        emit: EmitEvent,
    ) -> None:
        super().__init__(emit)
        self._config = config
        self._engine = engine
        self._eligibility = eligibility
        self._weights = weights
        self._groups = {group: GroupBalancer(config.me.id) for group in config.balanced}
        self._crowding = {group: Crowding() for group in config.balanced}
        self._asked_moves: list[tuple[float, int, BucketMove]] = []
        """The moves that no view has carried out yet, each with its time and group."""
        self._sampler = ClientSampler(config, clients)
        self._unbalanced: defaultdict[int, RecentClients] = defaultdict(RecentClients)
        self._view: View | None = None
        self._has_moved = True
        self._own: dict[int, int] = {}
        self._exchanged_s = -inf
        self._is_asked = False
        self._is_busy = False
        self._busy_s = -inf
        self._requests = 0
        """The number of requests since the last exchange with the peers."""
        self._is_stale = False
        self._restarted: set[int] = set()
        self.trial: dict[int, TrialClients] = {}
        """The groups that are measured for a canary, whether they are balanced or not."""
        for group in self._groups:
            eligibility.tolerate(group, TRAFFIC, True)

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Record new views, peers' requests for reports, and recovered applications.

        A busy node is not woken but steps at its time, so that its samples are equally long.
        """
        self._has_moved |= kind in (EventType.VIEW_STARTED, EventType.ENGINE_STARTED)
        if kind == TRAFFIC_WANTED:
            self._is_asked = True
            # Two nodes that both ask would wake each other without end.
            if not self._is_busy and not self._is_alert():
                self.wake()
        if kind == ModuleEventType.SHARE and data.get("serves"):
            self._restarted |= {group.index for group in self._config.groups if group.name == data["module"]}
        elif kind == EventType.SERVICE_BACK:
            self._restarted |= {rule.group for rule in self._config.rules if rule.name == data["rule"]}

    def measure(self, groups: Collection[int]) -> None:
        """Begin to measure the clients of `groups` for a canary. With no groups, end the measurement."""
        self.trial = {group: TrialClients() for group in groups}
        if groups and not self._groups:
            self._is_stale = True
            self.wake()

    def tallies(self, group: int) -> Tallies:
        """Return the counts of good and bad outcomes of the recent clients of `group` on this node, balanced or not."""
        if group in self._groups:
            return self._groups[group].tallies(self._own.get(group, 0))
        self._unbalanced[group].add(boot_ns() / 1e9, {})
        return self._unbalanced[group].tallies(ALL_BUCKETS)

    def logged_requests(self) -> Counter[str]:
        """Return the number of client requests that the access logs have shown so far, by group name."""
        return self._sampler.logged()[0]

    def logged_errors(self) -> Counter[str]:
        """Return the number of failed client requests that the access logs have shown so far, by group name."""
        return self._sampler.logged()[1]

    def is_lowered(self, group: int) -> bool:
        """Return whether this node takes less than its weight in `group`, because its clients fare badly here."""
        return group in self._groups and self._groups[group].state.percent < FULL

    def fails_all_requests(self, group: int) -> bool:
        """Return whether this node has shed its clients of `group` because nearly all their requests fail."""
        return self.is_lowered(group) and self._groups[group].state.fails_all_requests

    def has_moved_address(self, group: int) -> bool:
        """Return whether this node has just given a busy address of `group` away, because of a queue."""
        return group in self._crowding and boot_ns() / 1e9 - self._crowding[group].relieved_s < _MOVING_S

    def leave_reason(self, group: int) -> LeaveReason:
        """Return why the remaining connections of `group` should leave this node: as planned, or
        because it fails them.
        """
        if (balancer := self._groups.get(group)) is None:
            return LeaveReason.PLANNED
        symptom = balancer.state.symptom if balancer.state.is_failing else None
        if symptom is None and not self._own.get(group):  # It is out already, as for a check that fails.
            symptom = failure_in(balancer.tallies(ALL_BUCKETS))
        return leave_reason(symptom, boot_ns() / 1e9 - self._sampler.late_answer_s[group])

    def forget(self, groups: Collection[int]) -> None:
        """Have the next step discard the measurements of `groups`, and give this node its full share in them again.

        This is for measurements that were made with another release of the application.
        """
        self._restarted.update(groups)

    async def run(self) -> None:
        """Open the filter's traffic meter, and take steps until cancelled."""
        with closing(TrafficMeter(self._config.pin_dir)) as self._meter:
            self._is_stale = True
            await super().run()

    async def step(self) -> StepResult:
        """Sample how this node's clients fare and, when due, compare that with the peers and adjust its shares."""
        now_s = boot_ns() / 1e9
        if self._is_stale:
            self._is_stale = False
            self._sampler.skip(self._meter)
        await self._sampler.read_logs(now_s)
        news = self._sampler.take(self._meter, now_s)
        for group, clients in self.trial.items():
            clients.add(news.get(group, NO_NEWS).symptoms)
        for group in self._restarted - self._groups.keys():
            self._restarted.remove(group)
            self._unbalanced.pop(group, None)
        for group in news.keys() - self._groups.keys():
            self._unbalanced[group].add(now_s, news[group].symptoms)
        if not self._groups:
            return StepResult(again_s=None if self.trial else to_next(1.0))
        if self._has_moved or self._view is None:
            await self._read_view()
        if (view := self._view) is None:
            return StepResult(list(self._findings()))
        for group in self._restarted & self._groups.keys():
            before = self._groups[group].state
            self._groups[group] = GroupBalancer(self._config.me.id)
            self._apply_share(group, before, "its application is back")
        self._restarted.clear()
        for group, balancer in self._groups.items():
            new = news.get(group, NO_NEWS)
            balancer.observe(now_s, new.symptoms, new.requests)
            self._crowding[group].observe(now_s, self._own[group], new.symptoms, new.requests)
            self._requests += max((votes.total for votes in new.requests.values()), default=0)
        is_alert = self._is_alert()
        is_calm = self._is_busy and not is_alert and not self._is_asked
        pause_s = CALM_S if is_calm else _BUSY_S * (ceil(len(view.members) / _NODES_AT_FULL_PACE) - 1)
        if now_s - self._exchanged_s > pause_s:
            await self._compare_with_peers(now_s, view, is_alert=is_alert)
        again_s = to_next(_BUSY_S, _BUSY_S / 4) if self._is_busy else None
        return StepResult(list(self._findings()), list(self._data()), again_s)

    async def reasons(self, group: int) -> list[str]:
        """Return a sentence for each node that takes less than its weight in `group`."""
        if (view := self._view) is None or group not in self._groups:
            return []
        state = self._groups[group].state
        shares = {self._config.me.id: (state.percent, state.symptom)}
        with suppress(FarmError):
            heard = await self._exchange(view, _ONLY_LISTEN)
            peers = _peers(view, group, heard, self._config)
            shares |= {NodeId(report.node): (report.percent, report.symptom) for report in peers}
        sentences = []
        for node in self._config.nodes:
            percent, symptom = shares.get(node.id, (FULL, None))
            if percent < FULL and symptom is not None:
                sentences.append(f"{node.name} takes {percent} % of its weight, because its clients {symptom.text}")
        return sentences

    def _is_alert(self) -> bool:
        """Return whether the balancer of any group is on alert, and so wants the peers' reports at once."""
        return any(balancer.is_alert for balancer in self._groups.values())

    async def _compare_with_peers(self, now_s: float, view: View, *, is_alert: bool) -> None:
        """Send this node's traffic reports to the peers, and decide on its shares from theirs.

        Only the groups that have clients, or weight to take back, are included, or all if a peer has asked. `is_alert`
        asks the peers to send their reports at once.
        """
        has_many_requests = self._requests >= _BUSY_REQUESTS * (now_s - self._exchanged_s)
        is_asked = self._is_asked
        self._exchanged_s = now_s
        self._requests = 0
        self._is_asked = False
        reports = {}
        for group, balancer in self._groups.items():
            ceiling = self._weights.ceiling(group, view.weights[group][self._config.me.id])
            has_sessions = now_s - self._sampler.sessions_s[group] < _SESSION_S
            own = balancer.report(now_s, self._own[group], ceiling, has_sessions=has_sessions)
            if own.tallies != NO_TALLIES or balancer.is_in_doubt or own.blames_clients or is_asked:
                reports[group] = own
        clients = (windows[Window.SECOND].total for own in reports.values() for windows in own.tallies)
        if has_many_requests or max(clients, default=0) >= _BUSY_CLIENTS:
            self._busy_s = now_s
        self._is_busy = now_s - self._busy_s < _STAYS_BUSY_S
        if reports:
            heard = await self._exchange(view, ExchangeTraffic(pack_reports(view.config_id, reports), is_alert))
            for group, own in reports.items():
                peers = _peers(view, group, heard, self._config)
                self._decide(group, own, peers)
                await self._move_addresses(view, group, own, peers)

    async def _move_addresses(self, view: View, group: int, own: NodeReport, peers: list[NodeReport]) -> None:
        """Ask that peers take busy addresses of `group` from this node, if `balancing.crowding` says so."""
        # A far lower weight is that of a small node, a canary, or a slow start.
        takers = {node for node in view.members if 2 * view.weight(group, node) >= own.ceiling}
        for move in self._crowding[group].next_moves(self._groups[group].state, own, peers, takers):
            with suppress(FarmError):  # An engine of release 7227c079 does not know the request.
                await self._engine.request(GiveBucket(NodeId(move.node), move.bucket, group))
                self._asked_moves.append((own.at_s, group, move))

    def _log_moves(self, view: View) -> None:
        """Emit an event for each move of an address that `view` has carried out, and forget those that are overdue."""
        names = {node.id: node.name for node in self._config.nodes}
        for entry in list(self._asked_moves):
            at_s, group, move = entry
            if boot_ns() / 1e9 - at_s >= _MOVING_S:
                self._asked_moves.remove(entry)
            elif view.owner(group, move.bucket) == move.node:
                self._asked_moves.remove(entry)
                name, peer = self._config.groups[group].name, names[NodeId(move.node)]
                text = f"{self._config.me.name} gives a busy address of service {name} to {peer}, because {move.cause}"
                self._emit(EventType.ADDRESS_MOVED, text, {"group": name, "member": peer, "bucket": move.bucket})

    async def _read_view(self) -> None:
        """Fetch the engine's view and this node's buckets in it. The view stays None under another configuration."""
        self._has_moved = False
        self._view = None
        report = await self._engine.report()
        if report.view is not None and self._engine.goes_by_our_config(report):
            self._view = report.view
            self._own = {group: report.view.share(group, self._config.me.id) for group in self._groups}
            self._log_moves(report.view)
            await self._exchange(report.view, _ONLY_LISTEN)  # From now on the engine says when a peer asks.

    async def _exchange(self, view: View, call: ExchangeTraffic) -> dict[NodeId, dict[int, NodeReport]]:
        """Send `call` to the engine, and return the peers' fresh traffic reports, by node and group."""
        heard = await self._engine.call(call)
        fresh = (entry for entry in heard if boot_ns() - entry.at_ns < _FRESH_S * 1e9)
        return {
            entry.node: unpack_reports(view.config_id, entry.node, entry.at_ns / 1e9, entry.packed) for entry in fresh
        }

    def _decide(self, group: int, own: NodeReport, peers: list[NodeReport]) -> None:
        """Let the balancer of `group` compare this node's report `own` with those of `peers`, and
        apply its decision.
        """
        balancer = self._groups[group]
        before = balancer.state
        balancer.decide(own, peers)
        self._apply_share(group, before, _describe_change(before, balancer.state))

    def _apply_share(self, group: int, before: ShareState, cause: str) -> None:
        """Apply and log this node's share of `group` as its balancer wants it, if the percentage differs from `before`.

        The share limits the node's weight; at 0 % the group becomes unavailable on this node. `cause` is the reason in
        words.
        """
        state = self._groups[group].state
        if state.percent == before.percent:
            return
        name = self._config.groups[group].name
        # The condition keeps a node out, and not the weight 0: so it still serves if it is the last one.
        self._weights.limit(group, TRAFFIC, WeightLimit(max(state.percent, STEPS[1]), cause))
        self._eligibility.report(group, TRAFFIC, MET if state.percent else unmet(self._finding(group), is_planned=True))
        text = f"{self._config.me.name} takes {state.percent} % of its weight in group {name}, because {cause}"
        data = {"group": name, "percent": state.percent, "cause": cause, "is_first": before.moved_s == -inf}
        self._emit(EventType.SHARE_ADJUSTED, text, data)

    def _finding(self, group: int) -> Finding:
        """Return the finding that says why this node has a lowered or untested share in `group`."""
        state = self._groups[group].state
        values = {
            "server": self._config.me.name,
            "group": self._config.groups[group].name,
            "cause": state.evidence and state.evidence.text,
        }
        if state.is_failing and state.percent == FULL and state.moved_s > state.failed_s and not state.floor:
            is_long = boot_ns() / 1e9 - state.moved_s > _UNTRIED_S
            return (NODE_LONG_UNTRIED if is_long else NODE_UNTRIED)(**values)
        is_needed = state.percent == FULL or state.percent == state.floor > 0
        kind = SHARE_RETURNING if state.is_rising and not is_needed else NODE_SLOW
        return (NODE_FAILS_CLIENTS if state.is_failing else kind)(
            **values,
            percent=state.percent,
            is_out=not state.percent,
            is_lowered=0 < state.percent < FULL,
            is_needed=is_needed,
        )

    def _findings(self) -> Iterator[Finding]:
        """Yield the findings of all groups whose clients fare badly on this node, and those of the sampler."""
        for group, balancer in self._groups.items():
            if balancer.state.evidence:
                yield self._finding(group)
            elif balancer.unmoved:
                name = self._config.groups[group].name
                yield MOST_REQUESTS_FAIL(server=self._config.me.name, group=name, cause=balancer.unmoved.text)
        yield from self._sampler.findings

    def _data(self) -> Iterator[BalancingData]:
        for group, balancer in self._groups.items():
            cause = balancer.state.evidence.text if balancer.state.evidence else ""
            yield {"group": self._config.groups[group].name, "percent": balancer.state.percent, "cause": cause}


def _peers(
    view: View, group: int, heard: Mapping[NodeId, Mapping[int, NodeReport]], config: FarmConfig
) -> list[NodeReport]:
    """Return the traffic reports of the peers that serve `group`, or have lowered their own share in it.

    `heard` has the received reports, by node and group. A peer without one gets a report with no clients.
    """
    peers = []
    for node in view.members - {config.me.id}:
        weight = view.weight(group, node)
        report = heard.get(node, {}).get(group) or NodeReport(node, -inf, weight, FULL, False, NO_TALLIES)
        if weight or (report.percent < FULL and node not in view.drained):
            peers.append(report)
    return peers


def _describe_change(before: ShareState, state: ShareState) -> str:
    if state.evidence is not None and state.percent < before.percent:
        return state.evidence.text
    if state.blames_clients and not before.blames_clients:
        return "the same requests fail on the other nodes"
    if state.floor > before.floor:
        return "the other nodes cannot take its clients"
    return "it returns step by step" if before.percent else "it is tried again"
