# SPDX-License-Identifier: Apache-2.0
"""Tells the farm which modules are not healthy on this node, so that other nodes serve their clients.

That makes only the module's own group unavailable (`farmd.cluster.protocol.memory.fitness`): other groups are
not touched, no connection is reset, and a node whose application comes and goes waits before it gets clients again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.modules import MODULE_NOT_SERVING
from farmd.base.tasks import Tasks
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.values.requests import SetWeight
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import AllFail, ModuleConfig
from farmd.daemon.policy.eligibility import MET, MODULE, unmet
from farmd.daemon.policy.snapshot import Snapshot
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.weights import OwnWeights, WeightLimit
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.runtime.events import EventType, ModuleEventType
from farmd.modules.kinds.choosing import workload_of
from farmd.modules.outside import EmitAbout
from farmd.status.stories.book import ON_PURPOSE, SUSPENDED, UNCHECKED

if TYPE_CHECKING:
    from farmd.daemon.modules.on_mirrors.pair import PrimaryStandby

_STEPS = 4
"""A slow start gives a node its share back in this many steps."""
_WHOLE = 100
"""The weight of a group's only owner. Any number above 0 would do."""


@dataclass(frozen=True, slots=True)
class _Intent:
    """Whether a module on this node wants clients."""

    module: ModuleConfig
    serves: bool
    since_s: float | None = None
    """When the module became healthy again (the event loop's clock). None if it is unhealthy, or has never failed."""


