# SPDX-License-Identifier: Apache-2.0
"""Takes the certificates that people give to host names, and writes them for this node's proxies.

Each is an entry in the list of secrets. So it reaches every node and each backup, and no revision.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any

from farmd.base.clock import utc_of_s
from farmd.base.errors import reason
from farmd.base.findings.catalogue import own_certificates as catalogue
from farmd.base.phrases import listed, some_of
from farmd.config.farm.values import HTTPS_PORTS, FarmConfig
from farmd.daemon.modules.preparing.secrets import ApplicationSecrets
from farmd.daemon.policy.eligibility import MET, unknown, unmet
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.model.answers import Operation
from farmd.model.cluster.nodes import Role
from farmd.model.plans import ChangePlan, PlanStep, Risk
from farmd.model.runtime.events import EventType
from farmd.modules.proxy.certificates import is_among
from farmd.modules.proxy.own_certificates import HOST, check_certificate, parse_host, write_own_certificates
from farmd.modules.proxy.template import own_certificates_folder, plain_hosts

_OWNER = "proxy"
"""Stands for the application in the list of secrets. No application can have this name, so no token reaches them."""
_CONDITION = "certificates"
_BUSY_S = 0.25
_RETRY_S = 5.0
_LOADING_S = 10.0
"""The time that a proxy may need to find, check and load a certificate."""


@dataclass(frozen=True, slots=True, repr=False)
class HostCertificateBody:
    """A certificate for `hosts`, in PEM. `chain` may have the key, too. With `remove`, the names lose theirs."""

    hosts: list[str] = field(default_factory=list)
    chain: str = ""
    key: str = ""
    remove: bool = False


class OwnCertificates(Controller):
    """Keeps the certificates' files as the list of secrets has them, and clients away until missed ones are loaded."""

    name = "own_certificates"
    wakes_on = (EventType.LEASE_LOST, EventType.LEASE_REGAINED)

    def __init__(
        self, config: FarmConfig, secrets: ApplicationSecrets, eligibility: Eligibility, emit: EmitEvent
    ) -> None:
        super().__init__(emit)
        self.routes = (ChangeRoute("/v1/host-certificates", "Operation", self._prepare),)
        self._config, self._secrets, self._eligibility = config, secrets, eligibility
        self._proxies = [module for module in config.modules if module.proxy]
        self._secure_proxies = {
            proxy.name for proxy in self._proxies if any(rule.ports[0] in HTTPS_PORTS for rule in proxy.rules)
        }
        is_node = config.me.role is Role.NODE
        self._groups = [group.index for group in config.groups if is_node and group.name in self._secure_proxies]
        self._may_have_missed = True
        self._has_new_engine = False
        self._loaded_s = -inf
        secrets.on_change = self.wake
        for group in self._groups:
            eligibility.tolerate(group, _CONDITION, True)
        self._report_condition()

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Note that a node without a lease may miss a certificate, and keep clients from one that joins or boots."""
        self._may_have_missed |= kind == EventType.LEASE_LOST
        if kind == EventType.ENGINE_STARTED and self._may_have_missed:
            self._has_new_engine = True  # It takes every group for healthy, so an unknown condition would not hold it.
            self._report_condition()
        super().on_event(kind, data)

    async def step(self) -> StepResult:
        """Write the certificates that have changed, and delete those that were removed."""
        has_asked = self._secrets.has_asked
        findings = []
        values = self._secrets.values(_OWNER)
        if values is not None and self._config.me.role is Role.NODE:
            folder = own_certificates_folder(self._config)
            try:
                # All nodes get a new certificate at once, and serve on. Only one that lags behind them must wait.
                if await asyncio.to_thread(write_own_certificates, folder, _pems(values)) and self._may_have_missed:
                    self._loaded_s = time.monotonic() + _LOADING_S
            except OSError as error:
                findings.append(catalogue.OWN_CERTIFICATES_NOT_WRITTEN(node=self._config.me.name, cause=reason(error)))
        if has_asked and self._secrets.has_asked:
            self._may_have_missed = self._has_new_engine = False
        elif self._groups:
            self._secrets.wake()  # Without applications it is in no hurry to ask.
        if not self._report_condition():
            return StepResult(findings, again_s=_BUSY_S)
        return StepResult(findings, again_s=_RETRY_S if findings else None)

    def _report_condition(self) -> bool:
        """Tell `Eligibility` whether the proxies have all certificates. Return False while one waits for that."""
        condition = MET
        if self._has_new_engine or time.monotonic() < self._loaded_s:
            condition = unmet(catalogue.OWN_CERTIFICATES_LOADING(node=self._config.me.name), is_planned=True)
        elif self._may_have_missed:
            condition = unknown("farmd has not asked the other nodes for the certificates yet")
        for group in self._groups:
            self._eligibility.report(group, _CONDITION, condition)
        return condition == MET or not self._groups

    async def _prepare(self, body: HostCertificateBody) -> Prepared:
        """Give host names a certificate of your own on all nodes, or take it from them."""
        hosts = list(dict.fromkeys(map(parse_host, body.hosts)))
        if not hosts:
            raise catalogue.CERTIFICATE_HOST_MISSING.error()
        present = sorted(_pems(await self._secrets.current_values(_OWNER)))
        if not body.remove:
            return await self._prepare_certificate(hosts, present, body)
        if body.chain or body.key:
            raise catalogue.REMOVAL_WITH_CERTIFICATE.error()
        return self._prepare_removal(hosts, present)

    async def _prepare_certificate(
        self, hosts: Sequence[str], present: Sequence[str], body: HostCertificateBody
    ) -> Prepared:
        given = await asyncio.to_thread(check_certificate, body.chain, body.key, hosts, time.time())
        names, until = listed(hosts), utc_of_s(given.ends_s)[:10]
        replaced = [host for host in hosts if host in present]
        in_place = f", in place of the one that you gave {listed(replaced)}" if replaced else ""
        steps = (
            PlanStep("store", f"All nodes keep the certificate and its key among the secrets{in_place}"),
            PlanStep("reload", f"Each proxy reloads gracefully, and serves it for {names} until {until}"),
        )
        risks = []
        if given.lacks_issuer:
            text = "The files have no intermediate certificate. If the authority has sent one, many clients need it"
            risks.append(Risk("chain-incomplete", text))
        plan = ChangePlan(f"Give {names} your certificate", steps, tuple(risks), basis=given.fingerprint)
        text = f"your certificate for {names} is stored for all nodes, and valid until {until}. {self._outlook(hosts)}"
        return Prepared(plan, partial(self._publish, dict.fromkeys(hosts, given.pem), text))

    def _outlook(self, hosts: Sequence[str]) -> str:
        """Return a sentence that says when visitors get the certificate of `hosts`."""
        if not self._proxies:
            return "The proxy will serve it, once the cluster has one"
        if not self._secure_proxies:
            return "The proxy has no port 443 yet: run `farmctl module add proxy` again"
        plain = sorted(host for host in plain_hosts(self._config) if is_among(host, hosts))
        unless = f". With `https = false`, {some_of(plain)} gets no redirect to HTTPS" if plain else ""
        return f"The proxies serve it in some seconds{unless}"

    def _prepare_removal(self, hosts: Sequence[str], present: Sequence[str]) -> Prepared:
        for host in hosts:
            if host not in present:
                raise catalogue.NO_OWN_CERTIFICATE.error(host=host, hosts=some_of(present, 20))
        names = listed(hosts)
        steps = (
            PlanStep("remove", "All nodes delete the certificate and its key"),
            PlanStep("reload", "Each proxy reloads gracefully. A site's name is then certbot's again"),
        )
        risk = Risk("certificate-removed", f"HTTPS for {names} fails, unless or until there is another certificate")
        plan = ChangePlan(f"Remove your certificate of {names}", steps, (risk,))
        return Prepared(plan, partial(self._publish, dict.fromkeys(hosts), f"your certificate of {names} is removed"))

    async def _publish(self, pems: Mapping[str, str | None], text: str) -> Operation:
        """Change the certificates of the host names in `pems` on all nodes; None removes one. `text` reports it."""
        changes = {_secret_name(host): pem and f"{host}\n{pem}" for host, pem in pems.items()}
        await self._secrets.publish(_OWNER, changes)
        self._emit("proxy.certificate-changed", text, {"hosts": list(pems)})
        return Operation(accepted=True, text=text)


def _pems(secrets: Mapping[str, str]) -> dict[str, str]:
    """Return each certificate in `secrets` with its key, by host name. A secret has that name as its first line."""
    pems = {}
    for value in secrets.values():
        host, _, pem = value.partition("\n")
        if HOST.fullmatch(host):
            pems[host] = pem
    return pems


def _secret_name(host: str) -> str:
    """Return the name of the secret for `host`. It must be fit for a variable, which a host name is not."""
    return f"CERTIFICATE_{hashlib.sha256(host.encode()).hexdigest()[:32]}"
