# SPDX-License-Identifier: Apache-2.0
"""Runs this node's modules: makes a supervisor for each, looks after their shares, and answers the API."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from farmd.base.errors import FarmError, Refused
from farmd.base.findings.catalogue.footprint import DRAIN_WOULD_LOSE_DATA, STOPS_DRAIN
from farmd.base.findings.catalogue.module_commands import (
    MODULE_IS_ELSEWHERE,
    MODULE_IS_STOPPED,
    MODULE_NOT_APPLIED,
    NO_SUCH_MODULE,
    NO_SUCH_MODULE_COMMAND,
    NOT_A_MIRROR_MODULE,
)
from farmd.base.findings.catalogue.modules import CHECK_BLIND, CHECK_NOT_RUN, NOT_IN_FORCE
from farmd.base.findings.consent import require_consent
from farmd.base.findings.finding import Finding, Severity
from farmd.base.privacy import with_private_query
from farmd.cluster.filter.control import Filter
from farmd.config.farm.values import FarmConfig
from farmd.config.module.pair import mirror_of
from farmd.config.module.values import ApplicationMark, BootPolicy, OtherModule
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.mirrors.promotion import named_loss
from farmd.daemon.modules.add_and_remove.removed import RemovedMirrors
from farmd.daemon.modules.all_nodes import AllNodes
from farmd.daemon.modules.command_plans import COMMANDS, SWITCHES, command_plan, standby_drill_plan, switchover_plan
from farmd.daemon.modules.light import WILLS, RestingInstances, SingleInstance
from farmd.daemon.modules.on_mirrors.pair_clients import clients_here
from farmd.daemon.modules.preparing.prerequisites import ModulePrerequisites
from farmd.daemon.modules.remote_resources import RemoteResources, remote_names
from farmd.daemon.modules.shares import ModuleShares
from farmd.daemon.modules.shortage import ShortageMonitor
from farmd.daemon.modules.stand_down import stop_module
from farmd.daemon.modules.status import DecisionLog, application_part, data_of, module_findings
from farmd.daemon.modules.timers import ModuleTimers
from farmd.daemon.network.local_routes import LocalRoutes
from farmd.daemon.network.proxying.proxies import NodeProxies
from farmd.daemon.policy.eligibility import MODULE, unknown
from farmd.daemon.policy.health import is_in_force
from farmd.daemon.runtime.change_route import Prepared
from farmd.daemon.runtime.context import DaemonContext
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, ControllerStatus, StepResult, keep_running
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.weights import OwnWeights
from farmd.mirror.connection.agent_calls import VerbOptions
from farmd.model.answers import ModuleClients, ModuleData, ModuleList, Operation
from farmd.model.cluster.nodes import Role
from farmd.model.mirror_change import MirrorChangeData, MirrorChangePlan
from farmd.model.module_options import MirrorOptions
from farmd.model.plans import Consent, PlanStep
from farmd.model.runtime.events import ModuleEventType
from farmd.modules import memory
from farmd.modules.application import remove_old_overrides
from farmd.modules.apps import layout
from farmd.modules.checks.sharing import SharedCommands
from farmd.modules.machine import ModuleState, Readiness
from farmd.modules.outside import DaemonCalls, EmitWithCause
from farmd.modules.supervisor import ModuleSupervisor
from farmd.modules.takeover.colocation import followed_by
from farmd.modules.takeover.placement import Placement
from farmd.modules.warming import keep_warm

if TYPE_CHECKING:
    from farmd.daemon.modules.agents import OcfAgents
    from farmd.daemon.modules.on_mirrors.pair import PrimaryStandby
    from farmd.daemon.modules.standby_readiness.trial import StandbyTrial

_DRAIN_CHECK_S = 2.5
"""Seconds for a check before a drain. Its caller waits twice as long."""
_AGAIN_S = 5.0
"""Seconds between two attempts to manage a module."""
_FIRST_S, _FIRST_POLL_S = 4.0, 0.02
"""For this long after farmd's start, questions wait until the modules' roles are known. The engine may need 3 s."""
_PAIR_COMMANDS = {
    "swap": "is handed over to its other node",
    "prim": "becomes primary here",
    "trial": "starts on a clone of its replica",
}


class ModuleManager(Controller):
    """Creates and runs the supervisor and placement of each module on this node, and carries out commands for them."""

    name = "modules"
    every_s = first_s = 60.0

    def __init__(
        self,
        config: FarmConfig,
        engine: EngineSupervisor,
        eligibility: Eligibility,
        weights: OwnWeights,
        daemon: DaemonContext,
        nodes: ClusterNodes,
        filter_: Filter | None,
        keys: Path,
        proxies: NodeProxies,
        refuse_start: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Create the supervisors of this node's modules. `keys` is the folder with the keys of the cluster's mirrors.

        `refuse_start` gets a module's name before each start of its application, and may raise FarmError.
        """
        super().__init__()
        self._daemon, self._decisions = daemon, DecisionLog(daemon.events)
        self._config, self._engine, self._nodes = config, engine, nodes
        self._me, self._waits_until_s = config.me.name, time.monotonic() + _FIRST_S
        self._early = {module.name for module in config.modules if not is_in_force(config, module)}
        """Modules whose VIPs or rules are not in force yet. farmd neither starts nor stops them by itself."""
        self.mirrors = next((controller for controller in daemon.controllers if isinstance(controller, Mirrors)), None)
        self._proxies = proxies
        self.prerequisites = ModulePrerequisites(config)
        self._trials: dict[str, StandbyTrial] = {}
        self._pairs: dict[str, PrimaryStandby] = {}
        self._agents: dict[str, OcfAgents] = {}
        self.shares = ModuleShares(
            config,
            engine,
            eligibility,
            weights,
            self._pairs,
            self.emit_about,
            lambda name, can: self.supervisors[name].set_others_can_run(can=can),
        )
        self._folder = folder = config.state_dir / "modules"
        self._wills = config.engine_socket.with_name(WILLS)
        commands = SharedCommands()
        self.supervisors: dict[str, ModuleSupervisor] = {
            module.name: ModuleSupervisor(
                module,
                folder / module.name,
                DaemonCalls(
                    emit=self._emitter(module.name),
                    note=self._noter(module.name),
                    serve=partial(self.shares.set_serving, module),
                    module_state=self._state_for_check,
                    reached=config.local_address_for,
                    socket=config.api_socket,
                    node=config.me.name,
                    commands=commands,
                    refuse_start=partial(refuse_start, module.name),
                ),
                partial(self._make_placement, eligibility, weights, filter_, keys),
            )
            for module in config.modules
            if config.me.role is Role.NODE and module.is_on(config.me.name)
        }
        """By name, the modules that may run on this node."""
        self.shares.is_suspended = lambda name: self.supervisors[name].machine.is_suspended
        self._link_followers()
        for supervisor in self.supervisors.values():
            if supervisor.workload.is_fenced_by_group:
                supervisor.subscribe(self.shares.wake)
        self.timers = ModuleTimers(config, self.supervisors, engine, nodes, daemon.emit)
        pairs = {module.name: module.pair.nodes for module in config.modules if module.pair is not None}
        for light in (module for module in config.modules if module.priorities):
            pairs[light.name] = tuple(node.name for node in config.nodes if light.is_on(node.name))
        self._others = {name: nodes for name, nodes in pairs.items() if name not in self.supervisors}
        self._former: RemovedMirrors | None = None
        if self.mirrors is not None:
            known, moved = self._pairs.keys(), [module for module in config.modules if module.name in self._others]
            stop = partial(stop_module, config, emit=daemon.emit)
            self._former = RemovedMirrors(self.mirrors, keys, known, config.path, folder, self.emit_about, moved, stop)
        for group in config.groups:
            if any(module.name == group.name for module in config.modules):
                cause = "has not been checked yet" if group.name in self.supervisors else "is for other nodes"
                eligibility.report(group.index, MODULE, unknown(f"module {group.name} {cause}"))
        self._far = [
            RemoteResources(config, supervisor, engine, nodes)
            for supervisor in self.supervisors.values()
            if remote_names(supervisor.config)
        ]
        self._local_routes = LocalRoutes(config, config.single, engine, filter_, daemon.emit)
        for name in config.single - self._early:
            self._local_routes.watch(name, self.supervisors.get(name))
        placements = [
            supervisor.placement
            for supervisor in self.supervisors.values()
            if isinstance(supervisor.placement, Controller)
        ]
        placed = (supervisor.placement for supervisor in self.supervisors.values() if supervisor.config.application)
        self._resting = RestingInstances(
            [placement for placement in placed if isinstance(placement, SingleInstance)], engine
        )
        self._shortage = ShortageMonitor(self.supervisors.values(), daemon.emit)
        self.children = (self.shares, self._local_routes, *placements, *self._agents.values())

    def _make_placement(
        self,
        eligibility: Eligibility,
        weights: OwnWeights,
        filter_: Filter | None,
        keys: Path,
        supervisor: ModuleSupervisor,
    ) -> Placement:
        """Create and return the placement that decides on which nodes the module of `supervisor` runs.

        That is primary and standby, single instance, all nodes, or a plain one that decides nothing. The module's OCF
        agents and standby drills are created too. `keys` is the folder with the mirrors' keys.
        """
        config = self._config
        name = supervisor.config.name
        emit = self._emitter(name)
        has_owner = supervisor.config.has_one_owner and name not in self._early
        if has_owner and supervisor.config.agents:
            from farmd.daemon.modules.agents import OcfAgents

            self._agents[name] = OcfAgents(config, supervisor, self._engine, self._nodes, self._daemon.emit)
        if (mirror := mirror_of(config, supervisor.config, keys)) is not None and self.mirrors is not None:
            from farmd.daemon.modules.on_mirrors.pair import PrimaryStandby
            from farmd.daemon.modules.standby_readiness.trial import StandbyTrial

            self._trials[name] = StandbyTrial(
                supervisor, mirror, self.mirrors.folder(name), self._daemon.launcher, self._nodes, config, emit
            )
            self._trials[name].siblings = self._trials.values()
            self._pairs[name] = PrimaryStandby(
                config, supervisor, mirror, self._engine, eligibility, self.mirrors, self._nodes, emit, filter_
            )
            self._pairs[name].stale_release = partial(self.prerequisites.stale_release, name)
            self._pairs[name].has_job = lambda: name in self.timers.running_modules()
            return self._pairs[name]
        if has_owner:
            return SingleInstance(config, supervisor, self._engine, eligibility, emit, self._agents.get(name))
        if name not in self._early and any(group.name == name for group in config.groups):
            return AllNodes(config, supervisor, self._engine, eligibility, weights, self._proxies)
        return Placement()

    def _link_followers(self) -> None:
        """Connect each module that must run with another module to that module's placement."""
        for follower, supervisor in self.supervisors.items():
            single = supervisor.placement if isinstance(supervisor.placement, SingleInstance) else None
            name = followed_by(supervisor.config, self._config.modules)
            if name and (placement := self._pairs.get(follower) or single):
                placement.follow(name, self._pairs.get(name))
                if name in self.supervisors:
                    self.supervisors[name].subscribe(placement.wake)

    def serving_shared_files(self) -> list[str]:
        """Return the names of the modules that run on all nodes, and of those with shared paths of their own."""
        configs = (supervisor.config for name, supervisor in self.supervisors.items() if name not in self._early)
        return [module.name for module in configs if module.shared or not (module.has_one_owner or module.proxy)]

    def note_cut_off(self, causes: Mapping[str, Finding]) -> None:
        """Tell each module's placement whether its clients cannot reach this node, but can reach another able node.

        `causes` has the finding for each such module. Modules whose checks are paused are exempt.
        """
        for name, supervisor in self.supervisors.items():
            placement = supervisor.placement
            cause = None if supervisor.is_paused else causes.get(name)
            if cause != placement.cut_off and isinstance(placement, Controller):
                placement.cut_off = cause
                placement.wake()

    def movable(self) -> frozenset[str]:
        """Return the names of the modules that run here, and would move to another node if this node were drained.

        A module counts until the jobs of its timers have ended here.
        """
        moving = (name for name, supervisor in self.supervisors.items() if supervisor.placement.can_move)
        return frozenset({*moving, *self.timers.running_modules()})

    async def refuse_data_loss(self) -> None:
        """Raise Refused if a drain of this node would move a module away from some of its data, or its images."""
        for pair in (pair for pair in self._pairs.values() if pair.can_move):
            # New faults are seen at once, but a repair is not.
            if any(finding.kind.severity is Severity.ERROR for finding in pair.footprint.findings):
                await pair.footprint.errors(_DRAIN_CHECK_S)
            for finding in pair.findings():
                if finding.kind.severity is Severity.ERROR and any(kind.matches(finding) for kind in STOPS_DRAIN):
                    raise DRAIN_WOULD_LOSE_DATA.error(node=self._me, cause=finding.text, remedy=finding.remedy)

    def belong_elsewhere(self) -> bool:
        """Return whether this node is primary of no mirror module, and must leave at least one to its silent peer.

        The tiebreaker's vote should then go to that peer.
        """
        pairs = self._pairs.values()
        return any(pair.is_for_peer for pair in pairs) and not any(pair.is_primary for pair in pairs)

    async def run(self) -> None:
        """Clean up after removed modules, then supervise all modules until cancelled. The applications go on
        afterwards.
        """
        former = self._former.names() if self._former is not None else []
        for folder in self._folder.glob("*/"):
            if folder.name not in self.supervisors:
                memory.forget(folder, is_left=folder.name in former)
        known = {folder.name for folder in self._folder.glob("*/")}.difference(former)  # See `RemovedMirrors`.
        await remove_old_overrides(
            self._config.path, known, [supervisor.config for supervisor in self.supervisors.values()]
        )
        for will in self._wills.glob("*"):
            if will.name not in self.supervisors:
                will.unlink(missing_ok=True)
        try:
            async with asyncio.TaskGroup() as tasks:
                # Each fails alone. Otherwise a shortage would end all supervisors just when they have to hand over.
                for part in (self.shares, self._local_routes, self._resting, self._shortage, *self._far):
                    tasks.create_task(keep_running(part, self._daemon.emit), name=part.name)
                tasks.create_task(super().run(), name="module logs")
                if self._former is not None:
                    tasks.create_task(keep_running(self._former, self._daemon.emit), name="mirrors of former modules")
                for name, supervisor in self.supervisors.items():
                    tasks.create_task(self._manage_module(supervisor), name=f"module {name}")
                    if isinstance(supervisor.placement, SingleInstance):  # It must not wait for `begin`.
                        tasks.create_task(
                            self._retry_until_done(supervisor, supervisor.placement.run), name=f"owner of {name}"
                        )
                    elif isinstance(supervisor.placement, AllNodes):
                        tasks.create_task(
                            self._retry_until_done(supervisor, supervisor.placement.run), name=f"peers of {name}"
                        )
                for name, agents in self._agents.items():
                    tasks.create_task(keep_running(agents, self._daemon.emit), name=f"agents of {name}")
                for name, pair in self._pairs.items():
                    services = self.supervisors[name].config.services
                    tasks.create_task(keep_warm(services, pair.is_standby), name=f"programs of {name}")
                    tasks.create_task(keep_running(self._trials[name], self._daemon.emit), name=f"drills of {name}")
        finally:
            for supervisor in self.supervisors.values():
                supervisor.end()

    async def step(self) -> StepResult:
        """Trim the logs of the modules' scripts."""
        for supervisor in self.supervisors.values():
            with suppress(OSError):
                supervisor.scripts.trim()
        return StepResult(again_s=None if self.supervisors else UNTIL_WOKEN)

    async def _manage_module(self, supervisor: ModuleSupervisor) -> None:
        """Begin to manage the module of `supervisor`, and run its mirror's placement; unless it is not in force yet."""
        name = supervisor.config.name
        if name in self._early:
            return  # farmd restarts when the configuration comes into force, and begins the module then.
        await self.prerequisites.wait_for(supervisor)
        await self._retry_until_done(supervisor, supervisor.begin)
        if name in self._pairs:
            await self._retry_until_done(supervisor, self._pairs[name].run)

    async def _retry_until_done(self, supervisor: ModuleSupervisor, action: Callable[[], Awaitable[None]]) -> None:
        """Repeat `action` for the module of `supervisor` until it succeeds, and log each new error.

        An error may pass, and must not stop the other modules.
        """
        logged = ""
        while True:
            try:
                await action()
                supervisor.wait_reason = ""
                return
            except Exception as error:
                text = brief = f"{type(error).__name__}: {error}"
                if isinstance(error, FarmError):
                    text, brief = str(error), f"{error.subject}: {error.cause}"
            if text != logged:
                cause = f"farmd cannot manage it: {brief}"
                self.emit_about(
                    supervisor.config.name, ModuleEventType.FAILED, f"cannot be managed by farmd: {text}", cause=cause
                )
            supervisor.wait_reason = logged = text
            await asyncio.sleep(_AGAIN_S)
            if supervisor.has_begun:
                supervisor.wait_reason = ""  # `action` may never return, so clear this before the next attempt.

    def standing_of(self, name: str) -> tuple[ModuleState, Readiness]:
        """Return the state and readiness of the module `name` on this node; stopped if it is for other nodes."""
        supervisor = self.supervisors.get(name)
        return (ModuleState.STOP, Readiness.NOT_READY) if supervisor is None else supervisor.displayed_state

    def _state_for_check(self, name: str) -> OtherModule:
        if (supervisor := self.supervisors.get(name)) is None:
            return OtherModule("not a module of this node")
        return OtherModule(supervisor.state, is_ready=supervisor.displayed_state[1] is Readiness.READY)

    async def _wait_for_roles(self) -> None:
        """Just after farmd's start, wait until the mirrors' agents have told their roles, at most `_FIRST_S` seconds.

        Otherwise a serving primary shows as waiting.
        """
        for name in self._pairs.keys() - self._early:
            supervisor, pair = self.supervisors[name], self._pairs[name]
            while time.monotonic() < self._waits_until_s:
                if supervisor.has_begun and not pair.is_primary_unconfirmed(supervisor.displayed_state[0]):
                    break
                await asyncio.sleep(_FIRST_POLL_S)

    async def show(self) -> ControllerStatus:
        """Return the status of all modules on this node, and their problems."""
        await self._wait_for_roles()
        modules = list(map(self._module_status, self.supervisors.values()))
        # Before `_complete_statuses`: a missing lease is not reported here.
        unwell = {name for name, supervisor in self.supervisors.items() if supervisor.placement.serves_unwell}
        findings = [
            finding
            for data in modules
            for finding in module_findings(
                data,
                is_in_force=data["name"] not in self._early,
                serves_unwell=data["name"] in unwell,
                weighted=[check.resource for check in self.supervisors[data["name"]].config.checks if check.weight],
            )
        ]
        findings += (await self._shortage.show()).findings
        findings += [finding for pair in self._pairs.values() for finding in pair.findings()]
        findings += [finding for agents in self._agents.values() for finding in agents.findings]
        for name, supervisor in self.supervisors.items():
            if (colocation := supervisor.placement.colocation) and colocation.finding:
                findings.append(colocation.finding)
            findings += supervisor.findings()
            not_run = supervisor.checks.not_run()
            findings += [CHECK_NOT_RUN(module=name, check=check, cause=cause) for check, cause in not_run.items()]
            blind = supervisor.checks.redirect_only_checks()
            for check, url in blind.items():  # A redirect often repeats the check's query.
                findings.append(CHECK_BLIND(module=name, check=check, url=with_private_query(url[:200])))
        return ControllerStatus(await self._complete_statuses(modules), findings=findings)

    async def modules(self) -> ModuleList:
        """Return the status of all modules on this node."""
        await self._wait_for_roles()
        return ModuleList(
            modules=await self._complete_statuses(list(map(self._module_status, self.supervisors.values())))
        )

    async def module(self, name: str) -> ModuleData:
        """Return the status of the module `name`, with details of its mirror and followers. Raises FarmError."""
        await self._wait_for_roles()
        data = self._module_status(self.supervisor(name))
        await self._complete_statuses([data])
        if name in self._pairs:
            data["peer"], data["first_on"] = self._pairs[name].peer, self._pairs[name].first_on
            moving = self._pairs[name].moving_together()
            data["moves_with"] = [other for other in moving if other != name]
            data["single_followers"] = [
                supervisor.config.name
                for supervisor in self.supervisors.values()
                if isinstance(supervisor.placement, SingleInstance)
                and supervisor.placement.would_follow(moving, data["peer"])
            ]
        return data

    def agents_unfit(self, name: str) -> str:
        """Return why the OCF agents of the module `name` would fail on this standby, or "" if nothing is known."""
        return self._agents[name].why_unfit() if self.supervisor(name).config.name in self._agents else ""

    async def _complete_statuses(self, modules: list[ModuleData]) -> list[ModuleData]:
        """Add the OCF agents' checks to the statuses `modules` in place, and return them.

        `serving` becomes False without a lease, or if another node is primary. All these have findings of their own.
        """
        for data in modules:
            data["checks"] += self._agents[data["name"]].checks if data["name"] in self._agents else []
            data["serving"] &= data["name"] not in self.shares.yielded
        with suppress(FarmError):  # If the engine does not answer, the lease is unknown.
            report = await self._engine.glance()
            for data in modules if not report.has_lease else ():
                data["serving"] = False
        return modules

    async def clients(self, name: str) -> ModuleClients:
        """Return the clients that are connected to the module `name` on this node, or that this node would wake."""
        pair = self._pairs.get(self.supervisor(name).config.name)
        return await clients_here(self._config, name, None if pair is None else pair.clients)

    async def command(self, name: str, verb: str, cause: str) -> Operation:
        """Carry out farmd's own command `verb` for the module `name`, which needs no consent. Raises FarmError."""
        prepared = await self.prepare(name, verb, cause)
        require_consent(prepared.plan, Consent())
        return cast(Operation, await prepared.run())

    async def prepare(
        self, name: str, verb: str, cause: str, accept: Collection[str] = (), *, force: bool = False
    ) -> Prepared:
        """Check and plan the command `verb`, such as start, pause or swap, for the module `name`. Raises FarmError.

        `cause` is empty for a person's command; a stop or restart with a `cause` counts as a failure. `accept` and
        `force` apply only to the promotion `prim`: `accept` has the codes that the person has named, and with `force`
        an empty replica may replace the peer's files. A person's command to an application also goes to its jobs
        module.
        """
        supervisors = [self.supervisor(name)]
        if verb == "prim":
            return await self._prepare_promotion(name, cause, VerbOptions(named_loss(accept), force=force or None))
        if verb == "swap":
            return await self._prepare_switchover(name, cause)
        if verb == "trial":
            return await self._prepare_standby_drill(name, cause)
        self._refuse_command(supervisors[0], verb, cause)
        if not cause and (jobs := self._jobs_of(name)):
            with suppress(Refused):  # The jobs are stopped here, or not in force yet.
                self._refuse_command(self.supervisors[jobs], verb, cause)
                supervisors.append(self.supervisors[jobs])

        async def run() -> Operation:
            outcomes = [await self._command_one(supervisor, verb, cause) for supervisor in supervisors]
            return outcomes[0]

        pair = self._pairs.get(name)
        names = [supervisor.config.name for supervisor in supervisors]
        return Prepared(command_plan(verb, names, self._me, pair.peer if pair and pair.can_move else ""), run)

    def _jobs_of(self, name: str) -> str:
        """Return this node's module with the workers and timers of the application `name`; "" if there is none."""
        jobs = self.supervisors.get(layout.jobs_module(name))
        return jobs.config.name if jobs and jobs.config.application == ApplicationMark(name) else ""

    def _refuse_command(self, supervisor: ModuleSupervisor, verb: str, cause: str) -> None:
        """Raise FarmError unless the module of `supervisor` takes the command `verb`, which is none for mirrors."""
        if verb in SWITCHES:
            return
        if verb not in COMMANDS:
            raise NO_SUCH_MODULE_COMMAND.error(verb=verb, known=(*COMMANDS, *SWITCHES, *_PAIR_COMMANDS))
        if supervisor.config.name in self._early and verb not in ("stop", "forcestop"):
            raise MODULE_NOT_APPLIED.error(module=supervisor.config.name)
        supervisor.refuse_command(verb, cause)

    async def _command_one(self, supervisor: ModuleSupervisor, verb: str, cause: str) -> Operation:
        """Carry out a command that has passed `_refuse_command`, for the module of `supervisor` alone."""
        name, (_, effect) = supervisor.config.name, (COMMANDS | SWITCHES)[verb]
        if verb in SWITCHES:
            self.emit_about(name, f"module.{verb}", effect)
            switch, _, policy = verb.partition("-")
            supervisor.set_at_boot(BootPolicy(policy)) if policy else supervisor.pause(switch == "pause")
            return Operation(accepted=True, text=f"{name} {effect}")
        if not cause:
            self.emit_about(name, f"module.{verb}_requested", f"{effect}: somebody ordered it")
        supervisor.command(verb, cause)
        if name in self._early and verb == "stop" and not supervisor.has_begun:
            await supervisor.begin()  # The supervisor then stops what an earlier version of the module left running.
        return Operation(accepted=True, text=f"{name} {effect}")

    def pair(self, name: str) -> PrimaryStandby:
        """Return the placement of the mirror module `name`. Raises Refused if there is no such mirror module here."""
        if name not in self._pairs:
            raise NOT_A_MIRROR_MODULE.error(module=name)
        return self._pairs[name]

    def standby_replica(self, name: str) -> Path | None:
        """Return where the first directory of the module `name` lies if this node is its ready standby; else None."""
        pair = self._pairs.get(name)
        return pair.first_replica if pair and self.standing_of(name) == (ModuleState.SECOND, Readiness.READY) else None

    def trial(self, name: str) -> StandbyTrial:
        """Return the controller of the standby drills of the mirror module `name`. Raises Refused if there is none."""
        self.pair(name)
        return self._trials[name]

    async def _prepare_switchover(self, name: str, cause: str) -> Prepared:
        pair = self.pair(name)
        begin = await pair.prepare_swap()

        async def run() -> Operation:
            begin()
            return self._log_pair_command(name, "swap", cause)

        return Prepared(switchover_plan(name, pair.moving_together(), self._me, pair.peer), run)

    async def _prepare_standby_drill(self, name: str, cause: str) -> Prepared:
        trial = self.trial(name)
        await trial.refuse_drill()

        async def run() -> Operation:
            await trial.begin()
            return self._log_pair_command(name, "trial", cause)

        return Prepared(standby_drill_plan(name, self._me), run)

    async def _prepare_promotion(self, name: str, cause: str, options: VerbOptions) -> Prepared:
        pair, supervisor = self.pair(name), self.supervisor(name)
        if supervisor.has_begun and not supervisor.machine.wanted:
            raise MODULE_IS_STOPPED.error(module=name, me=self._me)
        if options.accept != "first":  # A new mirror has no primary, and its register may still be starting.
            has_lease = (await self._engine.report()).has_lease
            await pair.readiness.refuse_second_primary(has_lease=has_lease, peer_has_clients=pair.peer_has_clients)
        promotion = await pair.weigh_promotion(options)

        async def run() -> Operation:
            await pair.promote(promotion.options)
            return self._log_pair_command(name, "prim", cause, promotion.options.accept)

        return Prepared(promotion.plan(name, self._me, PlanStep("start", f"{name} starts", self._me)), run)

    def _log_pair_command(self, name: str, verb: str, cause: str, accept: str | None = None) -> Operation:
        text = f"{_PAIR_COMMANDS[verb]}: {cause or 'somebody ordered it'}" + f" with --accept {accept}" * bool(accept)
        self._emitter(name)(f"module.{verb}_requested", text, cause, {"accept": accept} if accept else None)
        return Operation(accepted=True, text=f"{name} {_PAIR_COMMANDS[verb]}")

    async def plan_change(self, name: str, wanted: MirrorOptions) -> MirrorChangePlan:
        """Return the plan for changing the mirror of the module `name` as `wanted`, with the new module.toml."""
        from farmd.daemon.modules.add_and_remove.change_plan import plan_change

        await self._wait_for_roles()
        return await plan_change(self.supervisor(name).config, self.pair(name), wanted, self._config, self._nodes)

    async def change_state(self, name: str) -> MirrorChangeData:
        """Return how far the mirror of the module `name` on this node has followed its module.toml."""
        await self._wait_for_roles()
        return self.pair(self.supervisor(name).config.name).change.data()

    def _module_status(self, supervisor: ModuleSupervisor) -> ModuleData:
        data = data_of(supervisor, self._decisions.of(supervisor.config.name))
        if supervisor.config.name in self._early:
            data["waits_for"] = NOT_IN_FORCE
        if application := supervisor.config.application:
            data["application"] = application_part(supervisor.config, application.name, self._jobs_of(data["name"]))
        if supervisor.config.timers:
            data["timers"] = self.timers.data_of(supervisor.config.name)
        if (trial := self._trials.get(supervisor.config.name)) is not None:
            data["trial"] = trial.last
            if trial.backups:
                data["backup"] = trial.backups.data
        pair, name = self._pairs.get(supervisor.config.name), supervisor.config.name
        if pair is not None and pair.is_primary_unconfirmed(
            supervisor.displayed_state[0]
        ):  # For display only: other modules must go on.
            data["state"], data["readiness"] = ModuleState.WAIT, Readiness.TRANSIENT
        if data["trouble"] and not data.get("way_out") and pair is not None and pair.is_standby():
            where = f"on this node. If it is in a replicated file, fix it on {pair.peer}"
            data["way_out"] = f"Fix that {where}. Then run `farmctl module start {name}` here"
        return data

    def supervisor(self, name: str) -> ModuleSupervisor:
        """Return the supervisor of the module `name`. Raises FarmError if the module is unknown or for other nodes."""
        supervisor = self.supervisors.get(name)
        if supervisor is None and (nodes := self._others.get(name)):
            raise MODULE_IS_ELSEWHERE.error(module=name, nodes=nodes, me=self._me)
        if supervisor is None:
            known = ", ".join(self.supervisors) or "none yet: see `farmctl module add --help`"
            raise NO_SUCH_MODULE.error(module=name, known=known)
        return supervisor

    def _emitter(self, name: str) -> EmitWithCause:

        def emit(kind: str, text: str, cause: str = "", more: Mapping[str, object] | None = None) -> None:
            self.emit_about(name, kind, text, **({"cause": cause} if cause else {}), **(more or {}))

        return emit

    def _noter(self, name: str) -> Callable[[str, str], None]:
        return lambda kind, text: self._daemon.events.note(kind, f"{name}: {text}", {"module": name})

    def emit_about(self, name: str, kind: str, text: str, **more: object) -> None:
        """Emit an event of `kind` about the module `name`: its text is the name followed by `text`, its data `more`."""
        self._daemon.emit(kind, f"{name} {text}", {"module": name, **more})
