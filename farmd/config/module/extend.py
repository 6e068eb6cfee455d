# SPDX-License-Identifier: Apache-2.0
"""Merges what a template would generate into a module that exists already. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from farmd.base.findings.catalogue.operations import MODULE_EXISTS
from farmd.base.findings.catalogue.restoring import TEMPLATE_HAS_NO_DATA
from farmd.config.edit import Append, Remove, Set, edit, values_of
from farmd.config.farm.schema import FarmFile
from farmd.config.module.reader import MODULE_FILE, parse_module
from farmd.config.module.values import TLS, CheckKind, ModuleConfig, ModuleMode, ModuleRule
from farmd.config.schema_errors import read_shape
from farmd.config.shared_paths import overlap
from farmd.model.network.rules import Affinity, Protocol


def extended(text: str, plan: str, file: Path) -> str:
    """Return the module.toml `text` with the additions from `plan`, a template's module.toml. Nothing is removed.

    Raises Refused if the plan is for another application.
    """
    old = parse_module(text, file)
    new = parse_module(plan, file)
    if not _is_same_application(old, new):
        raise MODULE_EXISTS.error(module=old.name)
    planned = values_of(plan)
    edits: list[Append | Set] = [Append(("vip",), {"address": str(vip)}) for vip in new.vips if vip not in old.vips]
    if not old.floating:  # That has all ports.
        edits += _new_ports(old, new, planned)
    # They start after the others: appending keeps the comments in the list.
    edits += [Append(("services",), unit) for unit in new.services if not _has_unit(old, unit)]
    edits += _new_in_shared(old, new)
    if old.proxy and new.proxy and new.proxy.lines and not old.proxy.lines and len(new.rules) > len(old.rules):
        edits.append(Set(("proxy", "lines"), new.proxy.lines))  # The redirect to a new HTTPS port.
    if old.proxy and new.proxy and new.proxy.module and not old.proxy.module:
        edits.append(Set(("proxy", "to"), planned["proxy"]["to"]))
    if new.allow_from is not None:
        allowed = tuple(dict.fromkeys((*(old.allow_from or ()), *new.allow_from)))
        edits += [Set(("allow_from",), list(allowed))] if allowed != old.allow_from else []
    handshakes = {check.target for check in new.checks if check.speaks == TLS}
    for i, table in enumerate(values_of(text).get("check", ())):
        if table.get("tcp") in handshakes and "speaks" not in table:
            edits.append(Set(("check", i, "speaks"), TLS))
    for table in planned.get("shared", ()):
        if not any(overlap(Path(table["path"]), Path(shared.path)) for shared in old.shared):
            edits.append(Append(("shared",), table))
    text = with_uploads(edit(text, *edits, file=str(file)), new.uploads)
    return with_access_logs(text, list(map(str, new.access_logs)))


def with_access_logs(text: str, paths: Sequence[str]) -> str:
    """Return the valid module.toml `text` with these access logs beside those that it names."""
    value = values_of(text).get("access_log", [])
    named = [value] if isinstance(value, str) else value
    new = [path for path in dict.fromkeys(paths) if path not in named]
    return edit(text, Set(("access_log",), [*named, *new]), file=MODULE_FILE) if new else text


def with_uploads(text: str, folders: Sequence[str]) -> str:
    """Return the valid module.toml `text` with these upload `folders` beside those that it names."""
    named = values_of(text).get("uploads", [])
    new = [folder for folder in dict.fromkeys(folders) if folder not in named]
    return edit(text, Set(("uploads",), [*named, *new]), file=MODULE_FILE) if new else text


def with_affinity(text: str, affinity: Affinity | None) -> str:
    """Return the valid module.toml `text` with `affinity` in all its rules, except those with `packet-id`.

    Returns `text` unchanged if `affinity` is None.
    """
    edits = []
    for i, rule in enumerate(values_of(text).get("rule", ()) if affinity else ()):
        if rule.get("affinity", Affinity.CLIENT_IP) not in (affinity, Affinity.PACKET_ID):
            edits.append(Set(("rule", i, "affinity"), str(affinity)))
    return edit(text, *edits, file=MODULE_FILE)


def with_data_settings(text: str, module: str, ack: str | None, backup: Mapping[str, object]) -> str:
    """Return the valid module.toml `text` of `module` with `ack`, and with `backup` as its `[backup]` table.

    A setting that is None or empty stays as it is. Raises BadRequest if one is given, and the module has no mirror.
    """
    written = values_of(text)
    if (ack or backup) and written.get("mode") != ModuleMode.MIRROR:
        raise TEMPLATE_HAS_NO_DATA.error(module=module, key="ack" if ack else "[backup]")
    table = written.get("backup", {})
    edits: list[Set | Remove] = [Set(("ack",), ack)] if ack and written.get("ack") != ack else []
    edits += [Set(("backup", key), value) for key, value in backup.items() if table.get(key) != value]
    edits += [Remove(("backup", key)) for key in table if backup and key not in backup]
    return edit(text, *edits, file=MODULE_FILE)


def affinity_of(module: ModuleConfig) -> Affinity | None:
    """Return the affinity that all of a module's TCP rules have, if there is one."""
    affinities = {rule.affinity for rule in module.rules if rule.protocol is Protocol.TCP}
    return affinities.pop() if len(affinities) == 1 else None


