# SPDX-License-Identifier: Apache-2.0
"""Reads `module.toml`: text in, a `ModuleConfig` or every problem of the file out."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path as FilePath
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from farmd.base.errors import ConfigError
from farmd.config.module.check_names import default_name, full_name, with_short_names
from farmd.config.module.proxying import with_haproxy
from farmd.config.module.values import (
    CHECK_KEYS,
    Balance,
    CheckKind,
    CheckPhase,
    ModuleAction,
    ModuleCheck,
    ModuleConfig,
    ModuleHook,
    ModuleMode,
    ModuleRoute,
    ModuleRule,
    MoveConnections,
    OcfAgent,
    PairConfig,
    Safeguards,
    agent_checks,
    floating_rules,
    host_port,
    service_checks,
)
from farmd.config.positions import EntryPart, ValidationError
from farmd.config.shared_paths import release_errors, shared_errors, with_releases
from farmd.config.text_file import decode
from farmd.config.toml_text import config_error, read_text
from farmd.model.rules import Protocol, ports_text

if TYPE_CHECKING:
    from farmd.config.module.schema import CheckTable, ModuleFile, OcfTable

MODULE_FILE = "module.toml"
_WAITS = (CheckKind.PING, CheckKind.INTERFACE, CheckKind.MODULE)
"""Kinds that are about what the application needs: by default it waits for it."""
_ONLY_FOR = {
    "speaks": ("tcp",),
    "host": ("http",),
    "status": ("http",),
    "text": ("http", "dns"),
    "slower_than": ("http",),
    "certificate": ("http",),
    "at_least": ("process",),
    "at_most": ("process",),
    "arguments": ("process", "script"),
    "user": ("command",),
    "sets_weight": ("script", "command"),
}
"""Keys of a check that mean something for some kinds only."""


def load_module(folder: FilePath) -> ModuleConfig:
    """The module in `folder`, which gives it its name. Raises ConfigError."""
    path = folder / MODULE_FILE
    return parse_module(read_text(path, "Write one, or remove the folder."), path)


def parse_module(text: str, path: FilePath) -> ModuleConfig:
    """The module that `text` describes; the folder of `path` is the module's. Raises ConfigError."""
    from farmd.config.module.schema import ModuleFile
    from farmd.config.schema_errors import read_shape

    file = read_shape(ModuleFile, text, path)
    if found := [*_validation_errors(file)]:
        raise config_error(found, text, path)
    module = _module(file, path.parent)
    return with_haproxy(module) if module.proxy else module


def plain_module(data: bytes) -> bytes:
    """A module.toml as every release reads it: in UTF-8, with plain spellings. One that is so stays as it is."""
    from farmd.config.module.schema import ModuleFile
    from farmd.config.schema_errors import plainly

    with suppress(ConfigError):
        plain = plainly(ModuleFile, decode(data, FilePath(MODULE_FILE))).encode()
        if plain != data.removeprefix(codecs.BOM_UTF8):
            return plain
    return data


def _module(file: ModuleFile, folder: FilePath) -> ModuleConfig:
    vips = tuple(vip.address for vip in file.vip)
    rules = tuple(
        ModuleRule(f"{ports_text(rule.port)}-{rule.protocol}", vip, rule.protocol, rule.port, rule.affinity)
        for rule in file.rule
        for vip in (vips if rule.vip is None else (rule.vip,))
    )
    agents = tuple(map(_agent, file.ocf))
    return ModuleConfig(
        name=folder.name,
        folder=folder,
        mode=file.mode,
        services=tuple(file.services),
        vips=vips,
        rules=floating_rules(vips) if file.floating else rules,
        weights=file.weights,
        checks=(*service_checks(file.services), *agent_checks(agents), *_checks(file)),
        failover=file.failover,
        default_rules=file.default_rules,
        boot=file.boot,
        boot_delay_s=file.boot_delay,
        when_all_fail=file.when_all_fail,
        slow_start_s=file.slow_start,
        guard=Safeguards(file.max_loop, file.loop_interval, file.script_timeout),
        environment=file.environment,
        unit_settings=file.settings,
        pair=_pair(file) if file.mode is ModuleMode.MIRROR else None,
        floating=file.floating,
        priorities=file.priorities,
        failback=file.failback,
        failback_delay_s=file.failback_delay,
        hooks=tuple(
            ModuleHook(one.command, tuple(one.on), one.user, one.instance, one.group, tuple(one.nodes))
            for one in file.hook
        ),
        routes=(
            *(ModuleRoute(one.ip, nodes=tuple(one.nodes)) for one in file.route),
            *(ModuleRoute(one.ip, is_rule=True, nodes=tuple(one.nodes)) for one in file.routing_rule),
        ),
        shared=tuple(
            with_releases(table.value(), [release.value() for release in file.release]) for table in file.shared
        ),
        agents=agents,
        balance=file.balance,
        access_logs=file.access_log,
        move_connections=file.move_connections,
        client_limits=file.client_limits.value() if file.client_limits else None,
        proxy=file.proxy.value() if file.proxy else None,
        stated_keys=frozenset(file.model_fields_set),
    )


