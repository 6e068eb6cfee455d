# SPDX-License-Identifier: Apache-2.0
"""Gives the keys of a module their effect behind a proxy, and finds those that cannot have it. Pure.

A proxy takes the place of the application's rules, so each key that acts through a rule needs a decision here.
`tests/unit/modules/proxy/test_keys.py` lists that decision for every key of the schema.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace

from farmd.base.findings.catalogue.proxy_keys import (
    FIXED_BALANCE_IDLE,
    KEPT_CONNECTIONS_IDLE,
    LIMITS_OF_SITE_IDLE,
    LIMITS_OVERRULED,
    LIMITS_WITHOUT_FILTER,
    VIP_WITHOUT_PROXY,
)
from farmd.base.findings.finding import Finding
from farmd.config.module.proxying import proxies_before
from farmd.config.module.values import Balance, ModuleConfig, MoveConnections
from farmd.model.measured.traffic import WITH_SESSIONS
from farmd.model.network.rules import Affinity
from farmd.model.refusals import ConnectionLimits


def with_inherited_keys(
    stored: Sequence[ModuleConfig], in_force: Sequence[ModuleConfig], *, has_filter: bool
) -> list[ModuleConfig]:
    """Return the modules `in_force`, each application with its requests' affinity, and each proxy with client limits.

    `stored` are the same modules before `behind_proxies` has removed the rules that the proxies replace. A proxy
    without limits of its own inherits those of its `to`, if the cluster has the packet filter (`has_filter`).
    """
    stored_rules = {module.name: module.rules for module in stored}
    stored_limits = {module.name: module.client_limits for module in stored}
    modules = []
    for module in in_force:
        if module.proxy:
            limits = module.client_limits or (stored_limits.get(module.proxy.module) if has_filter else None)
            modules.append(replace(module, client_limits=_sparing_trusted_proxies(limits, module)))
        elif module.proxied_ports:
            affinities = {rule.affinity for rule in stored_rules[module.name] if rule not in module.rules}
            modules.append(replace(module, request_affinity=_request_affinity(affinities)))
        else:
            modules.append(module)
    return list(map(_with_steady_clients, modules))


def _request_affinity(of_replaced_rules: Collection[Affinity]) -> Affinity:
    """Return the affinity of an application's requests. Without any rule, as in a `[site]`, it is a rule's default."""
    if not of_replaced_rules:
        return Affinity.CLIENT_IP
    # The wider one keeps both promises.
    return next((kind for kind in reversed(WITH_SESSIONS) if kind in of_replaced_rules), Affinity.CLIENT_IP_PORT)


def _with_steady_clients(module: ModuleConfig) -> ModuleConfig:
    """Return `module` with each client on one node, if it has uploads. Another node gets a new file a moment later."""
    if not module.uploads:
        return module
    wider = {Affinity.CLIENT_IP_PORT: Affinity.CLIENT_IP}
    rules = tuple(replace(rule, affinity=wider.get(rule.affinity, rule.affinity)) for rule in module.rules)
    return replace(module, rules=rules, request_affinity=wider.get(module.request_affinity, module.request_affinity))


def _sparing_trusted_proxies(limits: ConnectionLimits | None, proxy: ModuleConfig) -> ConnectionLimits | None:
    """Return `limits` with the trusted proxies of the module `proxy`, such as a CDN, exempted; None stays None.

    The filter would count all of a CDN's visitors as one client.
    """
    if limits is None or proxy.proxy is None:
        return limits
    return replace(limits, exempt=tuple(dict.fromkeys((*limits.exempt, *proxy.proxy.trusted_proxies))))


def idle_keys(in_force: Sequence[ModuleConfig]) -> Iterator[Finding]:
    """Yield a finding for each key of an application that has lost its effect behind a proxy."""
    for application in in_force:
        proxies = proxies_before(application, in_force)
        if not proxies:
            continue
        names = {"module": application.name, "proxy": proxies[0].name}
        served_vips = {rule.vip for module in (application, *proxies) for rule in module.rules}
        for vip in application.vips:
            if vip not in served_vips:
                yield VIP_WITHOUT_PROXY(**names, key="vip", address=vip)
        if application.rules:  # The other keys still act on those ports.
            continue
        if application.move_connections is MoveConnections.NONE:
            yield KEPT_CONNECTIONS_IDLE(**names, key="move_connections")
        if application.balance is Balance.FIXED and "balance" in application.stated_keys:
            yield FIXED_BALANCE_IDLE(**names, key="balance")
        in_use = [
            _sparing_trusted_proxies(application.client_limits, proxy) == proxy.client_limits for proxy in proxies
        ]
        if application.client_limits and not any(in_use):
            kind = LIMITS_OVERRULED if proxies[0].client_limits else LIMITS_WITHOUT_FILTER
            if not any(proxy.proxy and proxy.proxy.module == application.name for proxy in proxies):
                kind = LIMITS_OF_SITE_IDLE
            yield kind(**names, key="client_limits")
