# SPDX-License-Identifier: Apache-2.0
"""Decides what a rolling operation concerns on this node, and whether other nodes can take its clients. Pure."""

from __future__ import annotations

from farmd.config import stacks
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import CheckKind
from farmd.daemon.policy.health import shared_groups
from farmd.daemon.policy.snapshot import Snapshot
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.rolling import RollGroup
from farmd.modules.apps import layout


def on_all_nodes(config: FarmConfig) -> set[str]:
    """Return the names of the modules and groups that all nodes serve together."""
    shared = {config.groups[group].name for group in shared_groups(config)}
    return shared | {module.name for module in config.modules if not module.has_one_owner}


def concerned(config: FarmConfig, module: str, path: str) -> set[str]:
    """Return the names of the modules and groups whose clients feel a change of `module`, or of the shared `path`.

    The unused argument is "". The result includes the modules whose checks depend on an affected module.
    """
    owners = {
        candidate.name
        for candidate in config.modules
        if candidate.name == module or path in (shared_path.path for shared_path in candidate.shared)
    }
    owners |= {other.name for other in config.modules if other.application and other.application.name in owners}
    shared = {config.groups[group].name for group in shared_groups(config)}
    if path and not (owners & shared or stacks.stack_at(path) or layout.application_at(path)):
        # Any of them may serve these files.
        return owners | (on_all_nodes(config) - {module.name for module in config.modules if module.proxy})
    return owners | {
        dependent.name
        for dependent in config.modules
        if any(check.kind is CheckKind.MODULE and check.target in owners - config.single for check in dependent.checks)
    }


def group_state(now: Snapshot, group: int) -> RollGroup:
    """Return whether this node serves `group` and is healthy in it, and whether another node could relieve it."""
    me = now.config.me.id
    others = [node.id for node in now.config.nodes if node.id != me]
    return RollGroup(
        name=now.config.groups[group].name,
        serves=bool(now.report.bitmaps[group].own),
        is_well=_is_well(now, me, group),
        has_peers=any(now.config.weights[group].get(node) for node in others),
        has_relief=any(_can_relieve(now, node, group) for node in others),
    )


def canary_percent(now: Snapshot, group: int, ceiling: int, share_percent: int) -> int:
    """Return the percentage of its full weight that gives this node `share_percent` of the clients of `group`.

    `ceiling` is that full weight. The result is at least 1, and may exceed 100.
    """
    view = now.report.view
    others = sum(view.weight(group, node) for node in view.members - {now.config.me.id}) if view else 0
    return max(1, round(100 * others * share_percent / (100 - share_percent) / max(ceiling, 1)))


def _is_well(now: Snapshot, node: NodeId, group: int) -> bool:
    """Return whether `node` is healthy enough in `group` for a rolling operation.

    A node that serves although it lacks a listener counts as healthy: the other nodes lack one too.
    """
    worst = Unavailability.NO_LISTENER if now.serves(node, group) else Unavailability.RECOVERING
    return now.report.unavailability(node, group) <= worst


def _can_relieve(now: Snapshot, node: NodeId, group: int) -> bool:
    """Return whether `node` could take this node's clients of `group`: it is undrained, healthy, and has a weight."""
    view = now.report.view
    if view is None or node not in view.members - view.drained - view.lacking:
        return False
    return bool(view.weights[group][node]) and _is_well(now, node, group)
