# SPDX-License-Identifier: Apache-2.0
"""The cluster at one moment, and who serves in it. Questions that need no configuration are `EngineReport`'s. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig, Member
from farmd.model.hindrance import Hindrance
from farmd.model.nodes import NodeId


@dataclass(frozen=True, slots=True)
class Snapshot:
    """`report` numbers its groups as `config` does."""

    config: FarmConfig
    report: EngineReport

    def serves(self, node: NodeId, group: int) -> bool:
        """Whether the view gives `node` new clients of `group`."""
        return self.report.view is not None and self.report.view.weight(group, node) > 0

    def serving(self, group: int) -> list[Member]:
        """The nodes that get new clients of `group`."""
        return [member for member in self.config.nodes if self.serves(member.id, group)]

    def able(self, group: int) -> list[Member]:
        """Those of `serving` that can answer their clients."""
        return [one for one in self.serving(group) if self.report.hindrance(one.id, group) <= Hindrance.RECOVERING]

    def others_serve(self, group: int) -> bool:
        """Whether another node than this one has clients of the group, or could have them at once."""
        return any(member.id != self.config.me.id for member in self.able(group))

    def is_standby(self, node: NodeId, group: int) -> bool:
        """Whether the group's module runs on one node at a time, and `node` has no clients."""
        return not self.serves(node, group) and self.config.groups[group].name in self.config.single
