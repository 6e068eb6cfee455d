# SPDX-License-Identifier: Apache-2.0
"""Keeps the servers of this node's HAProxies as the view has them: the shell around `farmd.proxy`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from ipaddress import ip_address
from math import inf
from time import monotonic, time
from typing import Any

from farmd.base.errors import FarmError, reason
from farmd.base.waiting import to_next
from farmd.config.farm.values import FarmConfig
from farmd.config.module.proxy_keys import idle_keys
from farmd.config.module.proxying import UNIT_PREFIX
from farmd.config.module.values import ModuleConfig
from farmd.daemon.policy.health import is_in_force
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.findings.catalogue.proxy import PROXY_OUTDATED
from farmd.findings.finding import Finding
from farmd.host import cgroups, stalls, systemd
from farmd.host.net.listeners import listeners
from farmd.model.cluster.nodes import NodeId, Role
from farmd.model.cluster.view import View
from farmd.model.measured.proxy import (
    NO_REQUESTS,
    ProxiedNodeData,
    ProxiedState,
    ProxyData,
    ProxyList,
    RequestCounts,
    StalledGroups,
)
from farmd.model.network.rules import Protocol
from farmd.model.runtime.events import EventType
from farmd.proxy import files, runtime
from farmd.proxy.certificates import ProxyCertificate, expiry_findings
from farmd.proxy.hangs import HangWatch
from farmd.proxy.routing import RECENT_S, NodeOutliers, ProxyRouting, route
from farmd.proxy.runtime import ProxyReading
from farmd.proxy.template import REQUESTS, ProxySite

_BUSY_S = 0.25
_VIEW_S = 2.0
_FILES_S = 1.0
_CERTIFICATES_PER_S = 100
"""More certificates than this are looked at less often than each second."""
_RETRY_PAUSES_S = (10.0, 10.0, 20.0, 30.0)
_PEERS_S = 3.0
_TOLD_AFTER_S = 10.0
"""By then the module's own checks have noticed what is wrong on the node itself."""


@dataclass(slots=True)
class _Retries:
    """Spaces the tries to put one version of the files in force. Another version is tried at once."""

    _digest: str = ""
    _count: int = 0
    _due_s: float = -inf

    def is_due(self, digest: str) -> bool:
        """Return whether the files with `digest` may be tried now: they are another version, or the pause is over."""
        return digest != self._digest or monotonic() >= self._due_s

    def note_try(self, digest: str) -> None:
        """Record a try of the files with `digest`, and set a pause that grows with each try of the same version."""
        self._count = self._count + 1 if digest == self._digest else 0
        self._digest = digest
        self._due_s = monotonic() + _RETRY_PAUSES_S[min(self._count, len(_RETRY_PAUSES_S) - 1)]


