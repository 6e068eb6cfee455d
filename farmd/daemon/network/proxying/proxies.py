# SPDX-License-Identifier: Apache-2.0
"""Keeps the servers of this node's HAProxies as the view has them: the shell around `farmd.modules.proxy`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import ip_address
from math import inf
from time import monotonic, time
from typing import Any

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.proxy import PROXY_OUTDATED, SITE_WITHOUT_PROXY
from farmd.base.findings.finding import Finding
from farmd.base.waiting import to_next
from farmd.config.farm.values import FarmConfig
from farmd.config.module.proxy_keys import idle_keys
from farmd.config.module.proxying import UNIT_PREFIX
from farmd.config.module.values import ModuleConfig
from farmd.daemon.network.proxying.proxied_application import ProxiedApplication
from farmd.daemon.network.proxying.static_servers import StaticServers
from farmd.daemon.policy.health import is_in_force
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult, keep_running
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.host import cgroups, stalls, systemd
from farmd.host.net.listeners import listeners
from farmd.model.cluster.nodes import NodeId, Role
from farmd.model.cluster.view import View
from farmd.model.measured.proxy import (
    ProxyData,
    ProxyList,
    StalledGroups,
)
from farmd.model.network.rules import Protocol
from farmd.model.runtime.events import EventType
from farmd.modules.proxy import files, runtime
from farmd.modules.proxy.certificates import ProxyCertificate, covered_hosts, expiry_findings
from farmd.modules.proxy.holds import RequestHold, write_holds
from farmd.modules.proxy.runtime import ProxyReading
from farmd.modules.proxy.template import HOLDS, SECURE_HOSTS, ProxySite, Routings

_BUSY_S = 0.25
_VIEW_S = 2.0
_FILES_S = 1.0
_FEW_CERTIFICATES_PER_S = 4
_FEW_CERTIFICATES_S = 5.0
_CERTIFICATES_PER_S = 100
"""farmd looks at few certificates each second, until a round takes `_FEW_CERTIFICATES_S`; then at up to this many."""
_LOADING_S = 5.0
"""The time that a node may need to check and load a certificate which it has found."""
_RETRY_PAUSES_S = (10.0, 10.0, 20.0, 30.0)
_PEERS_S = 3.0
_UNPROXIED_S = 30.0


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


@dataclass(frozen=True, slots=True)
class SiteRequests:
    """The state of one application's requests in this node's running proxies."""

    are_held: bool
    waiting: int
    """The number of requests that have been passed on, and have not ended."""
    routes_to: list[str] | None
    """The nodes that would get a new request; None if no proxy runs."""


class ModuleProxy:
    """One module's HAProxy. Its files always say what its process was told, so a reload or a restart loses nothing."""

    def __init__(self, config: FarmConfig, module: ModuleConfig, nodes: ClusterNodes, emit: EmitEvent) -> None:
        self.site = ProxySite.of(config, module)
        groups = {group.name for group in config.groups}
        self.applications = [
            ProxiedApplication(config, self.site, upstream, nodes, emit)
            for upstream in self.site.upstreams
            if upstream.module in groups  # A new one gets no requests until its group is in force.
        ]
        self.outdated = ""
        """Why HAProxy lacks its newest settings."""
        self._me = config.me.name
        self._modules = config.modules
        self._holds: Mapping[str, RequestHold] | None = None
        """By module, the holds as last written to HAProxy's files; None if that is not known."""
        self._settings_digest = files.settings_digest(self.site)
        self._view: View | None = None
        self._reading: ProxyReading | None = None
        self._is_running = False
        self._files: files.ProxyFiles | None = None
        self._files_due_s = -inf
        self._certificates: list[ProxyCertificate] = []
        self._certificates_due_s = -inf
        self._secure_from_s: dict[str, float] = {}
        """For each host name that has a certificate, when its redirect to HTTPS may begin."""
        self._expiring: list[Finding] = []
        self._installed: tuple[files.ProxyFiles, Routings] | None = None
        self._writes = _Retries()
        self._reloads = _Retries()

    def follow(self, view: View | None) -> None:
        """Pass `view` to each application, with the nodes that it has lost. None changes nothing."""
        if view is None or view == self._view:
            return
        lost = self._view.members - view.members if self._view else frozenset()
        self._view = view
        for application in self.applications:
            application.follow(view, lost)

    async def step(self, holds: Mapping[str, RequestHold]) -> bool:
        """Read HAProxy's counters, and update its servers, files and `holds`. Return whether it has requests."""
        is_busy = False
        self._is_running = False
        with suppress(OSError):  # Its module's checks look after a HAProxy that does not answer.
            is_busy = self._record_reading(await runtime.read(self.site))
            self._is_running = True
        routings = self._routings()
        if self._files is None or monotonic() >= self._files_due_s:
            self._files = self._without_early_redirects(await self._find_files())
        self._files = replace(self._files, held=await self._write_holds(holds))
        if self._is_running and (reading := self._reading):
            commands = runtime.commands_for(self.site, reading, routings, self._files.maps)
            await runtime.ask(self.site, commands)
            for application in self.applications:
                await application.hangs.retry_waiting_requests()
            await self._sync_files(reading, routings)
            if commands:  # A reload may have come between, and a roll waits for the truth.
                self._record_reading(await runtime.read(self.site))
        return is_busy

    async def install(self, holds: Mapping[str, RequestHold]) -> None:
        """Write all of HAProxy's files anew, for its start. Raises FarmError and OSError."""
        self._certificates_due_s = -inf
        self._installed = None
        self._files = replace(await self._find_files(), held=await self._write_holds(holds))
        self._secure_from_s = dict.fromkeys(self._files.secure_hosts, -inf)
        await self._write_files(self._files, self._routings())

    def findings(self) -> list[Finding]:
        """Return the problems of HAProxy's settings and certificates."""
        outdated = [PROXY_OUTDATED(module=self.site.module, cause=self.outdated)] if self.outdated else []
        return [*outdated, *self._expiring]

    def hosts_without_certificate(self) -> dict[str, str]:
        """Return the module of each host name that lacks a certificate, if HAProxy runs and serves HTTPS."""
        if not (self._is_running and self._files and self.site.has_tls):
            return {}
        modules = {host: upstream.module for upstream in self.site.upstreams for host in upstream.hosts}
        now_s = time()
        covered = covered_hosts(
            modules, (certificate for certificate in self._certificates if now_s < certificate.ends_s)
        )
        return {host: module for host, module in modules.items() if host not in covered}

    @property
    def is_current(self) -> bool:
        """Whether HAProxy runs with its newest settings."""
        return bool(self._is_running and self._reading and self._files and self._reading.digest == self._files.digest)

    def running_applications(self) -> list[ProxiedApplication]:
        """Return the applications that stand behind a HAProxy which runs and answers; none otherwise."""
        return self.applications if self._is_running else []

    def is_holding(self, application: ProxiedApplication) -> bool:
        """Return whether HAProxy passes no new request on to `application`, by its last reading."""
        is_listed = self._reading is not None and application.backends.requests in self._reading.maps[HOLDS]
        return is_listed and application.upstream.module in (self._holds or ())

    async def _write_holds(self, holds: Mapping[str, RequestHold]) -> frozenset[str]:
        """Write the hold files if `holds` have changed, and return the backends that should have one."""
        if holds != self._holds:
            self._holds = None
            with suppress(OSError):  # The routing must go on. The next step tries again.
                await asyncio.to_thread(write_holds, self.site, holds, self._modules)
                self._holds = holds
        held = (each for each in self.applications if each.upstream.hosts and each.upstream.module in holds)
        return frozenset(application.backends.requests for application in held)

    def _record_reading(self, reading: ProxyReading) -> bool:
        """Pass HAProxy's counters in `reading` to each application, and return whether any of them has requests."""
        before = self._reading or reading  # What it has counted before farmd began has no time.
        self._reading = reading
        are_busy = [application.record(before, reading) for application in self.applications]
        return any(are_busy)

    def _routings(self) -> Routings:
        return {application.backends.requests: application.update_routing() for application in self.applications}

    @property
    def _scan_pause_s(self) -> float:
        """The time between two looks at the certificates, which grows with their number."""
        count = len(self._certificates)
        return max(min(count / _FEW_CERTIFICATES_PER_S, _FEW_CERTIFICATES_S), count / _CERTIFICATES_PER_S)

    async def _find_files(self) -> files.ProxyFiles:
        """Return the files that HAProxy should have, after a scan for challenges and, if due, for certificates."""
        if (began_s := monotonic()) >= self._certificates_due_s:
            self._certificates = await asyncio.to_thread(files.find_certificates, self.site)
            self._certificates_due_s = began_s + self._scan_pause_s
            are_named = bool(self.site.settings.certificates)
            self._expiring = expiry_findings(self.site.module, self._certificates, time(), are_named=are_named)
        self._files_due_s = monotonic() + _FILES_S
        return await asyncio.to_thread(files.find, self.site, self._certificates, self._settings_digest)

    def _without_early_redirects(self, wanted: files.ProxyFiles) -> files.ProxyFiles:
        """Return `wanted` without the redirects to HTTPS for which some node may not have loaded the certificate yet.

        The redirected visitor's next connection may reach any node.
        """
        now_s = monotonic()
        new_from_s = now_s + self._scan_pause_s + _LOADING_S
        self._secure_from_s = {host: self._secure_from_s.get(host, new_from_s) for host in wanted.secure_hosts}
        if self._reading is None:
            return wanted
        begun = wanted.secure_hosts.intersection(self._reading.maps[SECURE_HOSTS])
        due = {host for host, from_s in self._secure_from_s.items() if now_s >= from_s}
        return replace(wanted, secure_hosts=begun | due if self._reading.digest == wanted.digest else begun)

    async def _write_files(self, wanted: files.ProxyFiles, routings: Routings) -> None:
        """Write HAProxy's files as `wanted` if they have changed, or else only its `routings` if those have.

        Raises FarmError and OSError.
        """
        installed = self._installed[0] if self._installed else None
        if installed is None or (installed.digest, installed.links) != (wanted.digest, wanted.links):
            self._installed = None  # A failure may leave a part of the new files.
            await asyncio.to_thread(files.install, self.site, wanted, routings, self._me)
        elif self._installed != (wanted, routings):
            await asyncio.to_thread(files.write_routing, self.site.folder, self.site, wanted, routings)
        self._installed = (wanted, routings)

    async def _sync_files(self, reading: ProxyReading, routings: Routings) -> None:
        """Write HAProxy's files that have changed, and reload it if `reading` shows that it runs with old settings.

        A failure is recorded in `outdated`, and a later call tries again after a pause. There is no reload while
        another program listens on one of HAProxy's ports.
        """
        assert self._files is not None
        digest = self._files.digest
        if not self._writes.is_due(digest):
            return
        try:
            await self._write_files(self._files, routings)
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
        self.hold_sources: list[Callable[[], Mapping[str, RequestHold]]] = []
        """Each returns the modules whose requests it wants held. Call `wake` after a change."""
        self._engine = engine
        self._nodes = nodes
        self._me = config.me.name
        self._lock = asyncio.Lock()
        self._view_due_s = -inf
        self._proxies: dict[str, ModuleProxy] = {}
        self._static_servers = StaticServers(config, emit)
        self._settings_findings = list(idle_keys(config.modules))
        if not any(module.proxy for module in config.modules):
            self._settings_findings += [
                SITE_WITHOUT_PROXY(module=module.name) for module in config.modules if module.site
            ]
        for module in config.modules if config.me.role is Role.NODE else ():
            if module.proxy and is_in_force(config, module):
                self._proxies[module.name] = ModuleProxy(config, module, nodes, emit)
        self._applications = [application for proxy in self._proxies.values() for application in proxy.applications]
        for application in self._applications:
            application.hangs.on_change = self.wake

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Wake this controller at a new view, so that the proxies follow it at once."""
        if kind in (EventType.VIEW_STARTED, EventType.ENGINE_STARTED):
            self._view_due_s = -inf
            self.wake()

    async def run(self) -> None:
        """Take steps until cancelled, and keep the settings of the static files' servers beside that."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(keep_running(self._static_servers, self._emit), name="static servers")
            await super().run()

    async def step(self) -> StepResult:
        """Update each HAProxy's servers and files from the view and its own counters, and return their findings."""
        if not self._proxies:
            return StepResult(self._settings_findings, again_s=_UNPROXIED_S if self._settings_findings else UNTIL_WOKEN)
        async with self._lock:
            await self._follow_view()
            are_busy = [await proxy.step(self._holds()) for proxy in self._proxies.values()]
        findings = [finding for proxy in self._proxies.values() for finding in proxy.findings()]
        return StepResult(
            [*findings, *self._settings_findings], self._data(), to_next(_BUSY_S if any(are_busy) else 1.0)
        )

    def after_run(self) -> None:
        """Stop the probes of nodes that seem to hang."""
        for application in self._applications:
            application.hangs.close()

    async def before_start(self, module: str) -> None:
        """Write the files of a module's HAProxy, or of its static files' nginx. Raises FarmError and OSError."""
        await self._static_servers.before_start(module)
        if module in self._proxies:
            async with self._lock:
                await self._follow_view()
                await self._proxies[module].install(self._holds())

    async def requests_of(self, module: str) -> SiteRequests:
        """Bring the proxies up to date with the view and the holds, and return what they do for the site `module`."""
        self._view_due_s = -inf
        await self.poll()
        async with self._lock:  # During a step, no proxy counts as running.
            fronts = [
                (proxy, application)
                for proxy in self._proxies.values()
                for application in proxy.running_applications()
                if application.upstream.hosts and application.upstream.module == module
            ]
        routes = [application.routes_to() for _, application in fronts]
        nodes = sorted(set().union(*routes)) if all(routes) else []
        return SiteRequests(
            are_held=all(proxy.is_holding(application) for proxy, application in fronts),
            waiting=sum(application.waiting for _, application in fronts),
            routes_to=nodes if fronts else None,
        )

    def _holds(self) -> dict[str, RequestHold]:
        holds: dict[str, RequestHold] = {}
        for source in self.hold_sources:
            holds |= {module: hold.joined(holds.get(module)) for module, hold in source().items()}
        return holds

    def hosts_without_certificate(self) -> dict[str, str]:
        """Return the module of each host name for which a running proxy lacks a certificate."""
        lacking: dict[str, str] = {}
        for proxy in self._proxies.values():
            lacking |= proxy.hosts_without_certificate()
        return lacking

    def measure(self, groups: Collection[int]) -> None:
        """Begin to count the proxies' requests for a canary in `groups`, and keep the canary to its share.

        The counting ends for all other groups, so an empty `groups` ends it everywhere.
        """
        for application in self._applications:
            application.trial = application.outliers.totals if application.group in groups else None
        self.wake()

    async def busy_limit_s(self, group: int, heard: Collection[NodeId]) -> float:
        """Return the proxies' timeout in seconds if one waits for this node's application in `group`; else 0.

        The proxies of the nodes `heard` are asked. A node that gives no answer may have such requests.
        Also returns 0 if a service on this node is stalled.
        """
        applications = [application for application in self._applications if application.group == group]
        proxies = {application.site.module: application for application in applications}
        if not proxies or applications[0].own_stalls((await self._stalls())["groups"]):
            return 0.0
        answers = await self._nodes.call_all("GET", "/v1/proxies", within_s=_PEERS_S, only=heard)
        waiting: set[str] = set()
        for answer in answers.values():
            if isinstance(answer, FarmError):
                waiting.update(proxies)
                continue
            for data in answer.data["proxies"]:
                is_waiting = any(node["node"] == self._me and node["waiting"] for node in data["nodes"])
                if is_waiting and data["application"] == applications[0].upstream.module:
                    waiting.add(data["module"])
        return max((proxies[name].site.settings.timeout_s for name in waiting & proxies.keys()), default=0.0)

    def statuses(self) -> tuple[Counter[str], Counter[str]]:
        """Return (requests, errors) that the clients of each proxy have seen so far, each by the
        proxy's module name.
        """
        requests = Counter[str]()
        errors = Counter[str]()
        for application in self._applications:
            for total in application.outliers.totals.values():
                requests[application.site.module] += total.answered + total.lost
                errors[application.site.module] += total.lost
        return requests, errors

    async def _follow_view(self) -> None:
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
        proxies = [await application.data_with_answers() for application in self._running()]
        return ProxyList(proxies=proxies, are_current=all(proxy.is_current for proxy in self._proxies.values()))

    async def _stalls(self) -> StalledGroups:
        """List the services that cannot run. Any may be the application, or stand behind its web server."""
        return StalledGroups(groups=await asyncio.to_thread(stalls.stalled_groups, stalls.SERVICE_GROUPS))

    def _data(self) -> list[ProxyData]:
        return [application.data() for application in self._running()]

    def _running(self) -> list[ProxiedApplication]:
        return [application for proxy in self._proxies.values() for application in proxy.running_applications()]
