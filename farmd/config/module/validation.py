# SPDX-License-Identifier: Apache-2.0
"""Checks what the keys of a `module.toml` mean to each other. `schema` has checked each key by itself. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator

from farmd.config.app.values import data_folder, release_folder
from farmd.config.farm.schema import Table, normal_path
from farmd.config.keys import declared_keys
from farmd.config.mirror import exclusions
from farmd.config.module.building import build_agent, build_check, check_targets
from farmd.config.module.check_kinds import CHECK_SYNTAX
from farmd.config.module.failover_rules import RuleError, parse_rules
from farmd.config.module.schema import CheckTable, ModuleFile
from farmd.config.module.values import (
    CheckPhase,
    ModuleAction,
    ModuleMode,
)
from farmd.config.positions import EntryPart, ValidationError
from farmd.config.shared_paths import release_errors, shared_errors
from farmd.model.network.rules import Protocol

_STEP_BY_MODE = {
    ModuleMode.FARM.value: "Remove it: one node has all clients.",
    ModuleMode.LIGHT.value: 'Add mode = "light", or remove it.',
    ModuleMode.MIRROR.value: 'Add mode = "mirror", or remove it.',
}
"""The next step for a key that is allowed only in this mode."""


def validation_errors(file: ModuleFile) -> Iterator[ValidationError]:
    """Yield every error of `file`, each with its place."""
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
    yield from _mode_errors(file, file.mode)
    for i, table in enumerate(file.check):
        yield from _mode_errors(table, file.mode, "check", i)
    yield from _pair_errors(file)
    yield from _light_errors(file)
    yield from _proxy_errors(file)
    yield from _site_errors(file)
    yield from _application_errors(file)
    yield from _application_mirror_errors(file)
    if file.compose and (file.application or file.proxy):
        yield ValidationError(("compose",), "a stack is neither an application nor a proxy", "Make two modules.")
    if file.libvirt and (file.compose or file.vip):
        yield ValidationError(("libvirt",), "a guest has neither containers nor a VIP of farmd's", "Make two modules.")
    if file.allow_from is not None and (file.floating or file.libvirt):
        cause = "farmd does not know the ports of a floating VIP or of a guest"
        yield ValidationError(("allow_from",), cause, "Remove it, and choose the clients in a firewall.")
    if file.allow_from != [] and _has_redis_without_password(file):
        cause = "Redis runs without a password, so further clients could read and change everything"
        step = 'Set requirepass in Redis first. Then delete "--protected-mode no" from ExecStart in [settings].'
        yield ValidationError(("allow_from",) if file.allow_from else ("settings",), cause, step)
    for i, name in enumerate(file.uploads):
        if not (name.startswith("/") or file.application or file.compose):
            step = f'Write the whole path, such as "/srv/{name}".'
            yield ValidationError(("uploads", i), f'"{name[:60]}" is not an absolute path', step)
    yield from _check_errors(file)
    yield from _agent_errors(file)
    yield from _rule_errors(file)


def _mode_errors(table: Table, mode: ModuleMode, *place: str | int) -> Iterator[ValidationError]:
    for name, key in declared_keys(type(table)).items():
        if not key.modes or mode in key.modes or name not in table.model_fields_set:
            continue
        # Any key of a mirror shows that somebody expects replication. Other keys do no harm at their default.
        if ModuleMode.MIRROR in key.modes or getattr(table, name) != type(table).model_fields[name].default:
            cause = f'"{name}" means nothing in mode "{mode}"'
            yield ValidationError((*place, name), cause, _STEP_BY_MODE[key.modes[0]])


def _pair_errors(file: ModuleFile) -> Iterator[ValidationError]:
    if file.mode is not ModuleMode.MIRROR:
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
        if (fault := exclusions.pattern_fault(pattern)) is not None:
            yield ValidationError(("exclude", i), fault, 'Write one such as "*.tmp" or "/cache".')


def _light_errors(file: ModuleFile) -> Iterator[ValidationError]:
    if file.floating and file.rule:
        yield ValidationError(("rule", 0), "a floating VIP has all ports", 'Remove the rules, or "floating".')
    if file.failback_delay and not file.failback:
        yield ValidationError(("failback_delay",), "there is a delay but no failback", "Add failback = true.")
    for i, table in enumerate(file.check):
        if table.weight and (table.action or table.elects or table.when is CheckPhase.RUNNING):
            step = 'Remove "action", "elects" and "when", or the weight.'
            yield ValidationError(("check", i, "weight"), "a check with a weight only shifts the node's priority", step)
    for i, timer in enumerate(file.timer):
        earlier = file.timer[:i]
        if any(other.name == timer.name for other in earlier):
            yield ValidationError(("timer", i, "name"), f"two timers are named {timer.name}", "Rename one of them.")
        units = {unit.removesuffix(".service") for unit in (*file.services, *(other.service for other in earlier))}
        if timer.service.removesuffix(".service") in units or timer.service.endswith(".timer"):
            step = "Name a service that only this timer starts."
            yield ValidationError(("timer", i, "service"), f'"{timer.service}" cannot be the job of this timer', step)
    for i, hook in enumerate(file.hook):
        if sum(map(bool, (hook.on, hook.instance, hook.group))) > 1:
            cause = 'a hook has only one of "on", "instance" and "group"'
            yield ValidationError(("hook", i), cause, 'With "on" it gets no arguments. Remove the others.')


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


def _has_redis_without_password(file: ModuleFile) -> bool:
    """Return whether `file` has the command line that `module add` gives a Redis that only the nodes may reach."""
    commands = (settings.get("ExecStart", "") for settings in file.settings.values())
    return any(re.search(r" -::1 -\S+ --protected-mode no$", command) for command in commands)


def _site_errors(file: ModuleFile) -> Iterator[ValidationError]:
    if file.site is None:
        return
    if file.proxy:
        yield ValidationError(("site",), "a proxy cannot be a site", "Move [site] to the application's module.")
    site = file.site.value()
    if site.static_port == site.port or site.static_port > 65535:
        yield ValidationError(("site", "static"), "nginx needs a port of its own", 'Set another "static_port".')


def _application_errors(file: ModuleFile) -> Iterator[ValidationError]:
    """Yield the errors of an application's main module, which an edit may have robbed of what its deployments need."""
    if file.application is None or file.mode is ModuleMode.LIGHT:
        return
    folder = str(release_folder(file.application.name))
    step = "Put it back. To end the application, run `farmctl module remove`."
    if file.site is None:
        yield ValidationError(("application",), "an application needs its [site]", step)
    if not any(table.value().path == folder and not table.auto for table in file.shared):
        yield ValidationError(("application",), f'an application needs [[shared]] for {folder}, without "auto"', step)
    for table_name, tables in (("shared", file.shared), ("release", file.release)):
        for i, table in enumerate(tables):
            for key in sorted(table.model_fields_set & {"reload_command", "prepare_command", "migrate_command"}):
                if normal_path(table.model_dump()["path"]) == folder:
                    cause = f'an application has no "{key}"'
                    yield ValidationError((table_name, i, key), cause, "Write its commands into farm-app.toml.")