class ModuleProxy:
    """One module's HAProxy. Its files always say what its process was told, so a reload or a restart loses nothing."""

    def __init__(self, config: FarmConfig, module: ModuleConfig, nodes: ClusterNodes, emit: EmitEvent) -> None:
        self.site = ProxySite.of(config, module)
        application = next(other for other in config.modules if other.name == self.site.settings.module)
        self.group = next(group.index for group in config.groups if group.name == application.name)
        self.outliers = NodeOutliers()
        self.hangs = HangWatch(self.site, application, self._is_frozen)
        self.trial: Mapping[NodeId, RequestCounts] | None = None
        """The totals when a canary began."""
        self.outdated = ""
        """Why HAProxy lacks its newest settings."""
        self._me = config.me.name
        self._names = {node.id: node.name for node in config.nodes}
        self._nodes = nodes
        self._emit = emit
        self._view: View | None = None
        self._weights = dict(config.weights[self.group])
        self._routing = route(self._weights, (), self.site.me, has_canary=False)
        self._reading: ProxyReading | None = None
        self._is_running = False
        self._files: files.ProxyFiles | None = None
        self._files_due_s = -inf
        self._certificates: list[ProxyCertificate] = []
        self._certificates_due_s = -inf
        self._expiring: list[Finding] = []
        self._installed: tuple[files.ProxyFiles, ProxyRouting] | None = None
        self._writes = _Retries()
        self._reloads = _Retries()
        self._down_since_s: dict[NodeId, float] = {}

    def follow(self, view: View | None) -> None:
        """Take the weights of HAProxy's servers from `view`, and note the nodes that it has lost.
        None changes nothing.
        """
        if view is None or view == self._view:
            return
        lost = self._view.members - view.members if self._view else frozenset()
        self._view = view
        weights = {node: view.weight(self.group, node) for node in self._names}
        for node, weight in weights.items():
            if not weight:
                self.outliers.forgive(node, monotonic())
        self._weights = weights
        self.hangs.lost |= lost & self._names.keys()

    async def step(self) -> bool:
        """Read HAProxy's counters, and update its servers and files. Return whether it has requests."""
        is_busy = False
        self._is_running = False
        with suppress(OSError):  # Its module's checks look after a HAProxy that does not answer.
            is_busy = self._record_reading(await runtime.read(self.site))
            self._is_running = True
        self._update_routing()
        if self._files is None or monotonic() >= self._files_due_s:
            self._files = await self._find_files()
        if self._is_running and (reading := self._reading):
            commands = list(runtime.commands_for(self.site, reading, self._routing, self._files.challenges))
            await runtime.ask(self.site, commands)
            await self.hangs.retry_waiting_requests()
            await self._sync_files(reading)
            if commands:  # A reload may have come between, and a roll waits for the truth.
                self._record_reading(await runtime.read(self.site))
        return is_busy

    async def install(self) -> None:
        """Write all of HAProxy's files anew, for its start. Raises FarmError and OSError."""
        self._update_routing()
        self._certificates_due_s = -inf
        self._installed = None
        self._files = await self._find_files()
        await self._write_files(self._files)

    def findings(self) -> list[Finding]:
        """Return the problems of HAProxy's settings and certificates."""
        outdated = [PROXY_OUTDATED(module=self.site.module, cause=self.outdated)] if self.outdated else []
        return [*outdated, *self._expiring]

    def data(self) -> ProxyData | None:
        """Return HAProxy's state and request counts for each node behind it; None if it does not run."""
        if self._reading is None or not self._is_running:
            return None
        now_s = monotonic()
        from_s, recent = self.outliers.since(now_s - RECENT_S)
        nodes = []
        for node, server in self._reading.servers[REQUESTS].items():
            if node not in self._names:
                continue
            data = ProxiedNodeData(
                node=self._names[node],
                standing=self._state(node, now_s),
                gets_requests=not server.is_disabled,
                waiting=server.waiting,
                response_mean_seconds=server.response_mean_s,
                recent=asdict(recent.get(node, NO_REQUESTS)),
            )
            if self.trial is not None:
                data["trial"] = asdict(self.outliers.totals[node] - self.trial.get(node, NO_REQUESTS))
            nodes.append(data)
        seconds = round(max(now_s - from_s, 1.0), 3)
        return ProxyData(module=self.site.module, application=self.site.settings.module, seconds=seconds, nodes=nodes)

    async def data_with_answers(self) -> ProxyData | None:
        """Return HAProxy's state and request counts for each node behind it; None if HAProxy does not run.

        Unlike `data`, this adds for each node that gets no new requests how many of its open ones it has begun to
        answer.
        """
        data = self.data()
        ids = {name: node for node, name in self._names.items()}
        for node_data in data["nodes"] if data else ():
            if node_data["waiting"] and not node_data["gets_requests"]:
                with suppress(OSError):  # Then all count as unanswered.
                    answering = await runtime.count_answering(self.site, ids[node_data["node"]])
                    node_data["answering"] = min(answering, node_data["waiting"])
        return data

    async def _is_frozen(self, node: NodeId) -> bool:
        """Return whether `node` says that one of its services cannot run. False if it does not answer."""
        with suppress(FarmError):
            answer = await self._nodes.call(self._names[node], "GET", "/v1/proxies/stalls", within_s=_PEERS_S)
            return bool(answer.data["groups"])
        return False

    def _record_reading(self, reading: ProxyReading) -> bool:
        """Record HAProxy's counters in `reading`, for the detection of failing and hanging nodes.

        Returns whether any request is waiting, or has ended since the previous reading.
        """
        now_s = monotonic()
        before = self._reading or reading  # What it has counted before farmd began has no time.
        self._reading = reading
        servers = reading.servers[REQUESTS]
        news = {}
        for node in servers:
            news[node] = reading.counts(node) - (before.counts(node) if before.pid == reading.pid else NO_REQUESTS)
        self.outliers.add(now_s, news, {node: server.waiting for node, server in servers.items()})
        self.hangs.observe(now_s, servers, [node for node, weight in self._weights.items() if weight])
        self._down_since_s = {node: self._down_since_s.get(node, now_s) for node in servers if servers[node].is_down}
        return any(server.waiting for server in servers.values()) or any(new.ended for new in news.values())

    def _update_routing(self) -> None:
        """Compute the routing from the view's weights without the ejected nodes, and log each new ejection."""
        before = self._routing
        ejected = dict.fromkeys([*self.hangs.since_s, *self.outliers.ejected(monotonic())])
        draws_canary = self.trial is not None and not self.site.keeps_addresses  # The hash follows the weights.
        self._routing = route(self._weights, ejected, self.site.me, has_canary=draws_canary)
        for node in ejected.keys() & before.weights.keys() - self._routing.weights.keys():
            application = self.site.settings.module
            why = "it answers nothing" if node in self.hangs.since_s else "it fails requests that other nodes answer"
            text = f"the proxy on {self._me} leaves out {application} on {self._names[node]}, because {why}"
            self._emit("proxy.ejected", text, {"group": application, "member": self._names[node]})

    def _state(self, node: NodeId, now_s: float) -> ProxiedState:
        """Return how this proxy rates `node`: out of the view's shares, unreachable, hanging, failing, flaky or up."""
        if not self._weights[node]:
            return ProxiedState.OUT
        if now_s - self._down_since_s.get(node, now_s) > _TOLD_AFTER_S:
            return ProxiedState.UNREACHABLE
        if now_s - self.hangs.since_s.get(node, now_s) > _TOLD_AFTER_S / 5:
            return ProxiedState.HANGS
        if failures := self.outliers.recent_failures(node, now_s):
            return ProxiedState.FAILS if now_s < failures.ejected_until_s + RECENT_S else ProxiedState.FLAKY
        return ProxiedState.UP

    async def _find_files(self) -> files.ProxyFiles:
        """Return the files that HAProxy should have, after a scan for challenges and, if due, for certificates."""
        if (began_s := monotonic()) >= self._certificates_due_s:
            self._certificates = await asyncio.to_thread(files.find_certificates, self.site)
            self._certificates_due_s = began_s + len(self._certificates) / _CERTIFICATES_PER_S
            are_named = bool(self.site.settings.certificates)
            self._expiring = expiry_findings(self.site.module, self._certificates, time(), are_named=are_named)
        self._files_due_s = monotonic() + _FILES_S
        return await asyncio.to_thread(files.find, self.site, self._certificates)

    async def _write_files(self, wanted: files.ProxyFiles) -> None:
        """Write HAProxy's files as `wanted` if they have changed, or else only its routing file if that has.

        Raises FarmError and OSError.
        """
        installed = self._installed[0] if self._installed else None
        routing = self._routing
        if installed is None or (installed.digest, installed.links) != (wanted.digest, wanted.links):
            self._installed = None  # A failure may leave a part of the new files.
            await asyncio.to_thread(files.install, self.site, wanted, routing, self._me)
        elif self._installed != (wanted, routing):
            await asyncio.to_thread(files.write_routing, self.site.folder, self.site, wanted, routing)
        self._installed = (wanted, routing)

    async def _sync_files(self, reading: ProxyReading) -> None:
        """Write HAProxy's files that have changed, and reload it if `reading` shows that it runs with old settings.

        A failure is recorded in `outdated`, and a later call tries again after a pause. There is no reload while
        another program listens on one of HAProxy's ports.
        """
        assert self._files is not None
        digest = self._files.digest
        if not self._writes.is_due(digest):
            return
        try:
            await self._write_files(self._files)
        except (FarmError, OSError) as error:
            self.outdated = error.cause if isinstance(error, FarmError) else reason(error)
            self._writes.note_try(digest)
            return
        self._writes = _Retries()
        if reading.digest == digest:
            self.outdated = ""
            self._reloads = _Retries()
        elif not self._reloads.is_due(digest):
            return
        # If a new port is taken, HAProxy would close the old ones for seconds while it tries.
        elif port := await asyncio.to_thread(_taken_port, self.site, reading.pid):
            self.outdated = f"another program listens on port {port}"
        elif await systemd.begin_reload([UNIT_PREFIX + self.site.module]):
            self._reloads.note_try(digest)
            self.outdated = "its reload has failed"


