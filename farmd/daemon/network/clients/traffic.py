# SPDX-License-Identifier: Apache-2.0
"""The one source of this node's traffic figures: the shell around `farmd.status.traffic`."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from contextlib import closing, suppress
from dataclasses import replace

from starlette.requests import Request

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.access_logs import ACCESS_LOG_SILENT
from farmd.base.shared import SharedAnswer
from farmd.base.waiting import to_next
from farmd.cluster.balancing.outliers import PROOF
from farmd.cluster.balancing.tallies import Symptom, Votes, Window
from farmd.cluster.filter.meter import TrafficMeter
from farmd.config.farm.values import FarmConfig
from farmd.daemon.network.clients.balancing import LoadBalancing
from farmd.daemon.network.clients.busiest import SAMPLE_S, busiest_clients
from farmd.daemon.network.clients.client_sockets import ClientSockets
from farmd.daemon.network.proxying.proxies import NodeProxies
from farmd.daemon.runtime.controller import Controller, ControllerStatus, StepResult
from farmd.daemon.runtime.routes import ApiRoute, Query
from farmd.model.answers import BusiestClients, TrafficHistoryData
from farmd.model.measured.statuses import StatusCounts
from farmd.model.measured.traffic import WITH_SESSIONS
from farmd.model.network.networks import host_network, pack_network
from farmd.status.traffic.history import POINTS, STEPS_S, TrafficRecorder
from farmd.status.traffic.ledger import CLIENTS_S, TrafficLedger
from farmd.status.traffic.overload import OverloadWatch

_SHOWN_CLIENTS = 50


class TrafficMonitor(Controller):
    """Reads the meter's counters once a second."""

    name = "traffic"
    every_s = 1.0

    def __init__(
        self, config: FarmConfig, balancing: LoadBalancing, sockets: ClientSockets, proxies: NodeProxies
    ) -> None:
        super().__init__()
        self.routes = (
            ApiRoute("/v1/traffic/history", "TrafficHistory", self._history),
            ApiRoute("/v1/traffic/clients", "BusiestClients", self._busiest),
        )
        self._config = config
        self._balancing = balancing
        self._proxies = proxies
        self._groups = {group.name: group.index for group in config.groups}
        self._services = {rule.index: config.groups[rule.group].name for rule in config.rules}
        self._file = StateFile(config.run_dir / "traffic.json", list(map(TrafficRecorder, STEPS_S)), _decode, _encode)
        self._recorders = self._file.read()
        self._logged_errors = Counter[str]()
        self._logged_requests = Counter[str]()
        self._sample = SharedAnswer(lambda: asyncio.to_thread(busiest_clients, config, sockets), SAMPLE_S / 2)
        self._overloads: dict[str, OverloadWatch] = {}
        self.ledger = TrafficLedger(self._services, self._recorders, logged_https_rules(config))

    async def run(self) -> None:
        """Take steps until cancelled. Then save the history: farmd restarts for each change of the configuration."""
        with closing(TrafficMeter(self._config.pin_dir)) as self._meter:
            try:
                await super().run()
            finally:
                self._file.try_write(self._recorders)

    async def step(self) -> StepResult:
        """Add the meter's counters, the logs and the proxies' counts to the traffic ledger, and look for overloads."""
        requests, errors = self._proxies.statuses()
        errors += self._balancing.logged_errors()  # First, so that the kernel has counted what the logs show.
        requests += self._balancing.logged_requests()
        rules = self._meter.totals(self._services)
        counts = self.ledger.add(boot_ns() / 1e9, rules, errors - self._logged_errors, requests - self._logged_requests)
        self._logged_errors = errors
        self._logged_requests = requests
        for group, clients in self._balancing.trial.items():
            clients.statuses += counts.get(self._config.groups[group].name, StatusCounts())
        await self._find_slowdowns()
        findings = [
            ACCESS_LOG_SILENT(module=name, paths=list(map(str, self._config.access_logs[self._groups[name]])))
            for name in self.ledger.silent_logs()
        ]
        return StepResult(findings, again_s=to_next(1.0, 0.5))  # Readings that are too close give no rate.

    async def show(self) -> ControllerStatus:
        """Return the traffic of the last seconds for each service that has clients, with any slowdown."""
        recent = [traffic | {"clients": self._clients(traffic["service"])} for traffic in self.ledger.recent()]
        for traffic in recent:
            if (watch := self._overloads.get(traffic["service"])) and (slowdown := watch.slowdown):
                traffic["slowdown"] = slowdown
        return replace(await super().show(), data=recent)

    async def _find_slowdowns(self) -> None:
        """Detect shared services that have become slow, and search for the clients that cause it.

        Modules with one owner are left out: one busy client and a batch of slow queries are a database's daily life.
        """
        now_s = boot_ns() / 1e9
        shared = {
            recent["service"]: recent for recent in self.ledger.recent() if recent["service"] not in self._config.single
        }
        self._overloads = {service: self._overloads.get(service) or self._new_watch(service) for service in shared}
        for service, watch in self._overloads.items():
            history = (point for recorder in self._recorders for point in recorder.rates(service))
            if watch.observe(shared[service], history, now_s):
                with suppress(FarmError):  # A trace has the tap.
                    clients = [client for client in await self._sample.get() if client["service"] == service]
                    tallies = self._balancing.tallies(self._groups[service])
                    watch.search(clients, max(tally[Window.MINUTE].total for tally in tallies), now_s)

    def _new_watch(self, service: str) -> OverloadWatch:
        """Create the overload watch of `service`, which never blames nodes, trusted proxies or exempt clients."""
        exempt = {host_network(address) for member in self._config.members for address in member.addresses}
        rules = {rule.name: rule.affinity for rule in self._config.rules if self._services[rule.index] == service}
        for rule, limits in self._config.client_limits:
            if rule in rules:
                exempt.update(map(pack_network, limits.exempt))
        for module in self._config.modules:
            if module.name == service and module.proxy:
                exempt.update(map(pack_network, module.proxy.trusted_proxies))
        return OverloadWatch(exempt, all(affinity in WITH_SESSIONS for affinity in rules.values()))

    def _clients(self, service: str) -> dict[str, list[int]]:
        """Return for each symptom's name how many clients of `service` had it, as [affected, total].

        The counts cover the last seconds or, if those had few clients, the last minute.
        """
        tallies = self._balancing.tallies(self._groups[service])
        seconds, minute = (max(tally[span].total for tally in tallies) for span in (Window.SECONDS, Window.MINUTE))
        window = Window.SECONDS if seconds >= min(PROOF.clients, minute / 2) else Window.MINUTE
        votes = {symptom: tallies[symptom][window] for symptom in Symptom}
        # The meter counts a refused connection as a failure, too. At a floating VIP, every port scan makes those.
        bad, total = votes[Symptom.ERROR]
        refused = max(0, bad - round(self._recorders[0].count(service, boot_ns() / 1e9, CLIENTS_S).errors))
        votes[Symptom.ERROR] = Votes(bad - refused, total - refused)
        return {
            symptom.name.lower(): list(symptom_votes) for symptom, symptom_votes in votes.items() if symptom_votes.total
        }

    async def _history(self, request: Request) -> TrafficHistoryData:
        """Return the traffic of the last `seconds` for each service, or for the one `service`."""
        query = Query(request, {"seconds", "service"})
        seconds = query.number("seconds", int, POINTS * STEPS_S[0], low=1, high=POINTS * STEPS_S[-1])
        recorder = next(candidate for candidate in self._recorders if seconds <= POINTS * candidate.step_s)
        return recorder.as_data(boot_ns() / 1e9, seconds, request.query_params.get("service"))

    async def _busiest(self, request: Request) -> BusiestClients:
        """Sample the packets for a second, and return the busiest clients."""
        Query(request, set())
        return {"clients": (await self._sample.get())[:_SHOWN_CLIENTS]}


def logged_https_rules(config: FarmConfig) -> set[int]:
    """Return the indexes of the HTTPS rules whose requests should appear in an access log.

    A proxy's other ports may carry any protocol.
    """
    return {rule.index for rule in config.https_rules if rule.group in config.access_logs}


def _decode(text: str) -> list[TrafficRecorder]:
    """Restore the traffic recorders from the state file's JSON `text`."""
    return [TrafficRecorder(step_s, packed) for step_s, packed in zip(STEPS_S, json.loads(text), strict=True)]


def _encode(recorders: list[TrafficRecorder]) -> str:
    """Serialize the traffic `recorders` as JSON. The inverse of `_decode`."""
    return json.dumps([recorder.packed() for recorder in recorders])
