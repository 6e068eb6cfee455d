# SPDX-License-Identifier: Apache-2.0
"""Has certbot get a certificate for each host name of a site that lacks one. certbot's own timer renews them."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from time import time

from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.proxy import (
    ACME_ACCOUNT_MISSING,
    HOST_CERTIFICATE_LIMITED,
    HOST_CERTIFICATE_REFUSED,
    HOST_NOT_IN_DNS,
)
from farmd.base.findings.finding import Finding
from farmd.base.phrases import some_of
from farmd.base.privacy import private
from farmd.config.farm.values import FarmConfig
from farmd.config.module.acme_accounts import AcmeAccount, find_accounts
from farmd.config.module.values import CertificateSource
from farmd.daemon.network.proxying.proxies import NodeProxies
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host import command, systemd
from farmd.modules.proxy.certificate_orders import CertificateOrder, HostOrders, OrderFailure, next_order, read_failure
from farmd.modules.proxy.certificates import covered_hosts, read_certificate
from farmd.modules.proxy.plan import hosts_for_certbot

_UNIT = "farm-certificate"
_ORDER_S = 3600
"""certbot's publications wait for a deployment that is under way."""
_START_S = 30.0
_RESOLVE_S = 5.0
_WAITING_S = 2.0
_DNS_S = 30.0


class HostCertificates(Controller):
    """Orders the lacking certificates, one at a time, on the node that runs certbot's module.

    certbot runs in a unit of its own, and outlives farmd.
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
        lacking = self._proxies.hosts_without_certificate()
        wanted = await asyncio.to_thread(hosts_for_certbot, self._config, lacking) if lacking else []
        # An address ends in a digit, and no authority gives it a certificate this way.
        modules = {host: lacking[host] for host in wanted if not host.rpartition(".")[2].isdigit()}
        if not modules:
            self._findings = []
            return StepResult()
        accounts = await asyncio.to_thread(find_accounts, self._folder) if self._folder else []
        if not accounts:
            return StepResult([ACME_ACCOUNT_MISSING(hosts=some_of(sorted(modules)))])
        if not (systemd.present() and await self._is_orderer()):
            return StepResult()
        if await systemd.properties(_UNIT, "ActiveState") not in ("inactive", "failed"):
            self._findings = [finding for finding in self._findings if finding.values["host"] in modules]
            return StepResult(self._findings, again_s=_WAITING_S)
        if self._orders is None:
            self._orders = await asyncio.to_thread(self._file.read)
        orders = {host: record for host, record in self._orders.items() if host in modules}
        failures = await asyncio.to_thread(self._read_failures, orders)
        self._findings = [self._finding(modules[host], host, orders[host], failures[host]) for host in orders]
        issued = await asyncio.to_thread(self._issued_hosts, modules)
        hosts = [host for host in modules if host not in issued or host not in orders]
        addresses = dict(zip(hosts, await asyncio.gather(*map(_resolve, hosts)), strict=True))
        all_hosts = [host for module in self._config.modules if module.site for host in module.site.hosts]
        now_s = time()
        if (order := next_order(addresses, orders, failures, all_hosts, now_s)) is None:
            return StepResult(self._findings, again_s=None if issued else _DNS_S)
        for host in order.hosts:
            orders[host] = orders.get(host, HostOrders()).with_order(now_s, addresses[host], order.name)
        self._orders = orders
        await self._file.write(self._orders)  # First, so that no restart of farmd gets around the limits.
        await self._order(order, accounts[-1])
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

    async def _order(self, order: CertificateOrder, account: AcmeAccount) -> None:
        """Start certbot for `order` with `account`, without waiting for it. Raises FarmError and OSError."""
        await asyncio.to_thread(self._logs.mkdir, mode=0o700, exist_ok=True)
        argv = ["timeout", str(_ORDER_S), "farmctl", "cluster", "certbot", "--accept", "overwrite"]
        argv += ["--non-interactive", "--server", account.server, "--account", account.ident, *order.certbot_options()]
        start = systemd.detached(argv, f"farmd gets the certificate {order.name}", _UNIT, self._log(order.name))
        (await command.run(start, "See `journalctl`", _START_S)).checked()
        for host in order.hosts:
            self._emit("proxy.certificate-ordered", f"certbot orders a certificate for {host}", {"host": host})

    def _read_failures(self, orders: Mapping[str, HostOrders]) -> dict[str, OrderFailure]:
        failures = {}
        for host, record in orders.items():
            output = ""
            with suppress(OSError):
                output = self._log(record.certificate or host).read_text(errors="replace")
            failures[host] = read_failure(output, host)
        return failures

    def _finding(self, module: str, host: str, record: HostOrders, failure: OrderFailure) -> Finding:
        kind = HOST_CERTIFICATE_REFUSED if record.addresses else HOST_NOT_IN_DNS
        if failure.is_limited:
            kind = HOST_CERTIFICATE_LIMITED
        cause = private(failure.cause) or "certbot has said nothing"
        return kind(module=module, host=host, cause=cause, log=self._log(record.certificate or host))

    def _issued_hosts(self, hosts: Iterable[str]) -> frozenset[str]:
        """Return those of `hosts` that certbot has a certificate for. The proxy needs some seconds to see a new one."""
        chains = self._folder.glob("live/*/fullchain.pem") if self._folder else ()
        certificates = (read_certificate(CertificateSource(str(chain.parent))) for chain in chains)
        return covered_hosts(hosts, (certificate for certificate in certificates if time() < certificate.ends_s))

    def _log(self, certificate: str) -> Path:
        """Return the file with certbot's output from its latest order of the certificate with that name."""
        return self._logs / f"{certificate[:250]}.log"


async def _resolve(host: str) -> list[str]:
    """Return the addresses of `host` by this node's resolver; none if that does not know them in time."""
    with suppress(OSError):
        async with asyncio.timeout(_RESOLVE_S):
            answers = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
            return sorted({str(answer[4][0]) for answer in answers})
    return []