def usual_agent_name(agent: str) -> str:
    """What an agent is called that has no name: its type."""
    return re.split("[:/]", agent)[-1].replace("+", "-")


def _agent(table: OcfTable) -> OcfAgent:
    return OcfAgent(
        agent=table.agent,
        name=table.name or usual_agent_name(table.agent),
        parameters=table.parameters,
        secret_files=table.secret_files,
        routes_vip=table.routes_vip,
        start_timeout_s=table.start_timeout,
        stop_timeout_s=table.stop_timeout,
        monitor_timeout_s=table.monitor_timeout,
        interval_s=table.interval,
        action=table.action,
        fall=table.fall,
    )


def _pair(file: ModuleFile) -> PairConfig:
    return PairConfig(
        nodes=tuple(file.nodes),
        directories=tuple(file.directories),
        exclude=tuple(file.exclude),
        works_in=file.works_in,
        local=tuple(file.local),
        port=file.mirror_port,
        by_itself=file.takeover == "auto",
        default_primary=file.default_primary,
        tries_standby=file.trial == "auto",
        trial_at=file.trial_at,
        ack=file.ack,
        backup=file.backup.value() if file.backup else None,
        standby_timeout_s=file.standby_timeout,
        disk_timeout_s=file.disk_timeout,
        image_bytes=file.image,
        user_ids={name: tuple(numbers) for name, numbers in file.user_ids.items()},
        group_ids={name: tuple(numbers) for name, numbers in file.group_ids.items()},
    )


def usual_check(kind: CheckKind, target: str, interval_s: float | None, phase: CheckPhase | None) -> ModuleCheck:
    """A check of which the file says no more; None: nor that."""
    waits = kind in _WAITS if phase is None else phase is CheckPhase.BEFORE
    action = ModuleAction.WAIT if waits else ModuleAction.RESTART
    if kind is CheckKind.ADDRESS and not waits:
        action = ModuleAction.STOPSTART
    return ModuleCheck(
        kind=kind,
        name=default_name(kind, target),
        target=target,
        phase=CheckPhase.BEFORE if waits else CheckPhase.RUNNING,
        action=action,
        interval_s=interval_s or 5.0,
        timeout_s=min(interval_s or 5.0, 5.0),
        fall=1 if kind is CheckKind.PROCESS else 3,
    )


def _checks(file: ModuleFile) -> list[ModuleCheck]:
    checks = [_check(table, file) for table in file.check]
    return with_short_names(checks, [not table.name for table in file.check], file.failover)


def _check(table: CheckTable, file: ModuleFile) -> ModuleCheck:
    key, target = _target(table)
    # The service behind a floating VIP runs on every node, and is not farmd's to restart.
    has_application = file.services or not all(one.routes_vip for one in file.ocf)
    is_before = table.weight or table.elects or (file.floating and not has_application)
    usual = usual_check(
        CHECK_KEYS[key], target, table.interval, table.when or (CheckPhase.BEFORE if is_before else None)
    )
    return replace(
        usual,
        name=table.name or full_name(usual.kind, target),
        # A restart makes no certificate younger, and clients are better served than not.
        action=table.action or (usual.action if table.certificate is None and not table.weight else ModuleAction.NONE),
        timeout_s=table.timeout or usual.timeout_s,
        rise=table.rise,
        fall=table.fall or usual.fall,
        speaks=table.speaks,
        host=table.host,
        status=table.status,
        text=table.text,
        slow_s=table.slower_than,
        certificate_s=table.certificate,
        at_least=table.at_least,
        at_most=table.at_most,
        arguments=table.arguments,
        user=table.user,
        weight=table.weight,
        sets_weight=table.sets_weight,
        elects=table.elects,
        nodes=tuple(table.nodes),
    )


