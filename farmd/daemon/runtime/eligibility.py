# SPDX-License-Identifier: Apache-2.0
"""Collects the conditions that features report, and tells the engine which groups this node may serve."""

from __future__ import annotations

from collections.abc import Callable

from farmd.cluster.engine.calls import SetHealth
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.daemon.policy.eligibility import MET, Condition, decide, is_last_resort
from farmd.daemon.runtime.controller import Controller, ControllerStatus, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.model.answers import ConditionData
from farmd.model.cluster.nodes import Role
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.runtime.events import EventType


class Eligibility(Controller):
    """The only writer of the engine's health flags. It waits for nothing but the engine."""

    name = "conditions"
    wakes_on = (EventType.ENGINE_STARTED, EventType.ENGINE_LOST)
    """The events that cause a step, because a new engine takes every group for healthy."""

    def __init__(self, config: FarmConfig, engine: EngineSupervisor) -> None:
        super().__init__()
        self._config = config
        self._engine = engine
        self._conditions: dict[int, dict[str, Condition]] = {group.index: {} for group in config.groups}
        self._tolerated: dict[int, set[str]] = {group.index: set() for group in config.groups}
        self._vouched: set[int] = set()
        self._subscribers: list[Callable[[], None]] = []

    def report(self, group: int, name: str, condition: Condition) -> None:
        """Set the condition `name` of `group`. If its state has changed, the next step tells the engine.

        A feature must report its condition as unknown in its constructor, or a restart of farmd lifts it.
        """
        before = self._conditions[group].get(name)
        self._conditions[group][name] = condition
        if condition != MET:
            self._vouched.discard(group)
        if before is None or before.state is not condition.state:
            for on_met in self._subscribers if self.are_met(group) else ():
                on_met()
            self.wake()

    def skip_hold_down(self, group: int) -> None:
        """Let the clients of `group` return to this node without the usual waiting time after a failure.

        Has no effect unless all conditions of the group are met now, and lapses when one no longer is.
        """
        if self.are_met(group):
            self._vouched.add(group)

    def tolerate(self, group: int, name: str, is_tolerated: bool) -> None:
        """Set whether this node stays a last resort for `group` while the condition `name` is unmet."""
        if is_tolerated != (name in self._tolerated[group]):
            self._tolerated[group] ^= {name}
            self.wake()

    def is_last_resort(self, group: int, *, is_barred: bool = True) -> bool:
        """Return whether this node serves `group` only if no node is healthy: all its unmet conditions are tolerated.

        With `is_barred`, the node is not even a last resort so far, and the result is False while any condition is
        unknown.
        """
        return is_last_resort(self._conditions[group], self._tolerated[group], is_barred=is_barred)

    def subscribe(self, on_met: Callable[[], None]) -> None:
        """Call `on_met` whenever a group's last open condition becomes met."""
        self._subscribers.append(on_met)

    def are_met(self, group: int) -> bool:
        """Return whether all conditions of the group are met."""
        return all(condition == MET for condition in self._conditions[group].values())

    async def flush(self, report: EngineReport, *groups: int) -> None:
        """Send the changed health flags of `groups` to the engine now, instead of at the next step.

        This is for a caller whose next action must not overtake them. Does nothing on a witness, or if `report` is from
        another configuration. Raises FarmError.

        Calls may overlap: each sends what holds at that moment. If an old `report` hides a change, the step that the
        change has woken sends it.
        """
        me = self._config.me
        if me.role is Role.NODE and self._engine.goes_by_our_config(report):
            for group in groups:
                reported = report.unavailability(me.id, group)
                was_resort = group in report.last_resort
                is_resort = self.is_last_resort(group, is_barred=reported >= Unavailability.NOT_WELL and not was_resort)
                if change := decide(self._conditions[group].values(), reported, is_regraded=is_resort != was_resort):
                    is_planned = change.is_planned or group in self._vouched
                    await self._engine.call(SetHealth(group, not change.is_eligible, is_planned, is_resort))

    async def step(self) -> StepResult:
        """Send the health of all groups to the engine, retrying until its view uses our configuration."""
        report = await self._engine.report()
        await self.flush(report, *self._conditions)
        return StepResult(again_s=None if self._engine.goes_by_our_config(report) else 1.0)

    async def show(self) -> ControllerStatus:
        """Return all conditions of all groups. Whether a finding is also a problem is for its feature to say."""
        data: list[ConditionData] = [
            {
                "group": group.name,
                "name": name,
                "state": condition.state,
                "finding": condition.finding.as_problem() if condition.finding else None,
            }
            for group in self._config.groups
            for name, condition in self._conditions[group.index].items()
        ]
        return ControllerStatus(data)
