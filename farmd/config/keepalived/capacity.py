# SPDX-License-Identifier: Apache-2.0
"""Refuses an import that has more than a cluster can hold."""

from __future__ import annotations

from collections.abc import Iterable

from farmd.config.farm.values import FarmConfig
from farmd.config.keepalived.statements import ConfStatement
from farmd.config.module.values import ModuleConfig
from farmd.model.network.rules import MAX_GROUPS, MAX_RULES, MAX_SHARED_GROUPS, MAX_VIPS


def refuse_excess(modules: Iterable[tuple[ModuleConfig, ConfStatement]], cluster: FarmConfig | None) -> None:
    """Raise ConfigError if the imported `modules` exceed a limit, such as that of VIPs, rules, groups or checks.

    Each module comes with its statement in keepalived.conf, and the error points at the first that does not fit. What
    the existing `cluster` has counts, too; None means an empty cluster.
    """
    from farmd.config.module.schema import MAX_CHECKS, MAX_ROUTES

    vips = set(cluster.vips if cluster else ())
    rules = {(rule.vip, rule.protocol, rule.ports) for rule in cluster.rules} if cluster else set()
    groups = {group.name for group in cluster.groups} if cluster else {"default"}
    shared = groups.difference(cluster.single if cluster else ())
    for module, statement in modules:
        vips.update(module.vips)
        rules.update((rule.vip, rule.protocol, rule.ports) for rule in module.rules)
        groups.add(module.name)
        if not module.has_one_owner:
            shared.add(module.name)
        split = "Divide the file between two clusters."
        # One group is the default one, and one check is the take-over's.
        for number, most, what, step in (
            (len(vips), MAX_VIPS, "VIPs in a cluster", split),
            (len(rules), MAX_RULES, "rules in a cluster", split),
            (len(groups) - 1, MAX_GROUPS - 1, "modules in a cluster", "Put instances into sync groups."),
            (
                len(shared) - 1,
                MAX_SHARED_GROUPS - 1,
                "farms in a cluster",
                "Give virtual servers equal weights and checks.",
            ),
            (len(module.checks), MAX_CHECKS - 1, "checks in a module", "Let one script do several of them."),
            (len(module.routes), MAX_ROUTES, "routes and rules in a module", "Leave them to a routing daemon."),
        ):
            if number > most:
                raise statement.line.error(f"this makes {number} {what}, and the most is {most}", step)
