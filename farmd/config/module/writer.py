# SPDX-License-Identifier: Apache-2.0
"""The text of a `module.toml`: the inverse of `reader`, and a first one to begin with. Pure.

Whoever comes from SafeKit sees a package in the other syntax by it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import asdict, replace

from farmd.config.durations import UNITS
from farmd.config.module.proxying import without_haproxy
from farmd.config.module.reader import usual_agent_name, usual_check
from farmd.config.module.schema import TAKEOVERS
from farmd.config.module.sharing import with_shared
from farmd.config.module.values import (
    CHECK_KEYS,
    MIRROR_PORT,
    MODULE_ACKS,
    PROXY_TIMEOUT_S,
    AllFail,
    Balance,
    BootPolicy,
    CheckKind,
    CheckPhase,
    ModuleAction,
    ModuleCheck,
    ModuleConfig,
    ModuleHook,
    ModuleMode,
    ModuleRule,
    MoveConnections,
    OcfAgent,
    PairConfig,
    ProxySettings,
    Safeguards,
    agent_checks,
    service_checks,
)
from farmd.config.toml_text import inline
from farmd.model.rules import Affinity, Protocol, ports_text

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

# A node that fails a check gives its clients away at once.
#[[check]]
#http = "http://192.0.2.100/"

# Instead of services, or beside them: the scripts bin/start_both and bin/stop_both.
"""
"""For `farmctl module new`; `{name}` is the module's."""


def render_module(module: ModuleConfig) -> str:
    """A `module.toml` that means the same, without what is the default."""
    module = without_haproxy(module) if module.proxy else module
    lines = [*_settings(module)]
    lines += ["", "[proxy]", *_proxy(module.proxy)] if module.proxy else []
    if module.pair and (backup := module.pair.backup):
        lines += ["", "[backup]", f"command = {inline(backup.command)}", f'every = "{_duration(backup.every_s)}"']
        lines += [f'at = "{backup.at}"', f'timeout = "{_duration(backup.timeout_s)}"']
    if module.client_limits is not None:
        lines += ["", "[client_limits]"]
        lines += [f"{key} = {json.dumps(value)}" for key, value in asdict(module.client_limits).items() if value]
    for vip in module.vips:
        lines += ["", "[[vip]]", f'address = "{vip}"']
    for rule, address in () if module.floating else _rules(module):
        lines += ["", "[[rule]]", f"port = {_ports(rule.ports)}"]
        lines += [] if address is None else [f'vip = "{address}"']
        lines += [] if rule.protocol is Protocol.TCP else [f'protocol = "{rule.protocol}"']
        lines += [] if rule.affinity is Affinity.CLIENT_IP else [f'affinity = "{rule.affinity}"']
    for agent in module.agents:
        lines += ["", "[[ocf]]", *_agent(agent)]
    implied = (*service_checks(module.services), *agent_checks(module.agents))
    is_floating = module.floating and not (module.services or module.application_agents)
    for check in module.checks:
        if check not in implied:
            lines += ["", "[[check]]", *_check(check, is_floating=is_floating)]
    for hook in module.hooks:
        lines += ["", "[[hook]]", *_hook(hook)]
    for route in module.routes:
        lines += ["", "[[routing_rule]]" if route.is_rule else "[[route]]"]
        lines += [f"ip = {json.dumps(route.ip, ensure_ascii=False)}"]
        lines += [f"nodes = {json.dumps(route.nodes)}"] if route.nodes else []
    return with_shared("\n".join(lines).strip() + "\n", module.shared)


def as_plain(module: ModuleConfig) -> ModuleConfig:
    """A package of SafeKit that only starts the services in its macro SERVICES, with these as its `services`."""
    services = tuple(re.split(r"[,\s]+", module.environment.get("SERVICES", "").strip(", ")))
    if not any(services):
        return module
    rest = {name: value for name, value in module.environment.items() if name != "SERVICES"}
    watched = {(CheckKind.SERVICE, unit) for unit in services}
    checks = tuple(check for check in module.checks if (check.kind, check.target) not in watched)
    return replace(module, services=services, environment=rest, checks=(*service_checks(services), *checks))


