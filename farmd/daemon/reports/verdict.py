# SPDX-License-Identifier: Apache-2.0
"""Keeps the cluster's verdict, and tells people when it changes. No failover and no status waits for it.

One node is the *reporter*: the first member whose farmd runs, and is new enough. Only it asks the others for their
statuses, and it hands them the verdict with the record of what people were told. Every other node watches its own
status, and wakes the reporter when that changes. So at rest the nodes talk once a minute.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from math import inf
from typing import Any

from farmd.base.clock import utc_text
from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.api import WRONG_TYPE
from farmd.base.findings.catalogue.health import SERVICE_DOWN, SERVICE_STARTING
from farmd.base.findings.catalogue.traffic import MODULE_UNSERVED
from farmd.base.findings.catalogue.unasked import NODE_UNASKED
from farmd.base.net.codec import from_json, to_json
from farmd.base.waiting import to_next
from farmd.cluster.engine.settings.engine_config import TRAFFIC_WANTED, VOTE_WANTED
from farmd.config.farm.values import FarmConfig
from farmd.daemon.reports.stories import Stories, diagnose_cluster
from farmd.daemon.runtime.controller import Controller, ControllerStatus, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute, NoBody
from farmd.model.answers import CauseData, ClusterVerdict, FarmStatus, Operation
from farmd.model.cluster.asking import nodes_to_ask
from farmd.model.cluster.nodes import Role
from farmd.model.gaps import PLANNED_S
from farmd.status.diagnosis import ClusterDiagnosis, ServiceState, diagnose
from farmd.status.stories.changes import ToldFaults, VerdictWatch

_CALM_S = 2.0
"""Pause before each step: a failover goes first, and a burst of events causes only one step."""
_UNHEALTHY_S, _HEALTHY_S = 20.0, 60.0
"""Seconds between two rounds of the reporter, unless it is woken, or a change is about to be told."""
_STARTING_S = 4.0
"""The same while a service is starting: nothing wakes the reporter when that has lasted too long."""
_DOUBT_S = 10.0
"""By then the reporter has asked all nodes about a service that this node misses."""
_VALID_S = 150.0
"""A verdict that no reporter has renewed for this time is dropped."""
_ANSWER_S = 2.0
_GRAVITY = {ServiceState.AT_RISK.value: 1, ServiceState.DOWN.value: 2}


@dataclass(frozen=True, slots=True)
class ReportedVerdict:
    """What the reporter hands the other nodes."""

    MOST_BYTES = 1 << 20
    verdict: dict[str, Any]
    told: dict[str, Any]


class VerdictKeeper(Controller):
    """Watches this node's status, and on the reporter the whole cluster."""

    name = "verdict"
    every_s = 10.0

    def __init__(
        self, config: FarmConfig, own_status: Callable[[], Awaitable[FarmStatus]], nodes: ClusterNodes, stories: Stories
    ) -> None:
        """Declare the routes. `own_status` returns this node's status without the cluster's verdict."""
        super().__init__()
        self.routes = (
            ApiRoute("/v1/verdict", "ClusterVerdict", self._show),
            ApiRoute("/v1/verdict/report", "Operation", self._take, "POST", is_command=False),
            ApiRoute("/v1/verdict/wake", "Operation", self._wake, "POST", is_command=False),
        )
        self._me = config.me.name
        in_order = sorted(config.members, key=lambda member: (member.role is not Role.NODE, member.id))
        self._before_me = [member.name for member in in_order[: in_order.index(config.me)]]
        self._own_status = own_status
        self._nodes = nodes
        self._stories = stories
        self._file = StateFile.of_type(ToldFaults, config.state_dir / "told.json", ToldFaults())
        self._told = self._file.read()
        self._watch = VerdictWatch(self._me)
        self._verdict: ClusterVerdict | None = None
        self._valid_until_s = -inf
        self._own_signs: object = None
        self._next_round_s = -inf
        self._is_asked = False
        self._missed_since_s: dict[str, float] = {}

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Wake this controller on any event but a request for a vote or for traffic: it may change
        this node's status.
        """
        if kind not in (VOTE_WANTED, TRAFFIC_WANTED):
            self.wake()

    async def poll(self) -> float:
        """Wait `_CALM_S`, so that a failover goes first and events are batched, then take one step."""
        await asyncio.sleep(_CALM_S)
        return await super().poll()

    async def show(self) -> ControllerStatus:
        """Return a status whose data list the faults that people have been notified of.

        A node that takes over the reporting of the cluster's verdict reads them from the other nodes' statuses.
        """
        return ControllerStatus([to_json(self._told)])

    def add_cluster_verdict(self, status: FarmStatus) -> FarmStatus:
        """Return this node's `status`, with service states and health worsened where the cluster's verdict is worse.

        A problem that the node sees itself counts at once.
        """
        status = self._without_doubtful_outages(status)
        if (cluster := self._cached_verdict()) is None:
            return status
        services = {service["name"]: service for service in status["verdicts"]}
        for service in cluster["verdicts"]:
            own = services.get(service["name"])
            if own and _GRAVITY.get(service["state"], 0) > _GRAVITY.get(own["state"], 0):
                services[service["name"]] = service
        verdicts = list(services.values())
        if cluster["healthy"] or (not status["healthy"] and verdicts == status["verdicts"]):
            return {**status, "verdicts": verdicts}
        return {**status, "verdicts": verdicts, "healthy": False, "unhealthy_because": cluster["unhealthy_because"]}

    def _without_doubtful_outages(self, status: FarmStatus) -> FarmStatus:
        """Return this node's `status`, with a service at risk and not down while another node may be starting it.

        A node sees that nobody has the clients of a database. Only the reporter can ask the others why.
        """
        now_s = time.monotonic()
        down = {service["name"] for service in status["verdicts"] if service["state"] == ServiceState.DOWN}
        movable = {module["name"] for module in status.get("modules", ()) if module["mode"] != "farm"}
        missed = down & movable.union(status.get("pairs", ()))
        self._missed_since_s = {name: self._missed_since_s.get(name, now_s) for name in missed}
        if not (missed and status["lease"]["valid"] and nodes_to_ask(status)):
            return status
        cluster = self._cached_verdict()
        starting = {service["name"] for service in cluster["verdicts"] if _is_starting(service)} if cluster else set()
        doubtful = set()
        for name, since_s in self._missed_since_s.items():
            if now_s - since_s < _DOUBT_S + (PLANNED_S if name in starting else 0):
                doubtful.add(name)
        verdicts = [
            {**service, "state": ServiceState.AT_RISK} if service["name"] in doubtful else service
            for service in status["verdicts"]
        ]
        reasons = [
            MODULE_UNSERVED(module=reason["module"], servers=["its nodes"]).as_problem()
            if SERVICE_DOWN.matches(reason) and reason["module"] in doubtful
            else reason
            for reason in status["unhealthy_because"]
        ]
        for reason in reasons:
            reason.pop("values", None)
        return {**status, "verdicts": verdicts, "unhealthy_because": reasons}

    async def step(self) -> StepResult:
        """Have the cluster's verdict renewed if this node's status has changed, a peer asks, or a renewal is due.

        One node, the reporter, makes the verdict. If that is this node, it diagnoses the cluster, publishes the verdict
        and notifies people; otherwise it wakes the reporter.
        """
        status = await self._own_status()
        self._without_doubtful_outages(status)  # The doubt begins and ends also while nobody asks.
        fingerprint = _verdict_fingerprint(status)
        is_due = self._is_asked or time.monotonic() >= self._next_round_s
        if is_due or fingerprint != self._own_signs or (_clients_fail(status) and self._is_healthy()):
            self._is_asked, self._own_signs = False, None  # It stays due if the reporter does not answer.
            if await self._wake_reporter(status):
                self._watch = VerdictWatch(self._me)
                self._next_round_s = time.monotonic() + _VALID_S
                if self._me in _unasked_nodes(status):  # The reporter's verdict cannot get here.
                    self._cache_verdict(_verdict_data(await diagnose_cluster(self._nodes, status), self._me))
                    self._next_round_s = time.monotonic() + _UNHEALTHY_S
            else:
                await self._publish_verdict(await diagnose_cluster(self._nodes, status))
            self._own_signs = fingerprint
        is_soon = not self._watch.is_settled or self._next_round_s < time.monotonic() + _STARTING_S
        return StepResult(again_s=to_next(1.0) if is_soon else None)

    async def _wake_reporter(self, status: FarmStatus) -> bool:
        """Ask the reporter, the node that makes the cluster's verdict, to renew it now, and return True.

        The reporter is the first member that runs according to this node's `status`. Return False if that is this node.
        Raises FarmError if the reporter cannot be reached: it can probably still notify people, so this node stays
        silent.
        """
        # A reporter that cannot be asked would leave the others with its last verdict, and may reach no recipient.
        running = set(nodes_to_ask(status)) - _unasked_nodes(status)
        for node in self._before_me:
            if node in running:
                if self._verdict is not None and self._verdict["reporter"] == self._me:
                    self._valid_until_s = -inf  # This node has stood in, and nobody would correct that verdict.
                await self._nodes.call(node, "POST", "/v1/verdict/wake", {}, within_s=_ANSWER_S)
                return True
        return False

    async def _publish_verdict(self, diagnosis: ClusterDiagnosis) -> None:
        """Cache the cluster's verdict from `diagnosis`, notify people of changes, and send it to the other nodes.

        Also stores which faults people have been told of, and schedules the next diagnosis.
        """
        for status in diagnosis.statuses.values():
            for told in status.get("verdict", ()):
                self._store_told_faults(from_json(ToldFaults, told, is_strict=True))
        verdict = _verdict_data(diagnosis, self._me)
        self._cache_verdict(verdict)
        if change := self._watch.observe(diagnosis, self._told, time.time()):
            # Sent before it is recorded: if this node dies in between, people get it twice rather than never.
            await self._stories.announce_verdict(change, diagnosis)
            self._store_told_faults(change.told)
        else:
            await self._stories.send_pending_verdict()
        body = {"verdict": verdict, "told": to_json(self._told)}
        others = [node for node, status in diagnosis.statuses.items() if node != self._me and "verdict" in status]
        await asyncio.gather(*(self._send_verdict(node, body) for node in others))
        pause_s = _HEALTHY_S if diagnosis.is_healthy else _UNHEALTHY_S
        if any(map(_is_starting, verdict["verdicts"])):
            pause_s = _STARTING_S
        self._next_round_s = time.monotonic() + (pause_s if self._watch.is_settled else 0)

    async def _send_verdict(self, node: str, body: Mapping[str, Any]) -> None:
        with suppress(FarmError):  # The next round tries again.
            await self._nodes.call(node, "POST", "/v1/verdict/report", body, within_s=_ANSWER_S)

    def _store_told_faults(self, told: ToldFaults) -> None:
        """Store `told`, the record of the faults that people were notified of, if it is newer than this node's."""
        if told.rank > self._told.rank:
            self._told = told
            self._file.try_write(told)

    def _cache_verdict(self, verdict: ClusterVerdict) -> None:
        self._verdict, self._valid_until_s = verdict, time.monotonic() + _VALID_S

    def _cached_verdict(self) -> ClusterVerdict | None:
        return self._verdict if time.monotonic() < self._valid_until_s else None

    def _is_healthy(self) -> bool:
        """Return whether the last verdict of the cluster was healthy; True if there is none yet."""
        return self._verdict is None or self._verdict["healthy"]

    async def _show(self) -> ClusterVerdict:
        """Return the cluster's latest verdict, or a new one if no reporter has sent one lately."""
        if (verdict := self._cached_verdict()) is not None:
            return verdict
        return _verdict_data(await diagnose_cluster(self._nodes, await self._own_status()), self._me)

    async def _take(self, body: ReportedVerdict) -> Operation:
        """Accept the reporter's verdict, and its record of the faults that people were notified of."""
        try:
            told, verdict = from_json(ToldFaults, body.told, is_strict=True), _parse_verdict(body.verdict)
        except (LookupError, TypeError, ValueError) as error:
            raise WRONG_TYPE.error(name="the body", value="it", expected="reporter's verdict") from error
        self._store_told_faults(told)
        self._cache_verdict(verdict)
        if verdict["reporter"] in self._before_me:
            self._next_round_s = self._valid_until_s
        return Operation(accepted=True, text="the verdict is kept")

    async def _wake(self, body: NoBody) -> Operation:
        """Judge the cluster soon, because another node's status has changed."""
        self._is_asked = True
        self.wake()
        return Operation(accepted=True, text="the cluster is judged soon")