def _target(table: CheckTable) -> tuple[str, str]:
    """The key that says what the check looks at, and its value."""
    return next((key, str(value)) for key in CHECK_KEYS if (value := getattr(table, key)) is not None)


# -- what entries mean to each other ------------------------------------------------------------------------------


def _validation_errors(file: ModuleFile) -> Iterator[ValidationError]:
    if file.rule and not file.vip:
        yield ValidationError(("rule", 0), "there is a rule but no VIP", "Add [[vip]] with its address.")
    addresses: dict[object, int] = {}
    for i, address in enumerate(vip.address for vip in file.vip):
        if addresses.setdefault(address, i) != i:
            yield ValidationError(("vip", i, "address"), f"{address} is listed twice", "Remove one of the two.")
    for i, rule in enumerate(file.rule):
        if rule.vip is not None and rule.vip not in addresses:
            listed = ", ".join(map(str, addresses))
            yield ValidationError(
                ("rule", i, "vip"), f"{rule.vip} is not a VIP of this module", f"Its VIPs are {listed}."
            )
    for unit, settings in file.settings.items():
        if unit not in file.services:
            yield ValidationError(
                ("settings", unit), f'"{unit}" is not a service of this module', "Name one of `services`."
            )
        for name, value in settings.items():
            if not name.isalnum() or not value.isprintable():
                step = 'Write them as in the unit\'s [Service] section: Nice = "5".'
                yield ValidationError(("settings", unit, name), f'"{name[:40]}" is not a setting of a service', step)
    shared = [table.value() for table in file.shared]
    yield from shared_errors(shared, None)
    yield from release_errors([table.value() for table in file.release], shared)
    yield from _pair_errors(file)
    yield from _light_errors(file)
    yield from _balance_errors(file)
    yield from _proxy_errors(file)
    yield from _check_errors(file)
    yield from _agent_errors(file)
    yield from _rule_errors(file)


PAIR_KEYS = (
    "nodes",
    "directories",
    "exclude",
    "image",
    "user_ids",
    "group_ids",
    "works_in",
    "local",
    "mirror_port",
    "takeover",
    "default_primary",
    "trial",
    "trial_at",
    "ack",
    "backup",
    "standby_timeout",
    "disk_timeout",
)
"""Keys that mean something in mode `mirror` only."""


def _pair_errors(file: ModuleFile) -> Iterator[ValidationError]:
    from farmd.config.mirror import exclusions

    if file.mode is not ModuleMode.MIRROR:
        for key in (key for key in PAIR_KEYS if key in file.model_fields_set):
            step = 'Add mode = "mirror", or remove it.'
            yield ValidationError((key,), f'"{key}" means nothing in mode "{file.mode}"', step)
        return
    if file.nodes and len(set(file.nodes)) != 2:
        yield ValidationError(("nodes",), "a mirror has two nodes", 'Write nodes = ["node1", "node2"].')
    elif file.nodes and file.default_primary and file.default_primary not in file.nodes:
        step = f"Its nodes are {' and '.join(file.nodes)}."
        yield ValidationError(("default_primary",), f'"{file.default_primary}" is not a node of this mirror', step)
    if not file.directories:
        step = 'Write directories = ["/srv/db"]; for an application without data use mode = "light".'
        yield ValidationError(("directories",), "nothing says which directories both nodes should have", step)
    for i, path in enumerate(file.directories):
        if not path.startswith("/") or ".." in path.split("/") or not path.strip("/"):
            yield ValidationError(
                ("directories", i), f'"{path[:60]}" is not a directory', 'Write one such as "/srv/db".'
            )
    for key, ids in (("user_ids", file.user_ids), ("group_ids", file.group_ids)):
        names: dict[int, str] = {}
        for name, number in ((name, number) for name, numbers in ids.items() for number in numbers):
            if (other := names.setdefault(number, name)) != name:
                step = "Give one of them another number on one node: farmd could not tell their files apart."
                yield ValidationError((key, name), f"{number} is a number of {other}, too", step)
    for i, pattern in enumerate(file.local):
        if not pattern.strip("/.") or "\0" in pattern or ".." in pattern.split("/"):
            step = 'Write one such as "/srv/cache" or "*.tmp".'
            yield ValidationError(("local", i), f"{pattern[:60]!r} is not a path or a pattern", step)
    if file.image and file.exclude:
        yield ValidationError(("exclude",), "nothing can be excluded from an image", 'Remove "exclude" or "image".')
    for i, pattern in enumerate(file.exclude):
        if (fault := exclusions.fault(pattern)) is not None:
            yield ValidationError(("exclude", i), fault, 'Write one such as "*.tmp" or "/cache".')