def lost_in_toml(module: ModuleConfig) -> Iterator[str]:
    """What a package of SafeKit does that its `module.toml` does not say; a sentence each."""
    for check in module.checks:
        if check.goes_on:
            yield f"{check.target} is called once for each check: it must exit with status 0 if everything is fine"
        if check.family and f"{check.family}." in module.failover:
            yield f"{check.resource} is {check.kind}.{check.name} in failover rules now"
        if check.services:
            yield f"if {check.resource} fails, all services are restarted, not only {', '.join(check.services)}"
    if module.runs_scripts and not module.strict_scripts:
        yield "the module's start now fails if its start script fails: the script need not call `safekit stop`"


def _pair(pair: PairConfig) -> dict[str, tuple[object, object]]:
    return {
        "nodes": (list(pair.nodes), []),
        "directories": (list(pair.directories), []),
        "exclude": (list(pair.exclude), []),
        "image": (str(pair.image_bytes), "0"),
        "user_ids": (dict(pair.user_ids), {}),
        "group_ids": (dict(pair.group_ids), {}),
        "local": (list(pair.local), []),
        "works_in": (pair.works_in, ""),
        "mirror_port": (pair.port, MIRROR_PORT),
        "takeover": (TAKEOVERS[not pair.by_itself], TAKEOVERS[0]),
        "default_primary": (pair.default_primary, ""),
        "trial": ("auto" if pair.tries_standby else "manual", "manual"),
        "trial_at": (pair.trial_at, ""),
        "ack": (pair.ack, MODULE_ACKS[0]),
        "standby_timeout": (_duration(pair.standby_timeout_s), _duration(0)),
        "disk_timeout": (_duration(pair.disk_timeout_s), _duration(0)),
    }


def _proxy(proxy: ProxySettings) -> Iterator[str]:
    certificates = [
        {"certificate": source.path, "key": source.key_path} if source.key_path else source.path
        for source in proxy.certificates
    ]
    for name, value, default in (
        ("to", f"{proxy.module}:{proxy.port}", ""),
        ("certificates", certificates, []),
        ("trusted_proxies", list(proxy.trusted_proxies), []),
        ("cookie", proxy.cookie, ""),
        ("timeout", _duration(proxy.timeout_s), _duration(PROXY_TIMEOUT_S)),
        ("no_retry", list(proxy.no_retry), []),
        ("lines", proxy.lines, ""),
    ):
        if value != default:
            yield f"{name} = {inline(value)}"


def _settings(module: ModuleConfig) -> Iterator[str]:
    guard, usual = module.guard, Safeguards()
    given: dict[str, tuple[object, object]] = {
        "mode": (module.mode.value, ModuleMode.FARM.value),
        "floating": (module.floating, False),
        "failback": (module.failback, False),
        "failback_delay": (_duration(module.failback_delay_s), _duration(0)),
        "services": (list(module.services), []),
        "boot": (module.boot.value, BootPolicy.AUTO.value),
        "boot_delay": (_duration(module.boot_delay_s), _duration(0)),
        "when_all_fail": (module.when_all_fail.value, AllFail.KEEP.value),
        "slow_start": (_duration(module.slow_start_s), _duration(0)),
        "balance": (module.balance.value, Balance.FIXED.value),
        "access_log": (list(map(str, module.access_logs)), []),
        "move_connections": (module.move_connections.value, MoveConnections.HTTP.value),
        "max_loop": (guard.max_loop, usual.max_loop),
        "loop_interval": (_duration(guard.loop_interval_s), _duration(usual.loop_interval_s)),
        "script_timeout": (_duration(guard.script_s), _duration(usual.script_s)),
        "failover": (module.failover.strip(), ""),
        "default_rules": (module.default_rules, True),
    }
    if module.pair is not None:
        given |= _pair(module.pair)
    for name, (value, default) in given.items():
        if value != default:
            yield f"{name} = {_text(value) if name == 'failover' else inline(value)}"
    units = ((f"settings.{json.dumps(unit)}", table) for unit, table in module.unit_settings.items())
    by_node = ("weights", module.weights), ("priorities", module.priorities)
    for name, table in (("environment", module.environment), *by_node, *units):
        if table:
            yield f"\n[{name}]"
            yield from (f"{json.dumps(key)} = {json.dumps(value, ensure_ascii=False)}" for key, value in table.items())