def _is_starting(service: Mapping[str, Any]) -> bool:
    return service.get("code") == SERVICE_STARTING.code


def _unasked_nodes(status: FarmStatus) -> set[str]:
    """Return the nodes that have given no status for long, by a node's `status`. That node may be one."""
    unasked = [problem["values"] for problem in status["problems"] if NODE_UNASKED.matches(problem)]
    return {node for values in unasked for node in values.get("others", [values.get("peer")])}


def _verdict_fingerprint(status: FarmStatus) -> object:
    """Return a fingerprint of the parts of a node's `status` that affect the cluster's verdict."""
    own = diagnose(status)
    services = [(service.name, service.state, service.nodes) for service in own.services]
    codes = {problem.get("code") for problem in status["problems"]}
    return {cause.identity for cause in own.causes}, codes, services, nodes_to_ask(status), _clients_fail(status)


def _clients_fail(status: FarmStatus) -> bool:
    """Return whether a node's `status` shows that half or more of a service's clients get errors, or a slowdown.

    That may be a problem only together with the other nodes.
    """
    for traffic in status.get("traffic", ()):
        if "slowdown" in traffic:
            return True
        for symptom in ("error", "logged_error"):
            failed, clients = traffic.get("clients", {}).get(symptom, (0, 0))
            if failed and 2 * failed >= clients:
                return True
    return False


