# SPDX-License-Identifier: Apache-2.0
"""Builds a `ModuleConfig` from the tables of a `module.toml`. Only what depends on several keys is spelt out. Pure."""

from __future__ import annotations

import math
import re
from dataclasses import replace
from pathlib import Path as FilePath

from farmd.config import libvirt_guests
from farmd.config.keys import read_attributes
from farmd.config.module.check_kinds import CHECK_SYNTAX
from farmd.config.module.check_names import default_name, full_name, with_short_names
from farmd.config.module.schema import MAX_FALL, CheckTable, ModuleFile, OcfTable
from farmd.config.module.values import (
    CheckKind,
    CheckPhase,
    ModuleAction,
    ModuleCheck,
    ModuleConfig,
    ModuleMode,
    ModuleRoute,
    ModuleRule,
    OcfAgent,
    PairConfig,
    Safeguards,
    agent_checks,
    floating_rules,
    service_checks,
)
from farmd.config.shared_paths import with_releases
from farmd.model.network.rules import ports_text


def build_module(file: ModuleFile, folder: FilePath) -> ModuleConfig:
    """Return the module that the valid `file` in `folder` describes."""
    vips = tuple(vip.address for vip in file.vip)
    agents = tuple(map(build_agent, file.ocf))
    checks = [build_check(table, file) for table in file.check]
    checks = with_short_names(checks, [not table.name for table in file.check], file.failover)
    routes = [ModuleRoute(**read_attributes(table, ModuleRoute)) for table in file.route]
    routes += [ModuleRoute(**read_attributes(table, ModuleRoute, is_rule=True)) for table in file.routing_rule]
    releases = [table.value() for table in file.release]
    attributes = read_attributes(
        file,
        ModuleConfig,
        name=folder.name,
        folder=folder,
        vips=vips,
        rules=floating_rules(vips) if file.floating else _build_rules(file),
        checks=(*service_checks(file.services), *agent_checks(agents), *checks),
        guard=Safeguards(**read_attributes(file, Safeguards)),
        pair=PairConfig(**read_attributes(file, PairConfig)) if file.mode is ModuleMode.MIRROR else None,
        routes=tuple(routes),
        shared=tuple(with_releases(table.value(), releases) for table in file.shared),
        agents=agents,
        stated_keys=frozenset(file.model_fields_set),
    )
    return ModuleConfig(**attributes)


def _build_rules(file: ModuleFile) -> tuple[ModuleRule, ...]:
    rules = []
    for table in file.rule:
        name = f"{ports_text(table.port)}-{table.protocol}"
        for vip in [vip_table.address for vip_table in file.vip] if table.vip is None else [table.vip]:
            rules.append(ModuleRule(name, vip, table.protocol, table.port, table.affinity))
    return tuple(rules)


def usual_agent_name(agent: str) -> str:
    """Return the name of an OCF agent whose table has none, which is the agent's type."""
    return re.split("[:/]", agent)[-1].replace("+", "-")


def build_agent(table: OcfTable) -> OcfAgent:
    """Return the OCF agent that an `[[ocf]]` table describes."""
    return OcfAgent(**read_attributes(table, OcfAgent, name=table.name or usual_agent_name(table.agent)))


def usual_check(kind: CheckKind, target: str, interval_s: float | None, phase: CheckPhase | None) -> ModuleCheck:
    """Return a check with the defaults of its kind. `interval_s` and `phase` are None if the file leaves them out."""
    waits = CHECK_SYNTAX[kind].is_precondition if phase is None else phase is CheckPhase.BEFORE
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
        fall=CHECK_SYNTAX[kind].fall,
    )


def check_targets(table: CheckTable) -> dict[CheckKind, str]:
    """Return the targets that a `[[check]]` names, by their kind. A valid table has exactly one."""
    targets = {kind: getattr(table, syntax.key) for kind, syntax in CHECK_SYNTAX.items()}
    return {kind: target for kind, target in targets.items() if target is not None}


def build_check(table: CheckTable, file: ModuleFile) -> ModuleCheck:
    """Return the check that a `[[check]]` of `file` describes. Without `name`, it is named for its whole target."""
    [(kind, target)] = check_targets(table).items()
    # The service behind a floating VIP runs on every node, and is not farmd's to restart.
    has_application = file.services or not all(agent.routes_vip for agent in file.ocf)
    is_before = table.weight or table.elects or (file.floating and not has_application)
    usual = usual_check(kind, target, table.interval, table.when or (CheckPhase.BEFORE if is_before else None))
    if file.libvirt and usual.phase is CheckPhase.RUNNING:
        usual = replace(usual, fall=min(math.ceil(libvirt_guests.PATIENCE_S / usual.interval_s), MAX_FALL))
    attributes = read_attributes(
        table,
        ModuleCheck,
        name=table.name or full_name(kind, target),
        phase=usual.phase,
        # A restart makes no certificate younger, and clients are better served than not.
        action=table.action or (usual.action if table.certificate is None and not table.weight else ModuleAction.NONE),
        interval_s=usual.interval_s,
        timeout_s=table.timeout or usual.timeout_s,
        fall=table.fall or usual.fall,
    )
    return replace(usual, **attributes)
