# SPDX-License-Identifier: Apache-2.0
"""What a ready module adds to a module that exists already. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from farmd.config.edit import Append, Set, edit, values_of
from farmd.config.module.reader import MODULE_FILE, parse_module
from farmd.config.module.values import CheckKind, ModuleConfig, ModuleRule
from farmd.findings.catalogue.operations import MODULE_EXISTS


def extended(text: str, plan: str, file: Path) -> str:
    """Return the module.toml `text` with the new ports of `plan` and their checks. Nothing in it changes or goes.

    A module without shared paths also gets those of the plan. Raises Refused if the plan is for another application.
    """
    old = parse_module(text, file)
    new = parse_module(plan, file)
    if not _is_same_application(old, new):
        raise MODULE_EXISTS.error(module=old.name)
    planned = values_of(plan)
    edits = [Append(("vip",), {"address": str(vip)}) for vip in new.vips if vip not in old.vips]
    if not old.floating:  # That has all ports.
        edits += _new_ports(old, new, planned)
    if not old.shared:
        edits += [Append(("shared",), table) for table in planned.get("shared", ())]
    return edit(text, *edits, file=str(file))


def with_access_logs(text: str, paths: Sequence[str]) -> str:
    """Return the valid module.toml `text` with these access logs beside those that it names."""
    value = values_of(text).get("access_log", [])
    named = [value] if isinstance(value, str) else value
    new = [path for path in dict.fromkeys(paths) if path not in named]
    return edit(text, Set(("access_log",), [*named, *new]), file=MODULE_FILE) if new else text


def _is_same_application(old: ModuleConfig, new: ModuleConfig) -> bool:
    if old.pair or new.pair:  # A plan assumes a new mirror.
        return False
    if new.floating:  # It names no service: only its checks say what it is for.
        return old.floating and {one.target for one in new.checks} <= {one.target for one in old.checks}
    units = {unit.removesuffix(".service") for unit in old.services}
    return all(unit.removesuffix(".service") in units for unit in new.services)


def _new_ports(old: ModuleConfig, new: ModuleConfig, planned: dict[str, Any]) -> Iterator[Append]:
    """Yield rules for the ports that `old` lacks, and checks only for those: a person may have replaced the others."""
    ports = set()
    for rule, table in zip(new.rules, planned.get("rule", ()), strict=True):
        if not any(_covers(one, rule) for one in old.rules):
            ports.add(rule.ports[0])
            yield Append(("rule",), table | {"vip": str(rule.vip)} if set(old.vips) - {rule.vip} else table)
    checks = [one for one in new.checks if one.kind is not CheckKind.SERVICE]
    for check, table in zip(checks, planned.get("check", ()), strict=True):
        if (port := check.endpoint()[1]) in ports and all(one.target != check.target for one in old.checks):
            is_taken = any(one.name == check.name for one in old.checks)
            yield Append(("check",), table | {"name": f"port-{port}"} if is_taken else table)


def _covers(rule: ModuleRule, other: ModuleRule) -> bool:
    return (rule.vip, rule.protocol) == (other.vip, other.protocol) and other.ports[0] in rule.ports
