# SPDX-License-Identifier: Apache-2.0
"""A module of mode `light`: runs on one node at a time, and another node takes it over.

The owner is the only node with a weight in the module's group. A node takes the weight when it starts the application.
It gives the weight up when the application has ended and should not run there any more. A local restart keeps it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.modules import MODULE_WAITS, STANDBY_STOPPED
from farmd.base.phrases import listed
from farmd.cluster.engine.kernel.announcer import Announcer, Whereabouts
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.values.requests import SetWeight
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import HookState
from farmd.daemon.modules.fence import ApplicationGroups
from farmd.daemon.modules.hooks import ModuleHooks
from farmd.daemon.modules.job_freezer import JobFreezer
from farmd.daemon.modules.services import StraySweep
from farmd.daemon.modules.shares import own_group
from farmd.daemon.policy.eligibility import MET, MODULE, Condition, ConditionState, unknown, unmet
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.runtime.events import EventType, ModuleEventType
from farmd.modules.machine import ModuleState, Readiness, WaitReason
from farmd.modules.outside import EmitWithCause
from farmd.modules.supervisor import ModuleSupervisor
from farmd.modules.takeover.colocation import Colocation
from farmd.modules.takeover.placement import Placement
from farmd.modules.takeover.preference import STEP_DOWN, Preference
from farmd.modules.takeover.single_owner import OwnerSeen, SingleOwner
from farmd.modules.workers import ASIDE_S
from farmd.status.stories.book import FORMER_OWNERS

if TYPE_CHECKING:
    from farmd.daemon.modules.agents import OcfAgents
    from farmd.daemon.modules.on_mirrors.pair import PrimaryStandby

_ANSWER_S = 0.25
"""An engine that works answers sooner."""
_HURRY_S, _HURRIED_S = 1.0, 0.05
"""After a change, steps come this often for a while: no event says that a peer's health has changed."""
WILLS = "light"
"""A folder beside the engine's socket. Its files say how to end this node's jobs while farmd does not run."""
_BEGINS_S = 3.0
"""Seconds that a supervisor needs to find its application after farmd's restart. After a boot it may be minutes."""
_LAST_RESORT_S = 3.0
"""A node whose agents fail their probes offers itself when the module has had no owner for this long."""
_STEADY_S, _REST_S = 5.0, 300.0
"""After `_STEADY_S` without a change, an application's jobs module takes a step only every `_REST_S`."""


