# SPDX-License-Identifier: Apache-2.0
"""Keeps this node's web servers seeing the clients behind the proxies: the shell around `proxy.web_server`."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from glob import glob
from math import inf
from pathlib import Path
from time import monotonic

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import proxied_servers
from farmd.base.findings.finding import Finding
from farmd.base.net.codec import from_json, to_json
from farmd.base.net.tcp_probe import refusal
from farmd.base.phrases import some_of
from farmd.config.farm.values import FarmConfig
from farmd.config.module.proxying import public_entry, upstreams
from farmd.config.shared_paths import PROXY_SETTINGS_FILE
from farmd.daemon.policy.eligibility import MET, unknown
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.host import systemd
from farmd.model.cluster.nodes import Role
from farmd.modules.proxy import web_server
from farmd.modules.proxy.web_server import ServerReport, TrustFault, TrustWish

_RECORD = "web-servers.json"
_CONDITION = "client addresses"
_CONNECT_S = 1.0
_RUN_S = 300.0
_WAITING_S = 1.0
_AGAIN_S = 60.0
"""The time until the next proof after a fault or a change: a changed file may not have been loaded yet."""
_CALM_S = 3600.0
_KINDS = {
    TrustFault.NOT_SET_UP: proxied_servers.CLIENT_ADDRESS_NOT_SET_UP,
    TrustFault.NOT_LOADED: proxied_servers.CLIENT_ADDRESS_NOT_LOADED,
    TrustFault.FORGEABLE: proxied_servers.CLIENT_ADDRESS_FORGEABLE,
    TrustFault.LOOPS: proxied_servers.CLIENT_ADDRESS_BREAKS_SITE,
    TrustFault.NOT_LOGGED: proxied_servers.CLIENT_ADDRESS_UNPROVEN,
    TrustFault.NO_LOG: proxied_servers.CLIENT_ADDRESS_WITHOUT_LOG,
}


class FormerProxiedServers(Controller):
    """Removes farmd's file from the web servers of a server that has no proxy any more."""

    name = "proxied_servers"

    def __init__(self, state_dir: Path, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._record = state_dir / _RECORD

    async def step(self) -> StepResult:
        """Remove the files that farmd has added to this server's web servers, if its record lists any."""
        if await asyncio.to_thread(self._record.exists):
            with suppress(OSError, FarmError):
                await self._run(TrustWish())
            return StepResult(again_s=_AGAIN_S)
        return StepResult(again_s=UNTIL_WOKEN)

    async def _run(self, wish: TrustWish) -> list[ServerReport]:
        """Run `farmd.modules.proxy.web_server` as root to configure the web servers for `wish`, and return its reports.

        Raises OSError and FarmError.
        """
        argv = [sys.executable, "-P", "-m", web_server.__name__, str(self._record), json.dumps(to_json(wish))]
        end = await systemd.run_unconfined(argv, "farmd sets up the web server behind its proxy", timeout_s=_RUN_S)
        return from_json(list[ServerReport], json.loads(end.checked()))


class ProxiedServers(FormerProxiedServers):
    """Has the web servers set up and proven when they start, when their files change, and each hour.

    A node that has no clients gets none before that was tried: till then `allow LAN` would admit everybody.
    """

    every_s = 5.0

    def __init__(self, config: FarmConfig, eligibility: Eligibility, emit: EmitEvent) -> None:
        super().__init__(config.state_dir, emit)
        self._eligibility = eligibility
        self._applications: dict[str, str] = {}
        """By proxied port, its module."""
        self._held_groups: dict[int, str] = {}
        """The groups that wait, each with the port that has to be open first. A proxy's group needs none."""
        groups = {group.name: group.index for group in config.groups}
        schemes = {}
        # A web server that an application starts is its own, and farmd must not run its settings as root.
        hand_written = {module.name: module for module in config.modules if not module.application}
        for module in config.modules if config.me.role is Role.NODE and systemd.present() else ():
            for upstream in upstreams(module, list(hand_written.values())):
                port = str(upstream.port)
                schemes[port] = public_entry(module, hand_written[upstream.module]).scheme
                self._applications[port] = upstream.module
                ports = {module.name: "", upstream.module: port}
                self._held_groups |= {groups[name]: ports[name] for name in ports if name in groups}
        for group in self._held_groups:
            eligibility.report(group, _CONDITION, unknown("the server behind the proxy has not been examined yet"))
        addresses = tuple(sorted(str(node.addresses[0]) for node in config.nodes))
        self._wish = TrustWish(str(config.me.addresses[0]), addresses, schemes)
        self._reports: list[ServerReport] = []
        self._findings: list[Finding] = []
        self._fingerprint: object = None
        self._due_s = inf

    async def step(self) -> StepResult:
        """Configure the web servers to see the clients' addresses behind the proxies, when that is needed.

        That is when their ports or files have changed, or the next test is due. Groups that have waited for this may
        then get clients, once their port is open. Without a proxy, removes farmd's files from the web servers.
        """
        if not self._wish.schemes:
            return await super().step()
        address = self._wish.own_address
        open_ports = [port for port in self._wish.schemes if await refusal(address, int(port), _CONNECT_S) is None]
        has_changed = (open_ports, await self._file_times()) != self._fingerprint
        if has_changed or monotonic() >= self._due_s:
            await self._set_up(has_changed=has_changed)
            self._fingerprint = (open_ports, await self._file_times())
        for group, port in list(self._held_groups.items()):
            if not port or port in open_ports:
                self._eligibility.report(group, _CONDITION, MET)
                del self._held_groups[group]
        return StepResult(self._findings, again_s=_WAITING_S if self._held_groups else None)

    async def _set_up(self, *, has_changed: bool) -> None:
        """Configure and test the web servers, turn their reports into findings, and schedule the next run.

        `has_changed` says that their ports or files have changed, which brings the next run forward.
        """
        try:
            self._reports = await self._run(self._wish)
        except (OSError, FarmError, ValueError) as error:
            cause = error.cause if isinstance(error, FarmError) else str(error) or "it takes too long"
            fault = TrustFault.NOT_SET_UP
            self._reports = [ServerReport(port, "the web server", fault, cause) for port in self._wish.schemes]
        self._findings = [finding for report in self._reports for finding in self._findings_of(report)]
        faults = {report.fault for report in self._reports}
        if TrustFault.LOOPS in faults or not self._reports:  # Each try would break the site for a moment.
            self._due_s = inf
        else:
            may_pass_soon = has_changed or faults & {
                TrustFault.NOT_LOADED,
                TrustFault.NOT_SET_UP,
                TrustFault.NOT_LOGGED,
            }
            self._due_s = monotonic() + (_AGAIN_S if may_pass_soon else _CALM_S)

    def _findings_of(self, report: ServerReport) -> Iterator[Finding]:
        """Yield the findings for a web server's `report`: it does not see its clients' addresses or scheme."""
        module = self._applications[report.port]
        if report.fault:
            yield _KINDS[report.fault](module=module, program=report.program, cause=report.detail)
        if report.sites_told_http:
            yield proxied_servers.APPLICATION_TOLD_HTTP(module=module, sites=some_of(report.sites_told_http))

    async def _file_times(self) -> dict[str, int]:
        patterns = [pattern for report in self._reports for pattern in report.includes]
        return await asyncio.to_thread(_change_times, patterns) if patterns else {}


def _change_times(patterns: Sequence[str]) -> dict[str, int]:
    """Return the modification time in nanoseconds of each file that the glob `patterns` match, by path.

    farmd's own settings file always has 0, so that only its existence counts.
    """
    times_ns = {}
    for pattern in patterns:
        for path in glob(pattern):
            with suppress(OSError):
                times_ns[path] = 0 if path.endswith(PROXY_SETTINGS_FILE) else os.stat(path).st_mtime_ns
    return times_ns
