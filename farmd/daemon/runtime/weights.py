# SPDX-License-Identifier: Apache-2.0
"""Lowers this node's weights as far as features ask, and returns to the weights that people have set."""

from __future__ import annotations

import asyncio
import json
from typing import NamedTuple

from farmd.base.files.state_file import StateFile
from farmd.cluster.protocol.values.requests import SetWeight
from farmd.config.farm.values import FarmConfig
from farmd.daemon.policy.health import shared_groups
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, ControllerStatus, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.model.answers import WeightLimitData
from farmd.model.network.rules import Group
from farmd.model.runtime.events import EventType

_COMMAND_S = 0.3
"""A person's weight stands this long before it is lowered: the command succeeds only if it sees that weight."""


class WeightLimit(NamedTuple):
    """How much of its weight this node should have at most, and why. Only 0 % gives the weight 0."""

    percent: int
    reason: str

    def of(self, full: int) -> int:
        """Return the weight that this limit leaves of the weight `full`; at least 1, unless one of the two is 0."""
        return max(full * self.percent // 100, min(full, self.percent, 1))


class Lowered(NamedTuple):
    """A weight of this node that farmd has set, and not a person."""

    before: int
    """The weight that the view may have until the request is carried out."""
    weight: int
    full: int
    """The weight to return to."""


class OwnWeights(Controller):
    """The only writer of this node's weights in the groups that nodes share, besides people. The lowest limit counts.

    A weight that farmd has not asked for is a person's, and becomes the new ceiling.
    """

    name = "weight_limits"
    every_s = 1.0
    wakes_on = (EventType.REQUEST_DONE, EventType.WEIGHT_CHANGED)

    def __init__(self, config: FarmConfig, engine: EngineSupervisor, eligibility: Eligibility) -> None:
        super().__init__()
        self._config = config
        self._engine = engine
        self._eligibility = eligibility
        self._limits: dict[int, dict[str, WeightLimit]] = {group: {} for group in shared_groups(config)}
        self._file = StateFile[dict[str, Lowered]](config.state_dir / "lowered.json", {}, _decode)
        names = {config.groups[group].name for group in self._limits}
        self._lowered = {name: lowered for name, lowered in self._file.read().items() if name in names}
        self._paused_until_s = 0.0
        eligibility.subscribe(self.wake)

    def limit(self, group: int, name: str, limit: WeightLimit | None) -> None:
        """Set the limit called `name` on this node's weight in `group`. None or 100 % lifts it.

        Does nothing for a group whose clients the nodes do not share.
        """
        limits = self._limits.get(group, {})
        before = limits.pop(name, None)
        if limit is not None and limit.percent < 100:
            limits[name] = limit
        if limits.get(name) != before:
            self.wake()

    def ceiling(self, group: int, in_view: int) -> int:
        """Return the weight that administrators have set for this node in `group`.

        `in_view` is the node's weight in the view. It is the result, unless farmd itself has lowered the weight to it.
        """
        lowered = self._lowered.get(self._config.groups[group].name)
        return lowered.full if lowered is not None and in_view in (lowered.before, lowered.weight) else in_view

    async def step(self) -> StepResult:
        """Ask the engine to lower or restore this node's weight in each group where the limits call for that."""
        if not self._lowered and not any(self._limits.values()):
            return StepResult(again_s=UNTIL_WOKEN)
        report = await self._engine.report()
        # An old view, or a request under way, would make our own weight look like a person's, or undo a person's.
        is_current = report.started and report.has_lease and not report.is_asking
        if report.view is not None and is_current and self._engine.goes_by_our_config(report):
            for group in self._limits:
                await self._apply_limits(self._config.groups[group], report.view.weights[group][self._config.me.id])
        pause_s = self._paused_until_s - asyncio.get_running_loop().time()
        return StepResult(again_s=pause_s if pause_s > 0 else None)

    async def show(self) -> ControllerStatus:
        """Return this controller's status: for each group with a lowered weight, the weight, ceiling and reason."""
        data: list[WeightLimitData] = []
        for group, limits in self._limits.items():
            name = self._config.groups[group].name
            if limits and (lowered := self._lowered.get(name)):
                reason = min(limits.values()).reason
                data.append({"group": name, "weight": lowered.weight, "ceiling": lowered.full, "reason": reason})
        return ControllerStatus(data)

    async def _apply_limits(self, group: Group, now: int) -> None:
        """Ask the engine for the weight that the limits allow this node in `group`, if that differs from `now`.

        `now` is the node's weight in the view. A weight of 0 stays while the node is unhealthy in the group.

        A weight that farmd has not requested is an administrator's, and becomes the new ceiling after a short pause.
        """
        if not now and not (self._eligibility.are_met(group.index) or self._eligibility.is_last_resort(group.index)):
            return  # Clients that were sent away come back with the health, also after a restart of farmd.
        if (lowered := self._lowered.get(group.name)) and now not in (lowered.before, lowered.weight):
            self._save_lowered(group.name, None)
            self._paused_until_s = asyncio.get_running_loop().time() + _COMMAND_S
        if asyncio.get_running_loop().time() < self._paused_until_s:
            return
        full = self.ceiling(group.index, now)
        wanted = min((limit.of(full) for limit in self._limits[group.index].values()), default=full)
        self._save_lowered(group.name, None if now == wanted == full else Lowered(now, wanted, full))
        if wanted != now:
            await self._engine.request(SetWeight(self._config.me.id, wanted, group.index))

    def _save_lowered(self, name: str, lowered: Lowered | None) -> None:
        """Record the `lowered` weight of the group `name` on the disk, or forget it for None.

        The next farmd must be able to tell it from a weight that an administrator has set.
        """
        if self._lowered.get(name) == lowered:
            return
        self._lowered = {group_name: entry for group_name, entry in self._lowered.items() if group_name != name}
        if lowered is not None:
            self._lowered[name] = lowered
        self._file.try_write(self._lowered)


def _decode(text: str) -> dict[str, Lowered]:
    return {name: Lowered(*numbers) for name, numbers in json.loads(text).items()}
