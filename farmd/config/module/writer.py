# SPDX-License-Identifier: Apache-2.0
"""Writes `module.toml` text, as the inverse of `reader`, and has the starting file for a new module. Pure.

`farmctl module convert` uses it to show a SafeKit package as a module.toml.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from farmd.config.farm.schema import LimitsTable, tables_of
from farmd.config.keys import written_keys
from farmd.config.module.application import without_application
from farmd.config.module.building import usual_agent_name, usual_check
from farmd.config.module.check_kinds import CHECK_SYNTAX
from farmd.config.module.compose import without_compose
from farmd.config.module.libvirt import without_libvirt
from farmd.config.module.proxying import without_haproxy, without_static_server
from farmd.config.module.schema import (
    BackupTable,
    CheckTable,
    ComposeTable,
    DatabaseTable,
    HookTable,
    ModuleFile,
    ModuleRuleTable,
    ModuleTimerTable,
    OcfTable,
    ProxyTable,
    RouteTable,
    SiteTable,
)
from farmd.config.module.sharing import with_shared
from farmd.config.module.values import (
    CheckKind,
    CheckPhase,
    ModuleAction,
    ModuleCheck,
    ModuleConfig,
    ModuleRule,
    agent_checks,
    service_checks,
)
from farmd.config.toml_text import inline, key_text
from farmd.model.network.rules import ports_text

FIRST = """\
# `farmctl module check {name}/` names every error, `farmctl module add {name}/` puts it in force.

services = ["{name}"]                     # systemd units: started in this order, stopped in reverse, watched
balance = "load"                        # a slow or failing node gets fewer clients; "fixed": only weights count
#access_log = "/var/log/{name}/access.log"

# An address that all nodes share, and what clients want from it. Without them the module just runs everywhere.
#[[vip]]
#address = "192.0.2.100"

#[[rule]]
#port = 80

# A node that fails a check gets no new clients.
#[[check]]
#http = "http://192.0.2.100/"

# Instead of services, or beside them: the scripts bin/start_both and bin/stop_both.
"""
"""The file that `farmctl module new` writes; `{name}` is the module's name."""


def render_module(module: ModuleConfig) -> str:
    """Serialize `module` as a module.toml, leaving out the values that are defaults."""
    module = without_haproxy(module) if module.proxy else without_static_server(module)
    module = without_application(without_compose(without_libvirt(module)))
    lines = _top_lines(module)
    if module.proxy:
        to = {"to": f"{module.proxy.module}:{module.proxy.port}"} if module.proxy.module else {}
        lines += _table_lines("[proxy]", to, written_keys(ProxyTable, module.proxy))
    if site := module.site:
        usual_port = site.port + 1 if site.static else 0
        lines += _table_lines("[site]", written_keys(SiteTable, site, static_port=usual_port))
    if module.application:
        data = {"data": module.application.data} if module.application.data else {}
        lines += _table_lines("[application]", {"name": module.application.name}, data)
    for database in module.databases:
        lines += _table_lines("[[database]]", written_keys(DatabaseTable, database))
    if module.compose:
        lines += _table_lines("[compose]", written_keys(ComposeTable, module.compose))
    if module.libvirt:
        lines += _table_lines("[libvirt]", {"domain": module.libvirt.domain})
    if module.pair and module.pair.backup:
        lines += _table_lines("[backup]", written_keys(BackupTable, module.pair.backup))
    if module.client_limits is not None:
        lines += _table_lines("[client_limits]", written_keys(LimitsTable, module.client_limits))
    for vip in module.vips:
        lines += _table_lines("[[vip]]", {"address": str(vip)})
    for rule, address in () if module.floating else _distinct_rules(module):
        port = rule.ports[0] if len(rule.ports) == 1 else ports_text(rule.ports)
        target = {"port": port} if address is None else {"port": port, "vip": str(address)}
        lines += _table_lines("[[rule]]", target, written_keys(ModuleRuleTable, rule, vip=rule.vip))
    for agent in module.agents:
        lines += _table_lines("[[ocf]]", written_keys(OcfTable, agent, name=usual_agent_name(agent.agent)))
    implied = (*service_checks(module.services), *agent_checks(module.agents))
    is_floating = module.floating and not (module.services or module.application_agents)
    for check in module.checks:
        if check not in implied:
            target = {CHECK_SYNTAX[check.kind].key: check.target}
            usual = _check_defaults(check, is_floating=is_floating)
            lines += _table_lines("[[check]]", target, written_keys(CheckTable, check, **usual))
    for hook in module.hooks:
        lines += _table_lines("[[hook]]", written_keys(HookTable, hook))
    for timer in module.timers:
        lines += _table_lines("[[timer]]", written_keys(ModuleTimerTable, timer))
    for route in module.routes:
        lines += _table_lines("[[routing_rule]]" if route.is_rule else "[[route]]", written_keys(RouteTable, route))
    return with_shared("\n".join(lines).strip() + "\n", module.shared)