def _light_errors(file: ModuleFile) -> Iterator[ValidationError]:
    keys = ("floating", "priorities", "failback", "failback_delay", "hook", "route", "routing_rule")
    places: list[tuple[str | int, ...]] = [(key,) for key in keys if getattr(file, key)]
    places += [
        ("check", i, key) for i, one in enumerate(file.check) for key in ("weight", "elects") if getattr(one, key)
    ]
    for place in places if file.mode is not ModuleMode.LIGHT else ():
        yield ValidationError(
            place, f'"{place[-1]}" means nothing in mode "{file.mode}"', 'Add mode = "light", or remove it.'
        )
    if file.floating and file.rule:
        yield ValidationError(("rule", 0), "a floating VIP has all ports", 'Remove the rules, or "floating".')
    if file.failback_delay and not file.failback:
        yield ValidationError(("failback_delay",), "there is a delay but no failback", "Add failback = true.")
    for i, table in enumerate(file.check):
        if table.weight and (table.action or table.elects or table.when is CheckPhase.RUNNING):
            step = 'Remove "action", "elects" and "when", or the weight.'
            yield ValidationError(("check", i, "weight"), "a check with a weight only shifts the node's priority", step)
    for i, hook in enumerate(file.hook):
        if sum(map(bool, (hook.on, hook.instance, hook.group))) > 1:
            cause = 'a hook has only one of "on", "instance" and "group"'
            yield ValidationError(("hook", i), cause, 'With "on" it gets no arguments. Remove the others.')


def _balance_errors(file: ModuleFile) -> Iterator[ValidationError]:
    settings = {
        "balance": file.balance is Balance.LOAD,
        "access_log": bool(file.access_log),
        "move_connections": file.move_connections is not MoveConnections.HTTP,
    }
    for key, is_set in settings.items():
        if is_set and file.mode is not ModuleMode.FARM:
            step = "Remove it: one node has all clients."
            yield ValidationError((key,), f'"{key}" means nothing in mode "{file.mode}"', step)


def _proxy_errors(file: ModuleFile) -> Iterator[ValidationError]:
    if file.proxy is None:
        return
    if file.mode is not ModuleMode.FARM:
        yield ValidationError(("mode",), "a proxy runs on all nodes", 'Remove "mode".')
    if not file.rule:
        yield ValidationError(("proxy",), "the proxy has no port", "Add [[vip]], and a [[rule]] with port = 80.")
    for i, rule in enumerate(file.rule):
        if rule.protocol is not Protocol.TCP or len(rule.port) > 1:
            yield ValidationError(("rule", i), "a proxy serves single TCP ports", "Write a rule for each port.")


def _agent_errors(file: ModuleFile) -> Iterator[ValidationError]:
    names = [_agent(table).name for table in file.ocf]
    for i, table in enumerate(file.ocf):
        if names[i] in names[:i]:
            yield ValidationError(("ocf", i), f"two agents are named {names[i]}", 'Add name = "..." to one of them.')
        for key in ("parameters", "secret_files"):
            for name in getattr(table, key):
                if not re.fullmatch(r"[\w.-]+", name, re.ASCII):
                    cause, step = f'"{name[:60]}" cannot be a parameter', "Write its name as the agent's meta-data do."
                    yield ValidationError(("ocf", i, key, name), cause, step, EntryPart.KEY)
        for name in table.secret_files.keys() & table.parameters:
            yield ValidationError(
                ("ocf", i, "parameters", name), f'"{name}" is in secret_files, too', "Remove it here."
            )
        if not table.routes_vip:
            continue
        if file.mode is ModuleMode.FARM:
            cause = 'a provider routes a VIP to one node, but in mode "farm" all nodes serve'
            yield ValidationError(
                ("ocf", i, "routes_vip"), cause, 'Add mode = "light", or use the provider\'s load balancer.'
            )
        elif not (file.vip and (file.rule or file.floating)):
            step = "Add [[vip]], and a [[rule]] or floating = true."
            yield ValidationError(("ocf", i, "routes_vip"), "the module serves no VIP", step)
        for key in sorted({"action", "fall"} & table.model_fields_set):
            step = "Remove it: farmd repairs a route, and never restarts or moves the module for it."
            yield ValidationError(("ocf", i, key), f'"{key}" means nothing with routes_vip', step)


