# SPDX-License-Identifier: Apache-2.0
"""Applies a `[proxy]` table to its own module, and to the applications behind it: its `to`, and each `[site]`. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import PurePath
from urllib.parse import urlsplit

from farmd.base.errors import Problem
from farmd.base.phrases import listed
from farmd.config.farm.values import HTTPS_PORTS, THIS_NODE
from farmd.config.module.values import CheckKind, ModuleCheck, ModuleConfig, PublicEntry, service_checks
from farmd.config.shared_paths import ReleaseCommands
from farmd.model.network.rules import Affinity, Protocol, at_port

UNIT_PREFIX = "farm-proxy@"
STATIC_UNIT_PREFIX = "farm-static@"
ALIVE_PATH = "/.farmd/alive"
"""The URL path that each HAProxy answers itself, for its own node only."""
LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
_ALIVE_CHECK = "haproxy"
_NO_GROUP = "65534"
"""The group that owns nothing. Distributions differ in its name."""


@dataclass(frozen=True, slots=True)
class Upstream:
    """An application to which a proxy sends requests."""

    module: str
    port: int
    hosts: tuple[str, ...] = ()
    is_default: bool = False
    """Whether it is the proxy's `to`, which also gets the requests for unknown host names."""
    affinity: Affinity = Affinity.CLIENT_IP_PORT
    static: Mapping[str, str] = field(default_factory=dict)
    static_port: int = 0
    has_uploads: bool = False

    @property
    def ports(self) -> tuple[int, ...]:
        """The ports of a node to which the proxy connects."""
        return (self.port, self.static_port) if self.static else (self.port,)


def upstreams(proxy: ModuleConfig, modules: Sequence[ModuleConfig]) -> list[Upstream]:
    """Return the applications among `modules` that stand behind the module `proxy`; none if that is no proxy."""
    if (settings := proxy.proxy) is None:
        return []
    applications = []
    for module in modules:
        has_uploads = bool(module.uploads)  # A client without cookies must find its upload, too.
        affinity = Affinity.CLIENT_IP_PORT if settings.cookie and not has_uploads else module.request_affinity
        upstream = Upstream(module.name, settings.port, affinity=affinity, has_uploads=has_uploads)
        site = module.site
        is_default = module.name == settings.module
        if is_default and not (site and site.port == settings.port):
            applications.append(replace(upstream, is_default=True))
            is_default = False
        if site:
            upstream = replace(upstream, port=site.port, hosts=site.hosts, is_default=is_default)
            applications.append(replace(upstream, static=site.static, static_port=site.static_port))
    return applications


def proxies_before(application: ModuleConfig, modules: Sequence[ModuleConfig]) -> list[ModuleConfig]:
    """Return the proxies among `modules` that send requests to `application`."""
    return [module for module in modules if upstreams(module, [application])]


def forwarded_headers(client: str, scheme: str) -> dict[str, str]:
    """Return the headers that the proxy adds to a request of the address `client`."""
    return {"X-Forwarded-For": client, "X-Real-IP": client, "X-Forwarded-Proto": scheme}


def public_entry(proxy: ModuleConfig, application: ModuleConfig) -> PublicEntry:
    """Return the scheme and port by which most visitors come through `proxy` to `application`: HTTPS, if it has any."""
    ports = [rule.ports[0] for rule in proxy.rules]
    if application.site and not application.site.https:
        ports = [port for port in ports if port not in HTTPS_PORTS] or ports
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


def static_release(module: ModuleConfig) -> ReleaseCommands | None:
    """Return the `[[release]]` of `module` in whose folder one of its `static` folders lies, or None.

    An application's uploads count as a part of its release.
    """
    folders = [PurePath(folder) for folder in module.site.static.values()] if module.site else []
    for shared_path in module.shared:
        for release in shared_path.releases:
            if any(module.application or folder.is_relative_to(release.path) for folder in folders):
                return release
    return None


def with_static_server(module: ModuleConfig) -> ModuleConfig:
    """Return `module` with the unit of the nginx for its `static` files, and that unit's check; unchanged without any.

    nginx runs as the user of the release that has the files, so it can read no more than that release's own code.
    Without such a user, or if that is root, it runs as a user who owns nothing.
    """
    if not (module.site and module.site.static):
        return module
    unit = STATIC_UNIT_PREFIX + module.name
    settings = dict(module.unit_settings)
    release = static_release(module)
    user = release.user.partition(":")[0] if release else "root"
    if user not in ("root", "0"):
        settings[unit] = {"DynamicUser": "no", "User": user}
    if module.application and unit in settings:
        # Under another group, the application cannot trace nginx, and so cannot leave its own unit's confinement.
        settings[unit] = {**settings[unit], "Group": _NO_GROUP, "SupplementaryGroups": user}
    checks = (*module.checks, replace(service_checks([unit])[0], name="static-files"))
    return replace(module, services=(*module.services, unit), checks=checks, unit_settings=settings)


def without_static_server(module: ModuleConfig) -> ModuleConfig:
    """Return `module` without the unit, the check and the settings that `with_static_server` added."""
    if not (module.site and module.site.static):
        return module
    settings = {unit: values for unit, values in module.unit_settings.items() if unit != module.services[-1]}
    return replace(module, services=module.services[:-1], checks=module.checks[:-1], unit_settings=settings)


def proxy_problems(modules: Sequence[ModuleConfig]) -> Iterator[Problem]:
    """Yield a problem for each proxy whose application does not exist, or does not run on all nodes.

    Also yields one for each host name or port that two sites have.
    """
    yield from _site_problems(modules)
    fit = [module.name for module in modules if not module.has_one_owner and not module.proxy]
    for module in modules:
        if module.proxy and module.proxy.module and module.proxy.module not in fit:
            cause = f'"to" names {module.proxy.module}, but no such application runs on all nodes'
            step = f"Name {listed(fit)}, or add" if fit else "Add"
            step += f" the application's module first. To remove that, remove {module.name} before it."
            yield Problem(str(module.file), 0, 0, cause, step)


def _site_problems(modules: Sequence[ModuleConfig]) -> Iterator[Problem]:
    owners = {f"port {module.proxy.port}": module.proxy.module for module in modules if module.proxy}
    for module in modules:
        if module.site is None:
            continue
        claims = [f"the host name {host}" for host in module.site.hosts]
        claims += [f"port {port}" for port in module.site.ports]
        for claim in claims:
            if (owner := owners.setdefault(claim, module.name)) != module.name:
                cause = f"both {owner} and {module.name} have {claim}"
                yield Problem(str(module.file), 0, 0, cause, "Keep it in only one of the two.")


def behind_proxies(modules: Sequence[ModuleConfig]) -> list[ModuleConfig]:
    """Return `modules` with the rules and checks of each proxied application adapted to its proxy.

    The files stay as they are, so an application outlives its proxy.
    """
    by_name = {module.name: module for module in modules}
    for module in modules:
        if module.site:  # Also without a proxy, so that the module has its group when one comes.
            by_name[module.name] = replace(module, proxied_ports=module.site.ports)
    for proxy in modules:
        for upstream in upstreams(proxy, modules):
            by_name[upstream.module] = _behind_proxy(by_name[upstream.module], upstream.port, proxy)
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
        checks.append(replace(moved, entry=public_entry(proxy, application)) if asks_application else moved)
    if all(check.endpoint()[1] != port for check in checks):
        checks.append(ModuleCheck(CheckKind.TCP, f"proxied-port-{port}", f"{THIS_NODE}:{port}"))
    ports = tuple(dict.fromkeys((*application.proxied_ports, port)))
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
