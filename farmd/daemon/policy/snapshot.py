# SPDX-License-Identifier: Apache-2.0
"""The cluster at one moment, and who serves in it. Questions that need no configuration are `EngineReport`'s. Pure."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.values.requests import Request
from farmd.config.farm.values import FarmConfig, Member
from farmd.daemon.policy.prediction import Prediction
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The engine's `report` together with the `config` whose group numbers it uses."""

    config: FarmConfig
    report: EngineReport
    undo: FarmConfig | None = None
    """What farmd goes back to unless the last change is confirmed; None if no change waits for that."""
    movable: Collection[str] = ()
    """The groups whose modules would move to another node if this one were drained."""

    def predict(self, *requests: Request) -> Prediction | None:
        """Return the prediction of who would serve after `requests`, or None without a view."""
        if self.report.view is None:
            return None
        now = Prediction(self.config, self.report.view)
        return (now.after(*requests) if requests else now).with_unavailability(self.report)

    def serves(self, node: NodeId, group: int) -> bool:
        """Return whether the view gives `node` new clients of `group`."""
        return self.report.view is not None and self.report.view.weight(group, node) > 0

    def serving(self, group: int) -> list[Member]:
        """Return the nodes that get new clients of `group`."""
        return [member for member in self.config.nodes if self.serves(member.id, group)]

    def able(self, group: int) -> list[Member]:
        """Return the nodes that get new clients of `group`, and can also answer them."""
        return [
            member
            for member in self.serving(group)
            if self.report.unavailability(member.id, group) <= Unavailability.RECOVERING
        ]

    def others_serve(self, group: int) -> bool:
        """Return whether a node other than this one gets clients of `group`, and can answer them."""
        return any(member.id != self.config.me.id for member in self.able(group))

    def is_standby(self, node: NodeId, group: int) -> bool:
        """Return whether the module of `group` runs on one node at a time, and `node` has none of its clients."""
        return not self.serves(node, group) and self.config.groups[group].name in self.config.single