def with_macro_services(module: ModuleConfig) -> ModuleConfig:
    """Return a SafeKit `module` with the units of its variable SERVICES as its `services`; unchanged if it has none."""
    services = tuple(re.split(r"[,\s]+", module.environment.get("SERVICES", "").strip(", ")))
    if not any(services):
        return module
    rest = {name: value for name, value in module.environment.items() if name != "SERVICES"}
    watched = {(CheckKind.SERVICE, unit) for unit in services}
    checks = tuple(check for check in module.checks if (check.kind, check.target) not in watched)
    return replace(module, services=services, environment=rest, checks=(*service_checks(services), *checks))


def lost_in_toml(module: ModuleConfig) -> Iterator[str]:
    """Yield a sentence for each behaviour of the SafeKit `module` that changes if it becomes a module.toml."""
    for check in module.checks:
        if check.goes_on:
            yield f"{check.target} is called once for each check: it must exit with status 0 if everything is fine"
        if check.family and f"{check.family}." in module.failover:
            yield f"{check.resource} is {check.kind}.{check.name} in failover rules now"
        if check.services:
            yield f"if {check.resource} fails, all services are restarted, not only {', '.join(check.services)}"
    if module.runs_scripts and not module.strict_scripts:
        yield "the module's start now fails if its start script fails: the script need not call `safekit stop`"


def _top_lines(module: ModuleConfig) -> list[str]:
    """Return the lines of module.toml for the top-level keys of `module`, then its key tables such
    as `[environment]`.
    """
    keys: dict[str, Any] = {}
    for part in filter(None, (module, module.guard, module.pair)):
        keys |= written_keys(ModuleFile, part)
    if module.gives_up and "loop_interval" not in keys:  # Also its default means something if it is stated.
        keys["max_loop"] = module.guard.max_loop
    lines, tables = [], []
    for name in ModuleFile.model_fields:
        if name not in keys or name in tables_of(ModuleFile):
            continue
        if name == "settings":
            for unit, settings in keys[name].items():
                tables += _table_lines(f"[settings.{key_text(unit)}]", settings)
        elif isinstance(keys[name], dict):
            tables += _table_lines(f"[{name}]", keys[name])
        elif name != "failover":
            lines.append(f"{name} = {inline(keys[name])}")
        elif rules := keys[name].strip():
            lines.append(f"{name} = {_multiline(rules)}")
    return lines + tables


def _table_lines(header: str, *parts: Mapping[str, object]) -> list[str]:
    return ["", header, *(f"{key_text(name)} = {inline(value)}" for keys in parts for name, value in keys.items())]


def _multiline(text: str) -> str:
    """Return `text` as a multi-line TOML string; as a one-line string if it has one line, or cannot be written so."""
    plain = "\n" in text and "'''" not in text and text.replace("\n", "").replace("\t", "").isprintable()
    return f"'''\n{text}\n'''" if plain else inline(text)


def _distinct_rules(module: ModuleConfig) -> Iterator[tuple[ModuleRule, object]]:
    """Yield each rule once, with its VIP, or with None if all VIPs have that rule."""
    written = set()
    for rule in module.rules:
        key = (rule.protocol, rule.ports, rule.affinity)
        rule_vips = [other.vip for other in module.rules if (other.protocol, other.ports, other.affinity) == key]
        if rule_vips != list(module.vips):
            yield rule, rule.vip
        elif key not in written:
            written.add(key)
            yield rule, None


def _check_defaults(check: ModuleCheck, *, is_floating: bool) -> dict[str, object]:
    """Return the attributes that the reader would derive for `check` if its table left their keys out.

    `is_floating` says that the module has floating VIPs and no application, so that its checks run before the start.
    """
    usual = usual_check(check.kind, check.target, check.interval_s, check.phase)
    implied_phase = CheckPhase.BEFORE if is_floating or check.weight or check.elects else None
    unstated = usual_check(check.kind, check.target, None, implied_phase)
    return {
        "name": usual.name,
        "phase": unstated.phase,
        "action": usual.action if check.certificate_s is None and not check.weight else ModuleAction.NONE,
        "interval_s": unstated.interval_s,
        "timeout_s": usual.timeout_s,
        "fall": usual.fall,
    }