def _application_mirror_errors(file: ModuleFile) -> Iterator[ValidationError]:
    """Yield the errors in the keys of other modes that only an application with `data` may have in mode `mirror`."""
    application, is_mirror = file.application, file.mode is ModuleMode.MIRROR
    if application and (application.data or is_mirror):
        folder = str(data_folder(application.name))
        if not (application.data and is_mirror and file.directories[:1] == [folder]):
            cause = f'an application has all or none of "data", mode "mirror" and the directory {folder}'
            yield ValidationError(("application",), cause, 'Put them back. "data" in farm-app.toml decides on them.')
        return
    for name, is_set, mode in (("site", file.site, ModuleMode.FARM), ("timer", file.timer, ModuleMode.LIGHT)):
        if is_set and file.mode is not mode:
            yield ValidationError((name,), f'"{name}" means nothing in mode "{file.mode}"', _STEP_BY_MODE[mode])


def _agent_errors(file: ModuleFile) -> Iterator[ValidationError]:
    names = [build_agent(table).name for table in file.ocf]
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
        targets = check_targets(table)
        if len(targets) != 1:
            given = " and ".join(CHECK_SYNTAX[kind].key for kind in targets)
            cause = f"this check has {given}" if given else "this check does not say what to check"
            known = ", ".join(syntax.key for syntax in CHECK_SYNTAX.values())
            yield ValidationError(("check", i), cause, f"Give it exactly one of {known}.")
            continue
        [(kind, target)] = targets.items()
        syntax = CHECK_SYNTAX[kind]
        try:
            syntax.check_target(target)
        except ValueError as error:
            yield ValidationError(("check", i, syntax.key), f'"{syntax.key}" {error}', syntax.next_step)
            continue
        for name, key in declared_keys(CheckTable).items():
            if key.checks and name in table.model_fields_set and syntax.key not in key.checks:
                step = f"It is for {' and '.join(key.checks)}."
                yield ValidationError(("check", i, name), f'"{name}" means nothing for {syntax.key}', step)
        if table.sets_weight and (file.mode is not ModuleMode.FARM or not (file.rule or file.site)):
            cause = '"sets_weight" is for a module whose clients all nodes share'
            yield ValidationError(("check", i, "sets_weight"), cause, 'Remove it, or use mode "farm" with a [[rule]].')
        if table.certificate is not None and target.startswith("http:"):
            yield ValidationError(
                ("check", i, "certificate"), "http:// has no certificate", "Write https://, or remove it."
            )
        check = build_check(table, file)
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


def _rule_errors(file: ModuleFile) -> Iterator[ValidationError]:
    try:
        parse_rules(file.failover, has_peer=file.mode is ModuleMode.MIRROR)
    except RuleError as error:
        line = file.failover.count("\n", 0, error.offset) + 1
        where = f" in line {line} of the rules" if "\n" in file.failover else ""
        yield ValidationError(("failover",), f"{error.cause}{where}", f"{error.next_step}.")
