# SPDX-License-Identifier: Apache-2.0
"""Applies a `[proxy]` table to its own module, and to the application behind it. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from urllib.parse import urlsplit

from farmd.base.errors import Problem
from farmd.base.phrases import listed
from farmd.config.farm.values import HTTPS_PORTS, THIS_NODE
from farmd.config.module.values import CheckKind, ModuleCheck, ModuleConfig, PublicEntry, service_checks
from farmd.model.network.rules import Protocol, at_port

UNIT_PREFIX = "farm-proxy@"
ALIVE_PATH = "/.farmd/alive"
"""The URL path that each HAProxy answers itself, for its own node only."""
LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
_ALIVE_CHECK = "haproxy"


def forwarded_headers(client: str, scheme: str) -> dict[str, str]:
    """Return the headers that the proxy adds to a request of the address `client`."""
    return {"X-Forwarded-For": client, "X-Real-IP": client, "X-Forwarded-Proto": scheme}


def public_entry(proxy: ModuleConfig) -> PublicEntry:
    """Return the scheme and port by which most visitors come to the module `proxy`: HTTPS, if there is any."""
    ports = [rule.ports[0] for rule in proxy.rules]
    if secure_ports := [port for port in ports if port in HTTPS_PORTS]:
        return PublicEntry("https", min(secure_ports))
    if proxy.proxy and proxy.proxy.trusted_proxies:  # The CDN before it ends TLS.
        return PublicEntry("https", 443)
    return PublicEntry("http", min(ports))


def with_haproxy(module: ModuleConfig) -> ModuleConfig:
    """Return a proxy's module with the unit that runs HAProxy, and with its checks."""
    rule = min(module.rules, key=lambda rule: rule.ports[0] in HTTPS_PORTS)
    scheme = "https" if rule.ports[0] in HTTPS_PORTS else "http"
    unit = UNIT_PREFIX + module.name
    alive = ModuleCheck(CheckKind.HTTP, _ALIVE_CHECK, f"{scheme}://{at_port(rule.vip, rule.ports[0])}{ALIVE_PATH}")
    checks = (replace(service_checks([unit])[0], name=_ALIVE_CHECK), alive)
    return replace(module, services=(*module.services, unit), checks=(*checks, *module.checks))


def without_haproxy(module: ModuleConfig) -> ModuleConfig:
    """Return a proxy's `module` without the HAProxy unit and the two checks that `with_haproxy` added."""
    return replace(module, services=module.services[:-1], checks=module.checks[2:])


def proxy_problems(modules: Sequence[ModuleConfig]) -> Iterator[Problem]:
    """Yield a problem for each proxy whose application does not exist, or does not run on all nodes."""
    fit = [module.name for module in modules if not module.has_one_owner and not module.proxy]
    for module in modules:
        if module.proxy and module.proxy.module not in fit:
            cause = f'"to" names {module.proxy.module}, but no such application runs on all nodes'
            step = f"Name {listed(fit)}, or add" if fit else "Add"
            step += f" the application's module first. To remove that, remove {module.name} before it."
            yield Problem(str(module.file), 0, 0, cause, step)


def behind_proxies(modules: Sequence[ModuleConfig]) -> list[ModuleConfig]:
    """Return `modules` with the rules and checks of each proxied application adapted to its proxy.

    The files stay as they are, so an application outlives its proxy.
    """
    by_name = {module.name: module for module in modules}
    for module in modules:
        if module.proxy:
            by_name[module.proxy.module] = _behind_proxy(by_name[module.proxy.module], module.proxy.port, module)
    return list(by_name.values())


def _behind_proxy(application: ModuleConfig, port: int, proxy: ModuleConfig) -> ModuleConfig:
    """Return `application` as it runs behind `proxy`, which sends requests to its `port`.

    It loses its TCP rules for that port and for the proxy's ports, and its checks ask it directly.
    """
    taken = {(rule.vip, rule.ports) for rule in proxy.rules}
    rules = []
    for rule in application.rules:
        is_replaced = (rule.vip, rule.ports) in taken or rule.ports == range(port, port + 1)
        if not is_replaced or rule.protocol is not Protocol.TCP:
            rules.append(rule)
    fronts = {(str(rule.vip), rule.ports[0]) for rule in proxy.rules}
    own_hosts = (*map(str, (*application.vips, *proxy.vips)), THIS_NODE, *LOOPBACK_HOSTS)
    own_endpoints = {(host, port) for host in own_hosts}
    checks = []
    for check in application.checks:
        # Through the proxy, another node would answer for a broken one. A certificate is the proxy's, though.
        is_in_front = check.endpoint() in fronts and check.certificate_s is None
        moved = _direct_check(check, port) if is_in_front else check
        asks_application = moved.endpoint() in own_endpoints and moved.target.startswith("http://")
        checks.append(replace(moved, entry=public_entry(proxy)) if asks_application else moved)
    if all(check.endpoint()[1] != port for check in checks):
        checks.append(ModuleCheck(CheckKind.TCP, f"proxied-port-{port}", f"{THIS_NODE}:{port}"))
    ports = (*application.proxied_ports, port)
    return replace(application, rules=tuple(rules), checks=tuple(checks), proxied_ports=ports)


def _direct_check(check: ModuleCheck, port: int) -> ModuleCheck:
    """Return `check` redirected past the proxy to the application's `port`, without TLS.

    An HTTP check asks for the same page, and no longer expects a redirect's status.
    """
    host = check.endpoint()[0]
    place = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    if check.kind is not CheckKind.HTTP:
        return replace(check, target=place, speaks="")
    is_redirect = check.status is not None and 300 <= check.status < 400
    url = urlsplit(check.target)._replace(scheme="http", netloc=place).geturl()
    return replace(check, target=url, status=None if is_redirect else check.status)