def _verdict_data(diagnosis: ClusterDiagnosis, reporter: str) -> ClusterVerdict:
    """Convert `diagnosis` to the verdict that the API shows, signed with the `reporter`'s name and the time."""
    causes = [
        CauseData(
            code=cause.code,
            impact=cause.impact.value,
            nodes=list(cause.nodes),
            services=list(cause.services),
            text=cause.text,
            next_step=cause.remedy,
        )
        for cause in diagnosis.causes
    ]
    about = {"at": utc_text(datetime.now(UTC)), "reporter": reporter, "sources": list(diagnosis.statuses)}
    return _parse_verdict({**diagnosis.as_data(), **about, "causes": causes})


def _parse_verdict(data: Mapping[str, Any]) -> ClusterVerdict:
    """Return `data` as a validated verdict, so that a malformed one never breaks a status.

    Raises LookupError or TypeError.
    """
    verdicts = [
        {**service, "name": str(service["name"]), "state": str(service["state"])} for service in data["verdicts"]
    ]
    return ClusterVerdict(
        healthy=bool(data["healthy"]),
        unhealthy_because=list(data["unhealthy_because"]),
        verdicts=verdicts,
        causes=list(data["causes"]),
        at=data["at"],
        reporter=data["reporter"],
        sources=list(data["sources"]),
    )
