# SPDX-License-Identifier: Apache-2.0
"""What `farmctl module add proxy` writes, and what each node tests before a proxy is added or changed. It blocks."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Iterator
from ipaddress import ip_address
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.proxy import (
    NGINX_MISSING,
    PROXY_NEW_TARGET_SILENT,
    PROXY_PORT_TAKEN,
    PROXY_TARGET_INVALID,
    PROXY_TARGET_SILENT,
    SITES_PORT_TAKEN,
    STATIC_PORT_TAKEN,
)
from farmd.base.phrases import some_of
from farmd.config.farm.values import HTTPS_PORTS, FarmConfig
from farmd.config.module.proxy_text import PROXY_MODULE, WEB_PORTS, proxy_module_text
from farmd.config.module.proxying import STATIC_UNIT_PREFIX, UNIT_PREFIX, upstreams
from farmd.config.module.values import ModuleConfig, ProxySettings
from farmd.host.cgroups import paths_by_id
from farmd.host.net.listeners import Listener, listeners
from farmd.model.answers import PlanData
from farmd.model.measured.traffic import WITH_SESSIONS
from farmd.model.module_options import ReadyOptions
from farmd.model.network.rules import Address, Affinity, Protocol
from farmd.modules.proxy import files, static
from farmd.modules.proxy.certificates import is_among
from farmd.modules.proxy.own_certificates import own_hosts
from farmd.modules.proxy.routing import route
from farmd.modules.proxy.stock_nginx import NGINX_UNIT, is_stock_nginx
from farmd.modules.proxy.template import ProxyBackends, ProxySite, own_certificates_folder, plain_hosts

TEMPLATE = PROXY_MODULE
_SITES_NOTE = (
    "farmd gets a certificate for each host name once the cluster has an ACME account: "
    "`farmctl cluster certbot --agree-tos -m MAIL`. Until then, a name is served in plain HTTP"
)


def plan(wanted: ReadyOptions, config: FarmConfig, failing: Collection[str] = ()) -> PlanData:
    """Plan the module.toml of a proxy, with port 443 if it is for sites or has a certificate. Raises BadRequest.

    `failing` are the modules that do not serve on this node now. Their ports may be closed for a restart.
    """
    if not (wanted.to or wanted.hosts) and any(module.site for module in config.modules):
        hosts = [host for module in config.modules if module.site for host in module.site.hosts]
        notes = [_SITES_NOTE] if hosts_for_certbot(config, hosts) else []
        return PlanData(text=proxy_module_text(wanted.vip, wanted.ports or WEB_PORTS), notes=notes)
    target = re.fullmatch(r"([\w-]+):([1-9][0-9]{0,4})", wanted.to, re.ASCII)
    if target is None:
        raise PROXY_TARGET_INVALID.error(module=TEMPLATE, to=wanted.to and repr(wanted.to[:60]))
    application, port = target[1], int(target[2])
    is_silent = _listener(config.me.addresses[0], port) is None
    # A web server that has given up its public ports for the proxy fails its checks, and farmd restarts it.
    if is_silent and application not in failing:
        raise PROXY_TARGET_SILENT.error(port=port, address=config.me.addresses[0], me=config.me.name)
    certificates = [folder.name for folder in files.certbot_certificates()]
    has_certificate = certificates or own_hosts(own_certificates_folder(config))
    ports = wanted.ports or (WEB_PORTS if has_certificate or wanted.hosts else WEB_PORTS[:1])
    numbers = [int(text.partition("/")[0]) for text in ports]
    notes = [
        f"the proxies send requests to port {port} of the nodes in plain HTTP, so that hop is not encrypted. "
        "That port is not served at the VIP",
        _affinity_note(config, application),
    ]
    if is_silent:
        notes.append(
            f"{application} is down or restarting on {config.me.name}, so farmd cannot tell whether port {port} is "
            "right. The application must listen there on all addresses"
        )
    if wanted.hosts:
        notes += [_SITES_NOTE] if hosts_for_certbot(config, wanted.hosts) else []
    elif not set(numbers).intersection(HTTPS_PORTS):
        notes.append("for HTTPS, run `farmctl cluster certbot -d NAME`, and then this command again")
    elif certificates:
        notes.append(f"HTTPS uses certbot's certificates for {some_of(certificates)}, and loads renewed ones by itself")
    return PlanData(text=proxy_module_text(wanted.vip, ports, "" if wanted.hosts else wanted.to), notes=notes)


def hosts_for_certbot(config: FarmConfig, hosts: Iterable[str]) -> list[str]:
    """Return those of `hosts` that are meant for HTTPS, and were given no certificate, not even an expired one."""
    plain, own = plain_hosts(config), own_hosts(own_certificates_folder(config))
    return [host for host in hosts if host not in plain and not is_among(host, own)]


def _affinity_note(config: FarmConfig, application: str) -> str:
    modules = [module for module in config.modules if module.name == application]
    affinities = {rule.affinity for module in modules for rule in module.rules}
    affinities |= {module.request_affinity for module in modules if module.proxied_ports}
    if affinities and affinities.isdisjoint(WITH_SESSIONS):
        return (
            "a visitor's requests may reach any node. If sessions live on one node, add `cookie` to the [proxy] table"
        )
    return (
        f"each address stays on one node, as the affinity of {application} asks. Without sessions on the nodes, "
        f'give its rules affinity = "{Affinity.CLIENT_IP_PORT}": then each request goes to a node that has time for it'
    )


def proxy_faults(config: FarmConfig, now: FarmConfig) -> Iterator[FarmError]:
    """Yield an error for each reason why a proxy or a site that is new or changed in `config` could not run here.

    `now` is the configuration in force. Runs HAProxy's own check, and looks for missing programs and for ports that are
    taken or closed.
    """
    before = {module.name: module for module in now.modules}
    for module in config.modules if config.me in config.nodes else ():
        old = before.get(module.name)
        if module.site and module.site.static and not (old and old.site == module.site):
            yield from _static_faults(config, module)
        if not module.proxy or (old and _proxy_settings(old, now) == _proxy_settings(module, config)):
            continue
        site = ProxySite.of(config, module)
        if old and old.proxy and _leaves_application(config, now, old.proxy, module.proxy):
            yield PROXY_NEW_TARGET_SILENT.error(port=module.proxy.port, old_port=old.proxy.port, me=config.me.name)
        try:
            routing = route(dict.fromkeys(site.addresses, 1), (), site.me, has_canary=False)
            routings = {ProxyBackends.of(upstream).requests: routing for upstream in site.upstreams}
            files.check(site, files.find(site), routings, config.me.name)
        except FarmError as error:
            yield error
        for host, port in site.binds:
            program = _listening_unit(ip_address(host), port)
            if program in (None, UNIT_PREFIX + module.name) or (program == NGINX_UNIT and is_stock_nginx(config)):
                continue  # farmd stops that nginx when it starts the proxy.
            kind = PROXY_PORT_TAKEN if module.proxy.module else SITES_PORT_TAKEN
            yield kind.error(module=module.name, program=program or "another program", port=port, me=config.me.name)


def _proxy_settings(module: ModuleConfig, config: FarmConfig) -> object:
    return module.proxy, module.rules, upstreams(module, config.modules)


def _static_faults(config: FarmConfig, module: ModuleConfig) -> Iterator[FarmError]:
    assert module.site is not None
    me, port = config.me.name, module.site.static_port
    if not os.access(static.NGINX, os.X_OK):
        yield NGINX_MISSING.error(module=module.name, me=me)
    program = _listening_unit(config.me.addresses[0], port)
    if program not in (None, STATIC_UNIT_PREFIX + module.name):
        yield STATIC_PORT_TAKEN.error(module=module.name, program=program or "another program", port=port, me=me)


def _listening_unit(address: Address, port: int) -> str | None:
    """Return the service that listens for `address` and `port`; "" if that is no service, and None if none listens."""
    if (listener := _listener(address, port)) is None:
        return None
    return Path(paths_by_id(["system.slice"]).get(listener.cgroup, "")).name.removesuffix(".service")


def _leaves_application(config: FarmConfig, now: FarmConfig, old: ProxySettings, new: ProxySettings) -> bool:
    """Return whether changing the proxy from `old` to `new` would send requests from an open port to a closed one.

    `now` is the configuration in force, and `config` the proposed one. The result is False if the application changes
    too, as that may open the new port.
    """
    before, after = ({module.name: module for module in version.modules}.get(new.module) for version in (now, config))
    if not (before and after) or _way_to_run(before) != _way_to_run(after):
        return False
    address = config.me.addresses[0]
    return _listener(address, old.port) is not None and _listener(address, new.port) is None


def _way_to_run(module: ModuleConfig) -> object:
    """Return the settings that decide how the application of `module` runs: services, variables, unit settings."""
    return module.services, module.environment, module.unit_settings


def _listener(address: Address, port: int) -> Listener | None:
    takers = (
        listener for listener in listeners(Protocol.TCP) if listener.takes(Protocol.TCP, address, range(port, port + 1))
    )
    return next(takers, None)