class SingleInstance(Controller, Placement):
    """Tells a module's supervisor whether the view lets it run here, and reports whether it could."""

    name = "light module"
    every_s = 0.5
    wakes_on = (EventType.VIEW_STARTED, EventType.LEASE_LOST, EventType.LEASE_REGAINED)

    def __init__(
        self,
        config: FarmConfig,
        supervisor: ModuleSupervisor,
        engine: EngineSupervisor,
        eligibility: Eligibility,
        emit: EmitWithCause,
        agents: OcfAgents | None = None,
    ) -> None:
        super().__init__()
        self._config, self._supervisor, self._engine, self._emit_about = config, supervisor, engine, emit
        self._before: frozenset[NodeId] = frozenset()
        """The nodes that had the module's clients last."""
        self._group = next(group.index for group in config.groups if group.name == supervisor.config.name)
        self._others = {
            unit for other in config.modules if other.name != supervisor.config.name for unit in other.services
        }
        """Units that other modules run."""
        self._names = {member.id: member.name for member in config.nodes}
        module = supervisor.config
        self._owner = SingleOwner({node.id: module.priority_of(node.name) for node in config.nodes})
        self._preference = Preference(module, config.me.name, sum(module.is_on(node.name) for node in config.nodes))
        self._hooks = ModuleHooks(supervisor, config.run_dir, emit)
        starts = map(supervisor.scripts.has, ("start_both", "start_prim", "start_sec"))
        self._has_job = bool(module.services or module.application_agents) or any(starts) or not module.floating
        self._eligibility = eligibility
        self._agents = agents
        self._followed: PrimaryStandby | None = None
        self._owned_s = time.monotonic()
        """When the module last had an owner."""
        self._places = Whereabouts(module.vips if module.floating and config.filters else (), config.interfaces, None)
        self._announcer = Announcer(self._places, may=self._may_announce, speaks=self._may_announce)
        self._gives_up = False
        self._announced: object = None
        self._hurries_until_s = 0.0
        self._seen = OwnerSeen(config.me.id, allowed=False, has_lease=False)
        self._will = config.engine_socket.with_name(WILLS) / supervisor.config.name
        self._strays = StraySweep(supervisor)
        self._groups, self._freezer = ApplicationGroups(supervisor, is_own=True), JobFreezer()
        self._is_killed = False
        self._freeze_timer: asyncio.TimerHandle | None = None
        self._lease_ends_ns: int | None = None
        """When the lease ends, as the engine reported last; None before its first report."""
        self._waits_until_s = time.monotonic() + _BEGINS_S
        self._steady: tuple[object, float] = None, 0.0
        """All that the last step went by, and since when that has not changed."""
        self.is_resting = False
        """It takes no steps until `RestingInstances` wakes it."""
        self._aside_until_s: float | None = None
        """Set while this node leaves the module to the others, because a worker cannot run here."""
        supervisor.machine.allowed = False
        supervisor.checks.is_frozen_by_farmd = lambda: self._freezer.is_frozen
        supervisor.workers.move = self._step_aside
        supervisor.subscribe(self.wake)

    @property
    def wait_reason(self) -> WaitReason:
        """The reason why the module does not run on this node."""
        return WaitReason(self._owner.why or (self.colocation.waits_for if self.colocation else ""))

    def follow(self, name: str, followed: PrimaryStandby | None) -> None:
        """Keep this module on the node that is primary of the mirror module `name`.

        `followed` is that module's placement on this node, or None if it runs only on other nodes.
        """
        self.colocation = Colocation(self._supervisor.config.name, name)
        self._followed = followed

    def would_follow(self, modules: Sequence[str], node: str) -> bool:
        """Return whether this module runs here, and would follow one of `modules` to `node`."""
        follows = self.colocation is not None and self.colocation.followed in modules
        return follows and self.can_move and node in map(self._names.get, self._seen.able)

    def displayed_state(self, state: ModuleState, readiness: Readiness) -> tuple[ModuleState, Readiness]:
        """Return the module's state and readiness on this node as users see them, given the supervisor's."""
        return self._owner.displayed_state(state, readiness)

    @property
    def can_move(self) -> bool:
        """Whether the module runs here, and another node would take it over if this node were drained."""
        return self._seen.me in self._seen.owners and bool(self._seen.able - {self._seen.me})

    def _step_aside(self, cause: str) -> bool:
        """Begin to give the module to another node, because of a worker's `cause`. Return False if none is able."""
        if self.can_move:
            self._aside_until_s = time.monotonic() + ASIDE_S
            self._emit_about(ModuleEventType.HANDS_OVER, f"goes to another node: {cause}", cause)
            self.wake()
        return self.can_move

    def _stays_aside(self) -> bool:
        """Return whether this node still leaves the module to the others after `_step_aside`."""
        seen = self._seen
        if self._aside_until_s is not None and seen.has_lease:
            if not seen.able - {seen.me}:
                self._aside_until_s = None
            elif seen.me in seen.owners:  # The other workers finish their jobs first.
                self._aside_until_s = time.monotonic() + ASIDE_S
            elif time.monotonic() > self._aside_until_s:
                self._aside_until_s = None
        return self._aside_until_s is not None

    async def run(self) -> None:
        """Take steps and run hooks until cancelled."""
        hooks = asyncio.create_task(self._hooks.run(), name="hooks")
        try:
            await super().run()
        finally:
            hooks.cancel()
            self._cancel_freeze()  # The job goes on while farmd restarts.
            self._announcer.stop()

    async def step(self) -> StepResult:
        """Start, stop or freeze the job according to the engine's view. After a change, steps come
        faster for a while.
        """
        before, self.is_resting = self._seen, False
        report = await self._report_or_freeze()
        await self._follow_view(report)
        self._freezer.follow(await self._groups.folders())
        if self._seen != before:
            self._hurries_until_s = time.monotonic() + _HURRY_S
        if self._may_rest(report):
            self.is_resting = True
            return StepResult(again_s=_REST_S)
        return StepResult(again_s=_HURRIED_S if time.monotonic() < self._hurries_until_s else None)

    def wake_for_news(self, report: EngineReport) -> None:
        """End this module's rest if the engine's `report`, or its supervisor, says anything new."""
        self._lease_ends_ns = report.deadline_ns
        if self._inputs(report) != self._steady[0]:
            self.wake()

    def _inputs(self, report: EngineReport) -> object:
        """Return all that the steps of a module that may rest go by, given the engine's `report`."""
        supervisor, machine = self._supervisor, self._supervisor.machine
        return (
            self._observe(report, allowed=machine.allowed),
            report.unavailability(self._config.me.id, self._group),
            (machine.state, machine.busy, machine.wanted, machine.waits_for, machine.rests_for, machine.unsure),
            (supervisor.has_begun, supervisor.serving, supervisor.since, supervisor.is_paused),
        )

    def _may_rest(self, report: EngineReport) -> bool:
        """Return whether this is an application's jobs module that has one owner, and waits for no time to pass.

        Also notes what the step has gone by, with the engine's `report`.
        """
        module, seen = self._supervisor.config, self._seen
        has_timing = module.vips or module.hooks or module.failback or self._agents or self.colocation
        if not module.application or has_timing or any(check.weight or check.elects for check in module.checks):
            return False
        if (inputs := self._inputs(report)) != self._steady[0]:
            self._steady = inputs, time.monotonic()
        is_settled = seen.has_lease and len(seen.owners) == 1 and not self._preference.is_aside
        is_settled = is_settled and self._aside_until_s is None
        return is_settled and self._supervisor.has_begun and time.monotonic() - self._steady[1] > _STEADY_S

    async def _report_or_freeze(self) -> EngineReport:
        """Return the engine's report. Freeze the job if there is no lease, or if a silent engine's lease may have
        ended.
        """
        if self._lease_ends_ns is not None and self._freeze_timer is None:
            left_s = max((self._lease_ends_ns - boot_ns()) / 1e9, _ANSWER_S)
            self._freeze_timer = asyncio.get_running_loop().call_later(left_s, self._freeze)
        report = await self._engine.glance()  # If this raises, the timer runs on.
        self._cancel_freeze()
        self._lease_ends_ns = report.deadline_ns
        if not report.has_lease:
            self._freeze()
        return report

    def _cancel_freeze(self) -> None:
        """Stop the timer that freezes the job if the engine stays silent."""
        if self._freeze_timer is not None:
            self._freeze_timer.cancel()
            self._freeze_timer = None

    def _freeze(self) -> None:
        """Freeze the processes of the module's application if it runs here and this node's lease has ended.

        A killed application is not frozen again: its stop scripts must run.
        """
        self._cancel_freeze()
        machine = self._supervisor.machine
        if machine.runs and not self._is_killed and (self._lease_ends_ns or 0) <= boot_ns():
            self._freezer.set_frozen(True)

    async def _follow_view(self, report: EngineReport) -> None:
        """Decide from the engine's `report` whether the module may run on this node, and act on that.

        Starts, stops or kills the application through its supervisor, and updates this node's weight, health flag and
        hooks. Also announces floating VIPs, asks an owner of lower priority to step down, and stops stray processes.
        """
        self._seen = seen = self._observe(report, allowed=self._supervisor.machine.allowed)
        if not self._supervisor.has_begun:
            if time.monotonic() > self._waits_until_s and seen.me in seen.able - seen.owners:
                # So that other nodes do not wait for this node.
                await self._report_condition(report, self._waiting_condition("farmd has not begun to manage it"))
            return
        if report.has_lease and not self._engine.goes_by_our_config(report):
            return  # farmd is about to restart with the view's configuration, and decides then.
        self._announce(report)
        self._preference.update_priority(self._supervisor.checks.states_for_rules())
        self._preference.follow(time.monotonic(), seen)
        self._owner.is_follower = bool(seen.owners) and self._supervisor.is_follower
        allowed = self._colocate(is_chosen=self._owner.poll(time.monotonic(), seen, self._names))
        if allowed and not seen.allowed and self._before - {seen.me}:
            owners = [self._names[node] for node in sorted(self._before)]
            owner_names = listed(owners)
            cause = (
                f"{owner_names} is gone"
                if report.view and not self._before & report.view.members
                else f"{owner_names} gave it up"
            )
            self._emit_about(ModuleEventType.TAKES_OVER, f"takes over: {cause}", cause, {FORMER_OWNERS: owners})
        self._before = seen.owners or self._before
        self._allow(allowed, has_lease=seen.has_lease)
        self._supervisor.announce_standby()
        will = self._supervisor.emergency_stop_script()
        self._write_kill_script(will and self._freezer.kill_commands() + will)
        machine = self._supervisor.machine
        if seen.has_lease and not self._supervisor.config.gives_up:
            self._supervisor.set_others_can_run(can=bool(seen.able - {seen.me}))
        makes_way = self._stays_aside() or self._yields_to_fitter() or self._is_cut_off() or self._lacks_followed()
        self._owner.is_last_resort = makes_way and not machine.waits_for
        condition = self._condition()
        able = condition.state is not ConditionState.UNMET
        if not able and seen.me in seen.drained - seen.able:  # Maintenance is no failure, and earns no hold-down.
            condition = unknown("it is drained")
        await self._report_condition(report, condition)
        if seen.has_lease:
            # The owner keeps its weight while its job runs. Otherwise: 1. The owner is told to stop and gives up the
            # weight, but its job needs a minute to end. 2. Another node starts the job beside it. For the same
            # reason a node takes the weight as soon as its job starts.
            begins = allowed and not seen.owners
            keeps = machine.runs and (seen.owners == {seen.me} or begins)
            keeps = keeps or (seen.me in seen.owners and able and allowed)
            serves, weight = bool(self._supervisor.serving) or keeps, self._preference.weight(seen)
            self._gives_up = not serves
            await own_group(self._engine, self._config, report, self._group, serves, weight)
        if self.colocation is None:
            await self._fail_back(report)
        if state := self._hook_state(report):
            self._hooks.enter(state, self._preference.priority)
        await self._strays.poll(is_forbidden=self._owner.is_elsewhere, but=self._others)

    def _colocate(self, *, is_chosen: bool) -> bool:
        """Keep this module with the primary of the module that it follows, stepping aside if that is on another node.

        Returns whether the application may run here. `is_chosen` says that this node would be the owner otherwise.
        """
        if self.colocation is None or self._followed is None:
            return is_chosen
        runs = self._supervisor.machine.runs
        self.colocation.poll(time.monotonic(), self._followed.as_followed(), is_chosen=is_chosen, runs=runs)
        if not self._preference.is_aside and self.colocation.goes_to in map(self._names.get, self._seen.able):
            self._preference.step_aside()
            cause = f"it follows module {self.colocation.followed}"
            self._emit_about(ModuleEventType.HANDS_OVER, f"goes to {self.colocation.goes_to}: {cause}", cause)
        return is_chosen and not self.colocation.waits_for

    def _lacks_followed(self) -> bool:
        """Return whether this node should leave the module to another, because the module it follows never runs here.

        False if no other node could run it.
        """
        return bool(self.colocation and self._followed is None and self._seen.able - {self._seen.me})

    def _condition(self) -> Condition:
        """Return the condition that says whether this node could run the module, wherever it runs now."""
        machine = self._supervisor.machine
        if self.cut_off and self._is_cut_off():
            return unmet(self.cut_off)
        if self._preference.is_aside or self._owner.is_last_resort:
            return self._waiting_condition("another node is preferred", is_planned=True)
        if not machine.wanted:
            return unmet(STANDBY_STOPPED(module=self._supervisor.config.name))
        steps_back = machine.rests_for and machine.lacks_means and self._seen.able - {self._seen.me}
        if machine.waits_for or steps_back:
            return self._waiting_condition(machine.waits_for or machine.rests_for)
        return unknown("a check has not answered yet") if machine.unsure else MET

    def _is_cut_off(self) -> bool:
        """Return whether clients cannot reach the module on this node, and another node could run it instead.

        The last able node serves whom it can.
        """
        return bool(self.cut_off and self._seen.able - {self._seen.me})

    def _waiting_condition(self, cause: str, *, is_planned: bool = False) -> Condition:
        """Return an unmet condition that says that the module waits on this node because of `cause`.

        `is_planned` marks the wait as intended, and not as a failure.
        """
        return unmet(MODULE_WAITS(module=self._supervisor.config.name, cause=cause), is_planned=is_planned)

    async def _report_condition(self, report: EngineReport, condition: Condition) -> None:
        """Report the module's `condition` to the engine, and wait until the engine has it.

        That must happen before the weight is given up, or the other nodes would choose this node again.
        """
        self._eligibility.report(self._group, MODULE, condition)
        await self._eligibility.flush(report, self._group)

    def _yields_to_fitter(self) -> bool:
        """Return whether this node should leave the module to another, because its OCF agents fail their probes.

        That ends once the module has had no owner for `_LAST_RESORT_S`: if a provider's API is down, all nodes are
        unfit, and the VIP may be routed here.
        """
        if self._seen.owners:
            self._owned_s = time.monotonic()
        return bool(self._agents and self._agents.why_unfit()) and time.monotonic() - self._owned_s < _LAST_RESORT_S

    def _allow(self, allowed: bool, *, has_lease: bool) -> None:
        """Tell the supervisor whether the application is `allowed` to run here, and thaw or kill a frozen one.

        A frozen application goes on only if this node `has_lease` and the module is still this node's; otherwise it is
        killed unless `allowed`. An owner that merely gives the module up stops it in order.
        """
        is_mine = has_lease and (allowed or self._seen.owners == {self._seen.me})
        kills = self._freezer.is_frozen and not allowed and not is_mine
        if kills:
            self._freezer.kill()
        elif is_mine:
            self._freezer.set_frozen(False)
        self._is_killed = not allowed and (kills or self._is_killed)
        self._supervisor.allow(allowed, at_once=kills)

    @property
    def why_not_serving(self) -> str:
        """Why the module gives its clients away although nothing in it has failed."""
        return "another node is preferred" if self._preference.is_aside else super().why_not_serving

    @property
    def is_sole_owner(self) -> bool:
        """Whether this node has a lease and is the module's only owner."""
        return self._seen.has_lease and self._seen.owners == {self._seen.me}

    def _may_announce(self) -> bool:
        """Return whether this node may announce the module's floating VIPs: it is the owner, and does not give up.

        An owner falls silent before it gives up its weight, as it may learn too late that another node has announced.
        """
        return self.is_sole_owner and not self._gives_up

    def _announce(self, report: EngineReport) -> None:
        """Announce the module's floating VIPs if this node owns them, once for each view.

        After any new view, neighbours may believe that another node has them.
        """
        if not self._places.vips:
            return
        ballot = report.view.ballot if report.view and self._may_announce() else None
        if ballot not in (None, self._announced):
            self._announcer.announce()
        self._announced = ballot
        self._announcer.configure(self._places)  # It announces a new MAC address.

    async def _fail_back(self, report: EngineReport) -> None:
        """Ask the module's owner to step down if this node has a higher priority and has been steady long enough."""
        seen, machine = self._seen, self._supervisor.machine
        is_recovering = report.unavailability(seen.me, self._group) is Unavailability.RECOVERING
        is_steady = machine.wanted and not (machine.unsure or machine.waits_for or is_recovering)
        is_steady = is_steady and (self._agents is None or self._agents.have_passed)
        if self._preference.should_preempt(time.monotonic(), seen, is_steady=is_steady):
            (owner,) = seen.owners
            cause = f"its priority is {self._preference.priority}, and {self._names[owner]}'s is {seen.owner_weight}"
            self._emit_about("module.fails_back", f"asks {self._names[owner]} to step down: {cause}", cause)
            await self._engine.request(SetWeight(owner, STEP_DOWN, self._group))

    def _hook_state(self, report: EngineReport) -> HookState | None:
        """Return the keepalived-style state for the module's hooks.

        Returns None while the module is between two states, or its checks have not answered.
        """
        supervisor, seen = self._supervisor, self._seen
        machine = supervisor.machine
        if not machine.wanted:
            return None if machine.runs else HookState.FAULT if machine.failure else HookState.STOP
        if not report.has_lease:
            return HookState.FAULT if self._hooks.has_begun else None
        if (machine.waits_for and not supervisor.is_follower) or self._is_cut_off():
            return HookState.FAULT
        if not seen.has_lease or machine.unsure or not self._preference.is_sure:
            return None
        if seen.me not in seen.owners:
            return HookState.BACKUP
        return HookState.MASTER if supervisor.serving and self.is_sole_owner else None

    def _write_kill_script(self, text: str) -> None:
        """Write the shell script `text` that ends the job without farmd. An empty `text` removes the file.

        1. farmd is stopped, and the job goes on. 2. After 90 s the engine leaves the farm, and another node starts the
        job. The package's `end-light-modules` then ends the job here, as this file says.
        """
        with suppress(OSError):
            if not text:
                self._will.unlink(missing_ok=True)
            elif not self._will.exists() or self._will.read_text() != text:
                self._will.parent.mkdir(mode=0o700, exist_ok=True)
                self._will.write_text(text)

    def _observe(self, report: EngineReport, *, allowed: bool) -> OwnerSeen:
        """Return which nodes own the module, could run it or are drained, according to the engine's `report`.

        `allowed`, whether the application may run here so far, is passed through. Without a usable view that has this
        node, the result names no nodes and has no lease.
        """
        me, view = self._config.me.id, report.view
        if view is None or not self._engine.goes_by_our_config(report) or me not in view.members:
            return OwnerSeen(me, allowed, has_lease=False)
        healthy = {
            node for node in view.members if report.unavailability(node, self._group) is not Unavailability.NOT_WELL
        }
        healthy -= {node for node, priority in self._owner.priorities.items() if not priority}
        return OwnerSeen(
            me,
            allowed,
            has_lease=report.started and report.has_lease,
            owners=frozenset(node for node in view.members if view.weights[self._group][node]),
            able=frozenset(healthy - view.drained or healthy),  # If all are drained, one of them runs the module.
            drained=frozenset(healthy & view.drained),
            owner_weight=max(view.weights[self._group][node] for node in view.members),
            is_orphaned=self._has_job
            and any(view.weights[self._group][node] for node in self._names.keys() - view.members),
        )


class RestingInstances(Controller):
    """Watches the engine for all single instances that rest, so that twenty of them cost little more than one."""

    name = "resting modules"
    every_s = SingleInstance.every_s

    def __init__(self, instances: Sequence[SingleInstance], engine: EngineSupervisor) -> None:
        super().__init__()
        self._instances = instances
        self._engine = engine

    async def step(self) -> StepResult:
        """Wake the resting instances for which something has changed, and all of them if the engine is silent."""
        if resting := [instance for instance in self._instances if instance.is_resting]:
            try:
                report = await asyncio.wait_for(self._engine.glance(), _ANSWER_S)
            except (FarmError, TimeoutError):
                for instance in resting:
                    instance.wake()
            else:
                for instance in resting:
                    instance.wake_for_news(report)
        return StepResult(again_s=None if self._instances else UNTIL_WOKEN)