def inherited_affinity(farm_toml: str, module: ModuleConfig) -> Affinity | None:
    """Return the affinity that is written in those TCP rules of `farm_toml` which `module` replaces.

    Returns None if they name no affinity, or different ones.
    """
    taken = {(rule.vip, rule.ports) for rule in module.rules if rule.protocol is Protocol.TCP}
    affinities = set()
    for rule in read_shape(FarmFile, farm_toml, Path("farm.toml")).rule:
        if rule.protocol is Protocol.TCP and (rule.vip, rule.port) in taken and "affinity" in rule.model_fields_set:
            affinities.add(rule.affinity)
    return affinities.pop() if len(affinities) == 1 else None


def _is_same_application(old: ModuleConfig, new: ModuleConfig) -> bool:
    """Return whether the planned module `new` is for the same application as `old`, so that it may extend `old`."""
    if old.pair or new.pair:  # A plan assumes a new mirror.
        return False
    if old.proxy and new.proxy:
        targets = {(proxy.module, proxy.port) for proxy in (old.proxy, new.proxy) if proxy.module}
        return len(targets) < 2
    if new.floating:  # It names no service: only its checks say what it is for.
        return old.floating and {check.target for check in new.checks} <= {check.target for check in old.checks}
    return all(_has_unit(old, unit) for unit in new.services[-1:])  # Those before it are its backends.


def _has_unit(module: ModuleConfig, unit: str) -> bool:
    return unit.removesuffix(".service") in {service.removesuffix(".service") for service in module.services}


def _new_in_shared(old: ModuleConfig, new: ModuleConfig) -> Iterator[Append | Set]:
    """Yield edits that add the exclusions and reload commands of `new` to the shared paths of `old`.

    A command that a person wrote stays as it is.
    """
    planned = {shared.path: shared for shared in new.shared}
    for i, existing in enumerate(old.shared):
        wanted = planned.get(existing.path, existing)
        yield from (
            Append(("shared", i, "exclude"), pattern) for pattern in wanted.exclude if pattern not in existing.exclude
        )
        if _commands(existing.reload) < _commands(wanted.reload):
            yield Set(("shared", i, "reload_command"), wanted.reload)


def _commands(line: str) -> set[str]:
    return set(filter(None, line.split(" && ")))


def _new_ports(old: ModuleConfig, new: ModuleConfig, planned: dict[str, Any]) -> Iterator[Append]:
    """Yield edits that add rules for the ports of `new` that `old` lacks, and checks for those ports and for new sites.

    `planned` is the parsed TOML of `new`, from which the tables are copied. The checks of the other ports are not
    added: a person may have replaced them.
    """
    ports = set()
    for rule, table in zip(new.rules, planned.get("rule", ()), strict=True):
        if not any(_covers(old_rule, rule) for old_rule in old.rules):
            ports.add(rule.ports[0])
            yield Append(("rule",), table | {"vip": str(rule.vip)} if set(old.vips) - {rule.vip} else table)
    checks = [] if new.proxy else [new_check for new_check in new.checks if new_check.kind is not CheckKind.SERVICE]
    # A check of a site's certificate stops nothing, so it does not replace one of the site.
    sites = {
        (old_check.host or old_check.endpoint()[0], old_check.endpoint()[1], not old_check.certificate_s)
        for old_check in old.checks
    }
    for check, table in zip(checks, planned.get("check", ()), strict=True):
        port = check.endpoint()[1]
        if check.host:
            is_new = (check.host, port, not check.certificate_s) not in sites
        else:
            is_new = port in ports and all(old_check.target != check.target for old_check in old.checks)
        if is_new:
            is_taken = any(old_check.name == check.name for old_check in old.checks)
            other_name = f"site-{check.name}" if check.host else f"port-{port}"
            yield Append(("check",), table | {"name": other_name} if is_taken else table)


def _covers(rule: ModuleRule, other: ModuleRule) -> bool:
    """Return whether `rule` has the VIP, the protocol and the first port of `other`."""
    return (rule.vip, rule.protocol) == (other.vip, other.protocol) and other.ports[0] in rule.ports