class ModuleShares(Controller):
    """Tracks whether each module of this node wants clients, and tells the engine."""

    name = "shares"
    every_s = 1.0
    """The pause between steps. They repeat because a new engine may have started."""
    wakes_on = (EventType.SHARE_DOUBTED,)
    """After this event the engine waits for farmd to vouch for this node's share of a mirror's clients."""

    def __init__(
        self,
        config: FarmConfig,
        engine: EngineSupervisor,
        eligibility: Eligibility,
        weights: OwnWeights,
        pairs: Mapping[str, PrimaryStandby],
        emit: EmitAbout,
        note_others: Callable[[str, bool], None],
    ) -> None:
        """Prepare to tell the engine which modules on this node want clients.

        `pairs` has the placements of the mirror modules, by name. `note_others` is called with the name of a module
        that runs on all nodes, and whether another node serves it.
        """
        super().__init__()
        self._config, self._note_others = config, note_others
        self._engine = engine
        self._eligibility = eligibility
        self._weights = weights
        self._pairs = pairs
        self.yielded: set[str] = set()
        """The modules whose clients this node leaves to a second primary."""
        self.is_suspended: Callable[[str], bool] = lambda _: False
        """Says whether a maintenance keeps the module of this name stopped."""
        self._emit_about = emit
        self._groups = {group.name: group.index for group in config.groups}
        self._tasks = Tasks()
        self._taking: set[int] = set()
        """Groups for which a `_take_clients` task runs now."""
        self._intents: dict[str, _Intent] = {}
        self._begun: set[str] = set()
        eligibility.subscribe(self.wake)  # The weight must come back with the health.

    def set_serving(self, module: ModuleConfig, serves: bool, reason: str, *, is_commanded: bool) -> None:
        """Record whether this node `serves` the clients of `module`, log the `reason`, and report the module's health.

        `is_commanded` says that a command has stopped the module, so that this counts as no failure.
        """
        if module.name in self._groups:
            if module.name in self._begun:  # Else farmd has just begun, and no clients have moved.
                text = "takes its share of the clients" if serves else f"gives its clients away: {reason}"
                more = {UNCHECKED: True} if serves and workload_of(module).is_unchecked() else {}
                more |= {ON_PURPOSE: True} if is_commanded and not serves else {}
                more |= {SUSPENDED: True} if self.is_suspended(module.name) else {}
                self._emit_about(module.name, ModuleEventType.SHARE, text, cause=reason, serves=serves, **more)
            since_s = asyncio.get_running_loop().time() if module.name in self._intents and serves else None
            self._intents[module.name] = _Intent(module, serves, since_s)
            self.wake()
            if not module.has_one_owner:
                failing = unmet(MODULE_NOT_SERVING(module=module.name, cause=reason), is_planned=is_commanded)
                self._eligibility.report(self._groups[module.name], MODULE, MET if serves else failing)
        elif serves and module.name in self._begun:  # No share to take, but the failure's story needs an end.
            self._emit_about(module.name, ModuleEventType.SHARE, "is healthy", cause=reason, serves=True)
        self._begun.add(module.name)

    def after_run(self) -> None:
        """Cancel the tasks that are still taking over mirror modules' clients, once this controller has stopped."""
        self._tasks.cancel()

    async def step(self) -> StepResult:
        """Bring the engine's weights and health flags in line with what each module wants."""
        if not self._intents:
            return StepResult(again_s=UNTIL_WOKEN)
        if self._engine.goes_by_our_config(report := await self._engine.report()):
            for name, intent in tuple(self._intents.items()):  # More modules may begin meanwhile.
                await self._apply_intent(self._groups[name], intent, report)
        return StepResult()

    async def _apply_intent(self, group: int, intent: _Intent, report: EngineReport) -> None:
        """Make the engine follow `intent`, which says whether a module on this node wants the clients of `group`.

        For a module on all nodes, send its health and limit its weight; for a mirror module, take or give up the
        clients. A single instance is left alone. `report` is the engine's current report.
        """
        if intent.module.has_one_owner:
            if intent.module.pair is not None:
                await self._apply_mirror_intent(group, intent, report)
            return
        self._note_others(intent.module.name, Snapshot(self._config, report).others_serve(group))
        me = self._config.me.id
        is_unavailable = report.unavailability(me, group) is Unavailability.NOT_WELL
        if is_unavailable and not self._eligibility.are_met(group):  # So that `when_all_fail` holds for each condition.
            intent = replace(intent, serves=False)
        await self._eligibility.flush(report, group)
        if report.view is not None:
            is_last = is_unavailable and bool(report.view.weight(group, me))
            self._weights.limit(group, MODULE, self._limit(intent, is_last=is_last))

    async def _apply_mirror_intent(self, group: int, intent: _Intent, report: EngineReport) -> None:
        """Give up this node's weight in a mirror module's `group`, or take all its clients, as `intent` wants.

        Taking runs as a background task, because it first asks the register, which may be slow.
        """
        wants_clients = self._wants_clients(intent.module.name)
        if not wants_clients or not owner_weights(self._config, report, group, serves=True):
            self.yielded.discard(intent.module.name)
        if not wants_clients:
            await own_group(self._engine, self._config, report, group, False)
        elif group not in self._taking and owner_weights(self._config, report, group, serves=True):
            self._taking.add(group)
            task = self._tasks.start(self._take_clients(group, intent.module.name))
            task.add_done_callback(lambda _: self._taking.remove(group))

    def _wants_clients(self, name: str) -> bool:
        """Return whether this node should own the group of the mirror module `name`."""
        intent = self._intents[name]
        return self._pairs[name].runs if workload_of(intent.module).is_fenced_by_group else intent.serves

    async def _take_clients(self, group: int, name: str) -> None:
        """Take the clients of the mirror module `name`, unless the register says that the peer has taken over.

        Without that check: 1. This primary is cut off, and the peer takes over. 2. This node is back in the view before
        its mirror has heard of that, takes the clients back, and answers them with old data.
        """
        is_replaced: bool | None = None
        with suppress(FarmError):
            is_replaced = await self._pairs[name].readiness.is_replaced()
        with suppress(FarmError):
            report = await self._engine.report()
            if not self._engine.goes_by_our_config(report):
                return
            if is_replaced is None:  # The register is away. Go by the view, so that a database can still restart.
                is_replaced = Snapshot(self._config, report).others_serve(group) or _is_doubted(
                    self._config, report, group
                )
            is_replaced = is_replaced or await self._yields_to_rival(group, name, report)
            if not is_replaced and self._wants_clients(name):
                await own_group(self._engine, self._config, report, group, True)
                if not self._wants_clients(name):  # The module failed meanwhile: give the clients back at once.
                    self.wake()

    async def _yields_to_rival(self, group: int, name: str, report: EngineReport) -> bool:
        """Return whether the clients of the mirror module `name` must stay with the peer, which is primary too.

        The answer is remembered in `yielded`, and holds while the peer's farmd restarts. Otherwise two primaries would
        take the clients of `group` by turns, and each replica would get a part of their commits.
        """
        has_none = report.view is not None and not report.view.weight(group, self._config.me.id)
        are_served = Snapshot(self._config, report).others_serve(group)
        if has_none and are_served and name in self.yielded:
            return True  # Do not ask again: the other node's farmd may be restarting.
        are_there = has_none and (name in self.yielded or are_served)
        if are_there and await self._pairs[name].has_rival() and self._wants_clients(name):
            self.yielded.add(name)
        else:
            self.yielded.discard(name)
        return name in self.yielded

    def _limit(self, intent: _Intent, *, is_last: bool) -> WeightLimit | None:
        """Return the limit on this node's weight for a module's `intent`, or None for no limit.

        The limit rises in steps during a slow start. It is 0 if the module is unhealthy, is configured to refuse
        clients when all nodes fail, and this node `is_last`: it still has clients because no node is healthy.
        """
        module = intent.module
        if not intent.serves:
            # If all nodes are unavailable, clients stay where they are. Weight 0 sends them away even then.
            refuses = is_last and module.when_all_fail is AllFail.REFUSE
            return WeightLimit(0, "the module is healthy on no node") if refuses else None
        if intent.since_s is None or not module.slow_start_s:
            return None
        step = int(_STEPS * (asyncio.get_running_loop().time() - intent.since_s) / module.slow_start_s) + 1
        return WeightLimit(100 * step // _STEPS, "the application warms up")


async def own_group(
    engine: EngineSupervisor, config: FarmConfig, report: EngineReport, group: int, serves: bool, weight: int = _WHOLE
) -> None:
    """Ask the engine to make this node the only owner of `group`, with `weight`, if it `serves`; else to give it up.

    Nothing is requested without a lease, or if the view in `report` is so already; see `owner_weights`. All requests go
    out at once, so that one view can hold them all.
    """
    wanted = owner_weights(config, report, group, serves=serves, own=weight).items()
    requests = (engine.request(SetWeight(member, weight, group)) for member, weight in wanted)
    await asyncio.gather(*requests)


def owner_weights(
    config: FarmConfig, report: EngineReport, group: int, *, serves: bool, own: int = _WHOLE
) -> dict[NodeId, int]:
    """Return the weights to request, by node, in a `group` that one node serves alone; only those that must change.

    If this node `serves`, it takes the weight `own`, and all others get 0. Otherwise it only gives up its own weight.
    Without a lease it asks for nothing: its view may be old, and another node may have taken over. If the engine doubts
    the view, this node asks for the weight that it has: that is how it vouches (`farmd.cluster.protocol.vouching`).
    """
    view, me = report.view, config.me.id
    if view is None or me not in view.members or not report.has_lease:
        return {}
    wanted = {node.id: 0 for node in config.nodes if serves and node.id != me} | {me: own if serves else 0}
    vouched = {me: own} if serves and _is_doubted(config, report, group) else {}
    return {member: weight for member, weight in wanted.items() if view.weights[group][member] != weight} | vouched


def _is_doubted(config: FarmConfig, report: EngineReport, group: int) -> bool:
    """Return whether the started view gives this node a mirror's clients, but the engine does not let them in."""
    is_ours = report.view is not None and report.started and bool(report.view.share(group, config.me.id))
    return is_ours and group in config.replicas and not report.bitmaps[group].own