def _taken_port(site: ProxySite, haproxy_pid: int) -> int | None:
    """Return a port of `site` on which a program outside HAProxy's control group listens, or None."""
    own_group = (cgroups.mount() / cgroups.group_of(haproxy_pid).strip("/")).stat().st_ino
    for listener in listeners(Protocol.TCP):
        for host, port in site.binds if listener.cgroup not in (0, own_group) else ():
            if listener.takes(Protocol.TCP, ip_address(host), range(port, port + 1)):
                return port
    return None


class NodeProxies(Controller):
    """Keeps all HAProxy instances of this node up to date with the view, and answers the API about them."""

    name = "proxies"
    tolerates = (FarmError, OSError, RuntimeError)  # HAProxy restarts, or no thread can be started.

    def __init__(self, config: FarmConfig, engine: EngineSupervisor, nodes: ClusterNodes, emit: EmitEvent) -> None:
        super().__init__(emit)
        self.routes = (
            ApiRoute("/v1/proxies", "ProxyList", self._list),
            ApiRoute("/v1/proxies/stalls", "StalledGroups", self._stalls),
        )
        self._engine = engine
        self._nodes = nodes
        self._me = config.me.name
        self._lock = asyncio.Lock()
        self._view_due_s = -inf
        self._proxies: dict[str, ModuleProxy] = {}
        self._idle_keys = list(idle_keys(config.modules))
        groups = {group.name for group in config.groups}
        for module in config.modules if config.me.role is Role.NODE else ():
            if module.proxy and is_in_force(config, module) and module.proxy.module in groups:
                self._proxies[module.name] = ModuleProxy(config, module, nodes, emit)
                self._proxies[module.name].hangs.on_change = self.wake

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Wake this controller at a new view, so that the proxies follow it at once."""
        if kind in (EventType.VIEW_STARTED, EventType.ENGINE_STARTED):
            self._view_due_s = -inf
            self.wake()

    async def step(self) -> StepResult:
        """Update each HAProxy's servers and files from the view and its own counters, and return their findings."""
        if not self._proxies:
            return StepResult(again_s=UNTIL_WOKEN)
        async with self._lock:
            await self._follow_view()
            are_busy = [await proxy.step() for proxy in self._proxies.values()]
        findings = [finding for proxy in self._proxies.values() for finding in proxy.findings()]
        return StepResult([*findings, *self._idle_keys], self._data(), to_next(_BUSY_S if any(are_busy) else 1.0))

    def after_run(self) -> None:
        """Stop the probes of nodes that seem to hang."""
        for proxy in self._proxies.values():
            proxy.hangs.close()

    async def before_start(self, module: str) -> None:
        """Write the files of a module's HAProxy, if it has one. Raises FarmError and OSError."""
        if module in self._proxies:
            async with self._lock:
                await self._follow_view()
                await self._proxies[module].install()

    def measure(self, groups: Collection[int]) -> None:
        """Begin to count the proxies' requests for a canary in `groups`, and keep the canary to its share.

        The counting ends for all other groups, so an empty `groups` ends it everywhere.
        """
        for proxy in self._proxies.values():
            proxy.trial = proxy.outliers.totals if proxy.group in groups else None
        self.wake()

    async def busy_limit_s(self, group: int, heard: Collection[NodeId]) -> float:
        """Return the proxies' timeout in seconds if one waits for this node's application in `group`; else 0.

                       The proxies of the nodes `heard` are asked. A node that gives no answer may have such requests.
        Also returns 0 if a service on this node is stalled.
        """
        proxies = {name: proxy for name, proxy in self._proxies.items() if proxy.group == group}
        if not proxies or (await self._stalls())["groups"]:
            return 0.0
        answers = await self._nodes.call_all("GET", "/v1/proxies", within_s=_PEERS_S, only=heard)
        waiting: set[str] = set()
        for answer in answers.values():
            if isinstance(answer, FarmError):
                waiting.update(proxies)
                continue
            for data in answer.data["proxies"]:
                if any(node["node"] == self._me and node["waiting"] for node in data["nodes"]):
                    waiting.add(data["module"])
        return max((proxies[name].site.settings.timeout_s for name in waiting & proxies.keys()), default=0.0)

    def statuses(self) -> tuple[Counter[str], Counter[str]]:
        """Return (requests, errors) that the clients of each proxy have seen so far, each by the
        proxy's module name.
        """
        requests = Counter[str]()
        errors = Counter[str]()
        for name, proxy in self._proxies.items():
            total = sum(proxy.outliers.totals.values(), NO_REQUESTS)
            requests[name] = total.answered + total.lost
            errors[name] = total.lost
        return requests, errors

    async def _follow_view(self) -> None:
        """Pass the engine's view to each proxy, at most every `_VIEW_S`."""
        if monotonic() < self._view_due_s:
            return
        self._view_due_s = monotonic() + _VIEW_S
        with suppress(FarmError):
            report = await self._engine.report()
            for proxy in self._proxies.values() if self._engine.goes_by_our_config(report) else ():
                proxy.follow(report.view)

    async def _list(self) -> ProxyList:
        """Return the current servers and request counts of each proxy on this node."""
        self._view_due_s = -inf
        await self.poll()
        listed = [await proxy.data_with_answers() for proxy in self._proxies.values()]
        return ProxyList(proxies=[data for data in listed if data])

    async def _stalls(self) -> StalledGroups:
        """List the services that cannot run. Any may be the application, or stand behind its web server."""
        return StalledGroups(groups=await asyncio.to_thread(stalls.stalled_groups, stalls.SERVICE_GROUPS))

    def _data(self) -> list[ProxyData]:
        """Return the servers and request counts of each proxy that is running."""
        return [data for proxy in self._proxies.values() if (data := proxy.data())]