def _check_errors(file: ModuleFile) -> Iterator[ValidationError]:
    names: set[str] = set()
    for i, table in enumerate(file.check):
        given = [key for key in CHECK_KEYS if getattr(table, key) is not None]
        if len(given) != 1:
            what = f"has {' and '.join(given)}" if given else "does not say what to check"
            yield ValidationError(
                ("check", i), f"this check {what}", f"Give it exactly one of {', '.join(CHECK_KEYS)}."
            )
            continue
        key, target = given[0], str(getattr(table, given[0]))
        if wrong := _wrong_target(key, target):
            yield ValidationError(("check", i, key), f'"{key}" {wrong[0]}', wrong[1])
            continue
        for name, kinds in _ONLY_FOR.items():
            if name in table.model_fields_set and key not in kinds:
                yield ValidationError(
                    ("check", i, name), f'"{name}" means nothing for {key}', f"It is for {' and '.join(kinds)}."
                )
        if table.sets_weight and (file.mode is not ModuleMode.FARM or not file.rule):
            cause = '"sets_weight" is for a module whose clients all nodes share'
            yield ValidationError(("check", i, "sets_weight"), cause, 'Remove it, or use mode "farm" with a [[rule]].')
        if table.certificate is not None and target.startswith("http:"):
            yield ValidationError(
                ("check", i, "certificate"), "http:// has no certificate", "Write https://, or remove it."
            )
        check = _check(table, file)
        if (check.phase is CheckPhase.BEFORE) != (
            check.action is ModuleAction.WAIT
        ) and check.action is not ModuleAction.NONE:
            step = 'Use action = "wait" with when = "before", and another action with when = "running".'
            yield ValidationError(("check", i, "action"), f'"{check.action}" does not fit when = "{check.phase}"', step)
        if check.resource in names:
            yield ValidationError(
                ("check", i), f"two checks are named {check.resource}", 'Add name = "..." to one of them.'
            )
        names.add(check.resource)


def _wrong_target(key: str, target: str) -> tuple[str, str] | None:
    """What is wrong with a check's target, and the next step."""
    shown, wrong = f'is "{target[:60]}"', ""
    try:
        if key == "http":
            parts = urlsplit(target)
            if parts.scheme not in ("http", "https") or not parts.hostname or (parts.port or 1) < 1:
                wrong = f"{shown}, not a URL"
        elif key == "tcp":
            host_port(target)
        elif key == "dns":
            name, at, server = target.partition("@")
            if name and at:
                host_port(server, 53)
            else:
                wrong = f"{shown}, not a name and a server"
        elif key == "process":
            re.compile(target)
        elif key in ("ping", "address"):
            ip_address(target)
        elif key == "script" and (target.startswith("/") or ".." in target.split("/")):
            wrong = f"{shown}, outside of the module"
    except (re.error, RecursionError, OverflowError) as error:
        wrong = f"is not a regular expression: {error}"
    except ValueError as error:
        kind = {"http": "a URL", "process": "a regular expression"}.get(key, "an IP address")
        wrong = str(error) if key in ("tcp", "dns") else f"{shown}, not {kind}"
    return (wrong, _EXAMPLES[key]) if wrong else None


_EXAMPLES = {
    "http": 'Write one such as "http://192.0.2.1/health".',
    "tcp": 'Write one such as "192.0.2.1:80".',
    "dns": 'Write one such as "www.example.com@192.0.2.1".',
    "process": "Write a process's name.",
    "ping": 'Write one such as "192.0.2.1".',
    "address": 'Write one such as "192.0.2.1".',
    "script": "Put the script into the module's folder bin and write its name.",
}


def _rule_errors(file: ModuleFile) -> Iterator[ValidationError]:
    from farmd.config.module.failover_rules import RuleError, parse_rules

    try:
        parse_rules(file.failover, has_peer=file.mode is ModuleMode.MIRROR)
    except RuleError as error:
        line = file.failover.count("\n", 0, error.offset) + 1
        where = f" in line {line} of the rules" if "\n" in file.failover else ""
        yield ValidationError(("failover",), f"{error.cause}{where}", f"{error.next_step}.")
