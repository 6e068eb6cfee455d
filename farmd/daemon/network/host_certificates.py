# SPDX-License-Identifier: Apache-2.0
"""Has certbot get a certificate for each host name of a site that lacks one. certbot's own timer renews them."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from time import time

from farmd.base.errors import FarmError
from farmd.base.phrases import some_of
from farmd.base.privacy import private
from farmd.config.farm.values import FarmConfig
from farmd.config.module.acme_accounts import AcmeAccount, find_accounts
from farmd.daemon.network.proxies import NodeProxies
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.state_file import StateFile
from farmd.findings.catalogue.proxy import ACME_ACCOUNT_MISSING, HOST_CERTIFICATE_REFUSED, HOST_NOT_IN_DNS
from farmd.findings.finding import Finding
from farmd.host import command, systemd
from farmd.proxy.certificate_orders import HostOrders, failure_cause, next_host

_UNIT = "farm-certificate"
_ORDER_S = 3600
"""certbot's publications wait for a deployment that is under way."""
_START_S = 30.0
_RESOLVE_S = 5.0
_WAITING_S = 2.0
_DNS_S = 30.0


class HostCertificates(Controller):
    """Orders one certificate for each name, one at a time, on the node that runs certbot's module.

    So a name whose DNS is not ready holds up no other. certbot runs in a unit of its own, and outlives farmd.
    """

    name = "host_certificates"
    every_s = 5.0
    tolerates = (FarmError, OSError)

    def __init__(self, config: FarmConfig, engine: EngineSupervisor, proxies: NodeProxies, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._config = config
        self._engine = engine
        self._proxies = proxies
        self._folder = next((config.path.parent / shared.path for shared in config.shared if shared.certbot), None)
        self._logs = config.state_dir / "certificates"
        self._file: StateFile[dict[str, HostOrders]] = StateFile.of_type(
            dict[str, HostOrders], config.state_dir / "certificate-orders.json", {}
        )
        self._orders: dict[str, HostOrders] | None = None
        self._findings: list[Finding] = []

    async def step(self) -> StepResult:
        """Order the next certificate that is lacking and due, and report the names that have got none."""
        if not any(module.site for module in self._config.modules):
            return StepResult(again_s=UNTIL_WOKEN)
        # An address ends in a digit, and no authority gives it a certificate this way.
        lacking = self._proxies.hosts_without_certificate()
        modules = {host: module for host, module in lacking.items() if not host.rpartition(".")[2].isdigit()}
        if not modules:
            self._findings = []
            return StepResult()
        accounts = await asyncio.to_thread(find_accounts, self._folder) if self._folder else []
        if not accounts:
            return StepResult([ACME_ACCOUNT_MISSING(hosts=some_of(sorted(modules)))])
        if not (systemd.present() and await self._is_orderer()):
            return StepResult()
        if await systemd.properties(_UNIT, "ActiveState") not in ("inactive", "failed"):
            return StepResult(self._findings, again_s=_WAITING_S)
        if self._orders is None:
            self._orders = await asyncio.to_thread(self._file.read)
        orders = {host: record for host, record in self._orders.items() if host in modules}
        self._findings = await asyncio.to_thread(list, self._failures(modules, orders))
        addresses = dict(zip(modules, await asyncio.gather(*map(_resolve, modules)), strict=True))
        if (host := next_host(addresses, orders, time())) is None:
            return StepResult(self._findings, again_s=_DNS_S)
        self._orders = orders | {host: orders.get(host, HostOrders()).with_order(time(), addresses[host])}
        await self._file.write(self._orders)  # First, so that no restart of farmd gets around the limits.
        await self._order(host, accounts[-1])
        return StepResult(self._findings, again_s=_WAITING_S)

    async def _is_orderer(self) -> bool:
        """Return whether this node is the one that orders certificates, and a proxy would answer the challenge.

        That node is the owner of the module that shares certbot's directory. If no module with one owner does, it is
        the first node in the view.
        """
        config = self._config
        report = await self._engine.report()
        if not (report.has_lease and report.view and self._engine.goes_by_our_config(report)):
            return False
        view = report.view
        serving = {
            group.name: [node.id for node in config.nodes if view.weight(group.index, node.id)]
            for group in config.groups
        }
        if not any(serving.get(module.name) for module in config.modules if module.proxy):
            return False
        for module in config.modules:
            if module.has_one_owner and any(shared.certbot for shared in module.shared):
                return serving.get(module.name) == [config.me.id]
        return config.me.id == min(node.id for node in config.nodes if node.id in view.members)

    async def _order(self, host: str, account: AcmeAccount) -> None:
        """Start certbot for `host` with `account`, without waiting for it. Raises FarmError and OSError."""
        await asyncio.to_thread(self._logs.mkdir, mode=0o700, exist_ok=True)
        argv = ["timeout", str(_ORDER_S), "farmctl", "cluster", "certbot", "--accept", "overwrite"]
        argv += ["--non-interactive", "--server", account.server, "--account", account.ident]
        argv += ["--cert-name", host, "--domain", host]
        start = systemd.detached(argv, f"farmd gets a certificate for {host}", _UNIT, self._log(host))
        (await command.run(start, "See `journalctl`", _START_S)).checked()
        self._emit("proxy.certificate-ordered", f"certbot orders a certificate for {host}", {"host": host})

    def _failures(self, modules: Mapping[str, str], orders: Mapping[str, HostOrders]) -> Iterator[Finding]:
        """Yield a finding for each name whose `orders` have brought no certificate. `modules` is by name."""
        for host, record in orders.items():
            output = ""
            with suppress(OSError):
                output = self._log(host).read_text(errors="replace")
            kind = HOST_CERTIFICATE_REFUSED if record.addresses else HOST_NOT_IN_DNS
            cause = private(failure_cause(output)) or "certbot has said nothing"
            yield kind(module=modules[host], host=host, cause=cause, log=self._log(host))

    def _log(self, host: str) -> Path:
        """Return the file with certbot's output from its latest order for `host`."""
        return self._logs / f"{host[:250]}.log"


async def _resolve(host: str) -> list[str]:
    """Return the addresses of `host` by this node's resolver; none if that does not know them in time."""
    with suppress(OSError):
        async with asyncio.timeout(_RESOLVE_S):
            answers = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
            return sorted({str(answer[4][0]) for answer in answers})
    return []