def _text(value: object) -> str:
    """Rules with several lines stay readable, unless they hold what ends such a text."""
    text = str(value)
    plain = "\n" in text and "'''" not in text and text.replace("\n", "").replace("\t", "").isprintable()
    return f"'''\n{text}\n'''" if plain else json.dumps(text, ensure_ascii=False)


def _rules(module: ModuleConfig) -> Iterator[tuple[ModuleRule, object]]:
    """Each rule once, with its VIP if it is not for all."""
    written = set()
    for rule in module.rules:
        key = (rule.protocol, rule.ports, rule.affinity)
        meant = [one.vip for one in module.rules if (one.protocol, one.ports, one.affinity) == key]
        if meant != list(module.vips):
            yield rule, rule.vip
        elif key not in written:
            written.add(key)
            yield rule, None


def _ports(ports: range) -> str:
    return str(ports[0]) if len(ports) == 1 else json.dumps(ports_text(ports))


def _agent(agent: OcfAgent) -> Iterator[str]:
    for name, value, default in (
        ("agent", agent.agent, ""),
        ("name", agent.name, usual_agent_name(agent.agent)),
        ("routes_vip", agent.routes_vip, False),
        ("parameters", dict(agent.parameters), {}),
        ("secret_files", dict(agent.secret_files), {}),
        ("start_timeout", _duration(agent.start_timeout_s), "0s"),
        ("stop_timeout", _duration(agent.stop_timeout_s), "0s"),
        ("monitor_timeout", _duration(agent.monitor_timeout_s), "0s"),
        ("interval", _duration(agent.interval_s), "0s"),
        ("action", agent.action.value, ModuleAction.RESTART.value),
        ("fall", agent.fall, 1),
    ):
        if value != default:
            yield f"{name} = {inline(value)}"


def _hook(hook: ModuleHook) -> Iterator[str]:
    for name in ("on", "command", "user", "instance", "group", "nodes"):
        if value := getattr(hook, name):
            yield f"{name} = {json.dumps(value, ensure_ascii=False)}"


def _check(check: ModuleCheck, *, is_floating: bool) -> Iterator[str]:
    key = next(key for key, kind in CHECK_KEYS.items() if kind is check.kind)
    target = check.target
    yield f"{key} = {json.dumps(target, ensure_ascii=False)}"
    usual = usual_check(check.kind, target, check.interval_s, check.phase)
    if check.name != usual.name:
        yield f"name = {json.dumps(check.name)}"
    implied = CheckPhase.BEFORE if is_floating or check.weight or check.elects else None
    if check.phase is not usual_check(check.kind, target, check.interval_s, implied).phase:
        yield f'when = "{check.phase}"'
    if check.action is not (usual.action if check.certificate_s is None and not check.weight else ModuleAction.NONE):
        yield f'action = "{check.action}"'
    if check.interval_s != usual_check(check.kind, target, None, None).interval_s:
        yield f'interval = "{_duration(check.interval_s)}"'
    if check.timeout_s != usual.timeout_s:
        yield f'timeout = "{_duration(check.timeout_s)}"'
    for name, value, default in (
        ("rise", check.rise, 1),
        ("fall", check.fall, usual.fall),
        ("speaks", check.speaks, ""),
        ("host", check.host, ""),
        ("status", check.status, None),
        ("text", check.text, None),
        ("slower_than", None if check.slow_s is None else _duration(check.slow_s), None),
        ("certificate", None if check.certificate_s is None else _duration(check.certificate_s), None),
        ("at_least", check.at_least, 1),
        ("at_most", check.at_most, None),
        ("arguments", check.arguments, None),
        ("user", check.user, ""),
        ("weight", check.weight, 0),
        ("sets_weight", check.sets_weight, False),
        ("elects", check.elects, False),
        ("nodes", check.nodes, ()),
    ):
        if value != default:
            yield f"{name} = {json.dumps(value, ensure_ascii=False)}"


def _duration(value_s: float) -> str:
    """In the largest unit that makes it a whole number."""
    for unit, size in UNITS.items():
        if value_s >= size and abs(value_s / size - round(value_s / size)) < 1e-9:
            return f"{round(value_s / size)}{unit}"
    return "0s"
