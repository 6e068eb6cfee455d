# SPDX-License-Identifier: Apache-2.0
"""The cluster at one moment, and who serves in it. Questions that need no configuration are `EngineReport`'s. Pure."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.values.requests import Request
from farmd.config.farm.values import FarmConfig, Member
from farmd.daemon.policy.prediction import Prediction
from farmd.model.nodes import NodeId
from farmd.model.unavailability import Unavailability


@dataclass(frozen=True, slots=True)
class Snapshot:
    """`report` numbers its groups as `config` does."""

    config: FarmConfig
    report: EngineReport
    undo: FarmConfig | None = None
    """What farmd goes back to unless the last change is confirmed; None if no change waits for that."""
    movable: Collection[str] = ()
    """The groups whose modules would move to another node if this one were drained."""

    def predict(self, *requests: Request) -> Prediction | None:
        """Who would serve after these requests. None without a view."""
        if self.report.view is None:
            return None
        now = Prediction(self.config, self.report.view)
        return (now.after(*requests) if requests else now).knowing(self.report)

    def serves(self, node: NodeId, group: int) -> bool:
        """Whether the view gives `node` new clients of `group`."""
        return self.report.view is not None and self.report.view.weight(group, node) > 0

    def serving(self, group: int) -> list[Member]:
        """The nodes that get new clients of `group`."""
        return [member for member in self.config.nodes if self.serves(member.id, group)]

    def able(self, group: int) -> list[Member]:
        """Those of `serving` that can answer their clients."""
        return [
            one for one in self.serving(group) if self.report.unavailability(one.id, group) <= Unavailability.RECOVERING
        ]

    def others_serve(self, group: int) -> bool:
        """Whether another node than this one has clients of the group, or could have them at once."""
        return any(member.id != self.config.me.id for member in self.able(group))

    def is_standby(self, node: NodeId, group: int) -> bool:
        """Whether the group's module runs on one node at a time, and `node` has no clients."""
        return not self.serves(node, group) and self.config.groups[group].name in self.config.single
