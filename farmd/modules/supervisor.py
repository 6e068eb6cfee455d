# SPDX-License-Identifier: Apache-2.0
"""Keeps one module on this node: carries out what its machine wants, runs its checks, says when it may have clients.

Everything happens on the daemon's event loop. After each event `_settle` makes checks, memory and share agree with the
machine's state.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from math import ceil, inf
from pathlib import Path

from farmd.base.clock import utc_text
from farmd.base.errors import FarmError, Refused
from farmd.base.findings.catalogue.operations import CHECKS_DO_NOT_ACT, STOPPED_MODULE_NOT_RESTARTED
from farmd.base.findings.catalogue.retries import MODULE_ON_TRIAL
from farmd.base.findings.finding import Finding
from farmd.base.lack import is_lack
from farmd.base.phrases import state_word
from farmd.base.waiting import is_set_within
from farmd.config.module.values import BootPolicy, CheckKind, ModuleAction, ModuleConfig, ModuleMode
from farmd.host.cgroups import ControlGroup
from farmd.model.libvirt_needs import GUEST_CHECK
from farmd.model.runtime.events import ModuleEventType
from farmd.model.runtime.resources import ResourceState
from farmd.modules import memory
from farmd.modules.application import ApplicationRunner
from farmd.modules.checking import ModuleChecks
from farmd.modules.checks.probe import CheckSymptom
from farmd.modules.decisions import Due, decide, failover_rules, is_about_answers, services_to_restart
from farmd.modules.kinds.choosing import workload_of
from farmd.modules.loops import LoopCounter
from farmd.modules.machine import (
    RUNNING,
    ModuleCommand,
    ModuleMachine,
    ModuleState,
    Readiness,
    Report,
    Rest,
    RunScripts,
    WaitReason,
)
from farmd.modules.ocf.application import ApplicationAgents
from farmd.modules.ocf.calls import OcfCalls
from farmd.modules.outside import DaemonCalls
from farmd.modules.retries import rest_s
from farmd.modules.scripts import ScriptRunner
from farmd.modules.takeover.placement import Placement
from farmd.modules.takeover.standby import StandbyScripts
from farmd.modules.untried import UntriedChecks
from farmd.modules.workers import WorkerCalls, WorkerKeeper, outlook

_REST_S = 0.15
"""The pause before farmd stops an application that may have clients.

The stop resets the connections that the application has not accepted yet. During the pause, other nodes take the new
clients, and the application accepts the last of its own.
"""

_QUIET_DOUBT_S = 10.0
"""Each start of farmd begins with a doubt, which ends by itself."""


class ModuleSupervisor:
    """Supervises one module on this node, from farmd's start to its end. The application outlives the supervisor."""

    def __init__(
        self,
        config: ModuleConfig,
        folder: Path,
        outside: DaemonCalls,
        place: Callable[[ModuleSupervisor], Placement] = lambda _: Placement(),
    ) -> None:
        """Create the supervisor of the module `config`, whose state and logs are kept in `folder`.

        `outside` has the daemon's callbacks. `place` creates the object that decides on which nodes the module runs.
        """
        self.config = config
        self.workload = workload_of(config)
        self.serving: bool | None = None
        """Whether this node has the module's clients; None until it is known."""
        self.awaits_turn = False
        """A restart is due, and waits for the placement (`farmd.modules.turns`)."""
        self.stops_timers = False
        """Whether `restrict` keeps the module's timers from starting jobs."""
        self._doubt, self._doubt_since_s = "", 0.0
        self._subscribers: list[Callable[[], None]] = []
        self.first_mark = folder / memory.FIRST
        self.has_begun = False
        """`begin` has ended: the supervisor knows whether the application runs, and whether it should run."""
        self.wait_reason = ""
        """The reason why farmd cannot supervise the module yet; "" if it can."""
        self.lacks = WaitReason("")
        """What this node must get before the module begins on it for the first time."""
        self.unconfigured = ""
        """How `config` or `postconfig` of this version has failed; "" again when somebody starts or stops it."""
        self._far: Mapping[str, ResourceState] = {}
        """The states of the resources on other nodes that failover rules refer to."""
        self._outside = outside
        self._file = memory.MemoryFile(folder, lambda text: outside.emit("module.forgetful", text))
        is_known = self._file.now.since and self._file.is_of_this_boot
        self.since = self._file.now.since if is_known else utc_text()
        """When the module's scripts last started or stopped the application."""
        group = f"{config.name}-{self._file.now.group}"
        self.identity = group
        """Differs from that of an earlier module of the same name."""
        self.scripts = ScriptRunner(config, ControlGroup(group), folder, outside.socket)
        self.hook_scripts = ScriptRunner(config, ControlGroup(f"{group}-hooks"), folder, outside.socket)
        self.rolling_scripts = ScriptRunner(config, ControlGroup(f"{group}-rolling"), folder, outside.socket)
        self.agent_calls = calls = OcfCalls(config, outside.node, self.scripts.environment, f"{group}-checks/ocf")
        self.agents = ApplicationAgents(config, calls, self.scripts, self._file)
        untried = UntriedChecks(config, self._file)
        self.checks = ModuleChecks(
            config,
            self.scripts,
            outside,
            f"{group}-checks",
            untried,
            self._evaluate_rules,
            calls,
            lambda s: self.placement.was_held(s),
        )
        self._application = ApplicationRunner(config, self.scripts, outside.emit, self.agents, self._before_start)
        standby_scripts = ScriptRunner(config, ControlGroup(f"{group}-standby"), folder, outside.socket)
        self._standby = StandbyScripts(config, standby_scripts, self._file, outside.emit)
        self._is_prepared = False
        self._rules = failover_rules(config)
        loops = LoopCounter(config.guard.max_loop, config.guard.loop_interval_s)
        loops.restore(list(self._file.now.loops), time.monotonic())
        has_web_and_workers = bool(self.checks.of_workers and services_to_restart(config, ()))
        self.machine = ModuleMachine(config.mode, loops, gives_up=config.gives_up, pauses_in_place=has_web_and_workers)
        self.lone_starts = 0
        """Counts the starts of single services, which leave `since` as it is."""
        worker_calls = WorkerCalls(
            outside.emit,
            self._application.end_unhealthy,
            self._start_worker,
            self._may_start_worker,
            self._count_worker,
        )
        self.workers = WorkerKeeper(config, self.checks, worker_calls)
        self.machine.failure = self._file.now.trouble
        self.machine.has_failed_too_often = _has_failed_too_often(self._file.now.trouble)
        self._work: asyncio.Task[None] | None = None
        self._started = False
        """This farmd has started the application; else it has been running since before farmd started."""
        self._cause = ""
        """The cause of the last failure, until the application is healthy again."""
        self._abandoning: asyncio.Task[None] | None = None
        self._was_killed = False
        """`allow` has killed the application, and not allowed it since. A second kill would hit its stop scripts."""
        self._rest: asyncio.TimerHandle | None = None
        self._rest_ends_s = 0.0
        self._only: tuple[str, ...] = ()
        """The services that the next restart is about; empty: all services."""
        self._restarting: tuple[str, ...] = ()
        """`_only` of the running transition."""
        self._steadying: asyncio.TimerHandle | None = None
        self._has_new_state = False
        """An event about the module's state waits until the application is mended."""
        self._configuring: asyncio.Task[None] | None = None
        self._early_commands: list[tuple[str, str]] = []
        """The commands that arrived before `has_begun`, each as verb and cause."""
        self._has_command = asyncio.Event()
        self._emitted_state = ""
        self._is_rolled = False
        self._guest_rests = False
        self._planned_restarts = 0
        """How many of the module's services are being restarted on purpose."""
        self.placement: Placement = place(self)  # Last, because it uses the supervisor.

    # -- life -------------------------------------------------------------------------------------------------------

    async def begin(self) -> None:
        """Adopt the module's application if it runs already, or start it if it should run.

        First prepares the module and runs its `config` scripts; afterwards carries out the commands that came early.
        Call again if this raises.
        """
        try:
            await self._prepare()
            self.unconfigured = await self._configure()
        except Exception:
            if not self._early_commands or self._early_commands[-1][0] != "stop":
                raise
            # Whatever is wrong with a module, it can be stopped.
        self._file.is_held = bool(self.unconfigured) and not self._file.may_run
        if self._file.is_held:
            self.machine.failure = ""  # Else farmd might start a module again that it has given up.
            self._settle()
        else:
            await self._resume_from_state()
        self.has_begun = True
        if self.unconfigured and not self.config.gives_up:
            self._configuring = asyncio.create_task(self._configure_again(), name=f"config of {self.config.name}")
        commands, self._early_commands = self._early_commands, []
        for command in commands:
            with suppress(Refused):  # The command was `restart`, and the module is stopped.
                self.command(*command)

    async def _prepare(self) -> None:
        """Prepare the module's scripts, unit settings, checks and OCF agents for a start."""
        self.scripts.prepare()
        await self._application.write_unit_overrides()
        await self.checks.begin()
        await self.agents.prepare()
        self._is_prepared = True

    async def _resume_from_state(self) -> None:
        """Resume from the module's state file: adopt, restart or start the application, or leave it stopped."""
        before = self._file.now
        if self.machine.makes_way and not self.is_paused:  # Release 7227c079 has stopped it for good.
            before, self.machine.failure = replace(before, wanted=True), ""
        same_boot, may_run = self._file.is_of_this_boot, self._file.may_run
        if may_run:  # Another version of the module may have other services.
            self._application.adopt_services()
            await self._application.end_services(set(before.services) - set(self.config.services))
        if may_run and before.wanted and before.settled:
            if self.agents.have_changed:  # The services may stand on what the agents have started.
                self.machine.adopt()
                self._execute(self.machine.command(ModuleAction.RESTART))
                return
            if before.services != self.config.services and not self.machine.is_suspended:
                await self._application.start_services()
            self.machine.adopt()
            self._outside.emit("module.adopted", "is left as it is, and its checks go on")
            self._settle()
            return
        if may_run:
            # Scripts were cut off by the end of farmd: nobody knows how far they came. A stop makes a clean base.
            self.machine.adopt(wanted=bool(before.wanted))
            self._execute(self.machine.command(ModuleAction.STOPSTART))
            return
        if self._standby.is_on and before.wanted and self.config.pair is not None:
            self.machine.adopt_standby()
            self._settle()
            return
        as_before = same_boot or self.at_boot is BootPolicy.AUTO
        wanted = before.wanted if as_before else self.at_boot is BootPolicy.ON
        if not wanted and wanted is not None:
            self._settle()
            return
        if not same_boot and before.wanted is not None and self.config.boot_delay_s:
            await is_set_within(self._has_command, self.config.boot_delay_s)
        if "stop" not in (verb for verb, _ in self._early_commands):
            self._execute(self.machine.start())

    async def _configure(self) -> str:
        """Run the scripts `config` and `postconfig` once per version of the module. Return the failure's text, or "".

        A new version also clears an earlier stop after too many failures.
        """
        digest = memory.digest_of(self.config.folder)
        if digest == self._file.now.configured:
            return ""
        for script in ("config", "postconfig"):
            if self.scripts.has(script):
                end = await self.scripts.run(script, [], self.config.guard.script_s)
                if end.failure:
                    self._file.write(replace(self._file.now, configured="failed"))  # An undo is a new version, too.
                    text = f"is not configured: {end.failure}"
                    if not self.unconfigured:
                        self._outside.emit(ModuleEventType.FAILED, text, end.failure)
                    return text
        before = self._file.now
        if before.configured and before.trouble:  # The new version may fix it: begin as if it had just been added.
            before = replace(before, wanted=None, trouble="")
            self.machine.failure = ""
        self._file.write(replace(before, configured=digest))
        return ""

    async def _configure_again(self) -> None:
        """Repeat the failed `config` and `postconfig` until they pass, or a person starts or stops the module."""
        tries = 2
        while self.unconfigured:
            tries += 1
            await asyncio.sleep(rest_s(tries))
            if self.unconfigured and self._may_start():
                with suppress(FarmError, OSError, RuntimeError):
                    failure = await self._configure()
                    self.unconfigured = self.unconfigured and failure
        if self._file.is_held:
            self._file.is_held = False
            await self._resume_from_state()

    def end(self) -> None:
        """Stop supervising because farmd exits: stop the checks, and leave the application as it is."""
        self.checks.end()
        self._standby.close()
        self.workers.follow(should_run=False)
        for pending in (self._work, self._rest, self._steadying, self._configuring):
            if pending is not None:
                pending.cancel()
        self.machine.busy = None
        self.has_begun = False
        self._file.close()

    # -- commands ----------------------------------------------------------------------------------------------------

    def command(self, verb: str, cause: str = "") -> None:
        """Carry out the command `verb`: `start`, `stop`, `restart`, `stopstart` or `forcestop`.

        With a `cause`, any verb but `start` counts as recovery from a failure, as when a script gives it. A command
        that comes before `begin` has ended is queued. Raises Refused for a restart of a stopped module, and for a
        failure while the checks are paused.
        """
        machine, name = self.machine, self.config.name
        self.refuse_command(verb, cause)
        if verb == "forcestop" and not cause:
            self._abandoning = asyncio.create_task(self._application.kill_application(), name=f"end of {name}")
            self._standby.kill()
            verb = "stop"
        if not self.has_begun:
            self._early_commands.append((verb, cause))
            self._has_command.set()
            return
        if verb != "start":
            self._only = ()
        if cause and verb != "start":
            cause = self.scripts.complaint or cause
            action = {"stop": ModuleAction.STOP, "forcestop": ModuleAction.STOP}.get(verb) or ModuleAction(verb)
            self._execute(machine.fail(action, cause, time.monotonic()))
            return
        if verb in ("start", "stop"):
            self.unconfigured, self._file.is_held = "", False
            self._execute(machine.start() if verb == "start" else machine.stop())
            self.workers.retry_now()
            if verb == "stop" and machine.busy is None and self._standby.is_on:  # An earlier version has begun it.
                self._work = asyncio.create_task(self._standby.end(ModuleState.STOP, "stop"), name=f"end of {name}")
        else:
            self._execute(machine.command(ModuleAction(verb)))

    def refuse_command(self, verb: str, cause: str) -> None:
        """Raise the refusal that `command` would raise."""
        if not self.has_begun:
            return
        if verb in ("restart", "stopstart") and self.machine.state not in RUNNING and not self.machine.wanted:
            raise STOPPED_MODULE_NOT_RESTARTED.error(module=self.config.name)
        if cause and verb != "start" and self.is_paused:
            raise CHECKS_DO_NOT_ACT.error(module=self.config.name)

    def pause(self, paused: bool) -> None:
        """Pause or resume the checks. Paused checks still decide where clients go, but stop no running application."""
        self._file.write(replace(self._file.now, paused=paused))
        if self.has_begun:
            self._evaluate_rules()
            self._retry_start()

    def set_rolled(self, is_rolled: bool) -> None:
        """Set whether a rolling operation is working on the application. Failed checks then restart nothing."""
        if is_rolled != self._is_rolled:
            self._is_rolled = is_rolled
            self.reconsider(has_turn=False)

    @contextmanager
    def planned_restart(self, unit: str = "") -> Iterator[None]:
        """Let the service `unit` of the running application restart during the block, however long it needs to stop.

        Failed checks still move clients, but restart nothing. Afterwards the checks begin anew, as after a start.
        """
        self._planned_restarts += 1
        try:
            with self.workers.planned_restart(unit) if unit else nullcontext():
                yield
        finally:
            self._planned_restarts -= 1
            self.lone_starts += 1
            if self.has_begun and not self._planned_restarts:
                self._begin_checks_anew()

    def _begin_checks_anew(self) -> None:
        """Forget what the checks have seen, and give the application as much time to answer as after a start."""
        self.checks.end()
        self._started = True
        self._settle()

    def set_remote(self, resources: Mapping[str, ResourceState]) -> None:
        """Store the states of other nodes' resources that failover rules refer to, and evaluate the rules again."""
        if resources != self._far:
            self._far = resources
            self._evaluate_rules()

    def reconsider(self, *, has_turn: bool) -> None:
        """Evaluate the failover rules again, because the other nodes' state has changed. Does nothing before `begin`.

        `has_turn` lets a restart begin that has been waiting for other nodes (`awaits_turn`).
        """
        if self.has_begun:
            self._evaluate_rules(has_turn=has_turn)

    def after_update(self, *, is_stopped: bool) -> None:
        """Restart the checks after a package update, and the application too if the update left it stopped.

        `is_stopped` says that it did. Checks begin anew, as after a start: what they saw during the update is no
        failure.
        """
        self.checks.end()
        self._started, self._only = True, ()
        self._execute(self.machine.command(ModuleAction.RESTART) if is_stopped and self.machine.serves else [])
        self._retry_start()

    def end_pause(self) -> None:
        """Start an application now that waits for its next try, because what it lacked may be there again."""
        if self.has_begun and self.machine.rests_for:
            self._retry_start()

    def set_at_boot(self, policy: BootPolicy) -> None:
        """Set whether the module starts at boot on this node. This overrides module.toml until it is changed again."""
        self._file.write(replace(self._file.now, at_boot="" if policy is self.config.boot else policy))

    def allow(self, allowed: bool, *, at_once: bool) -> None:
        """Set whether a mirror or single-instance application may run on this node, and start or stop it accordingly.

        With `at_once`, an application that must not run is killed instead of stopped.
        """
        if allowed:
            self._was_killed = False
        elif at_once and self.machine.runs and not self._was_killed:  # Also if an orderly stop has begun.
            self._was_killed = True
            self._abandoning = asyncio.create_task(
                self._application.kill_application(), name=f"end of {self.config.name}"
            )
        if allowed is not self.machine.allowed:
            self._execute(self.machine.allow(allowed, at_once=at_once))

    def restrict(self, *, is_suspended: bool, stops_timers: bool, doubt: str) -> None:
        """Stop the application while it `is_suspended` for a maintenance, and start no process while there is a
        `doubt`, which says why. Call it before `begin`, and again and again.
        """
        machine = self.machine
        before = (machine.is_suspended, self.stops_timers, self._doubt)
        if doubt and not self._doubt:
            self._doubt_since_s = time.monotonic()
        self.stops_timers, self._doubt = stops_timers or bool(doubt), doubt
        if not self.has_begun:
            machine.is_suspended, machine.may_start = is_suspended, not doubt
            return
        commands = machine.restrict(is_suspended=is_suspended, may_start=not doubt)
        if is_suspended:
            self._cause = ""
        if commands or before != (is_suspended, self.stops_timers, doubt):
            self._execute(commands)

    def subscribe(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` whenever the application may have started or stopped, or begun or ceased to serve."""
        self._subscribers.append(on_change)

    def set_others_can_run(self, *, can: bool) -> None:
        """Record whether another node `can` run the application now or, in mode farm, serves its clients.

        This may restart a failed application at once. It also runs `start_second` if this node has become the standby.
        """
        if self.has_begun and can is not self.machine.others_can:
            self._execute(self.machine.set_others_can_run(can=can))
        self.announce_standby()

    def announce_standby(self) -> None:
        """Run `start_second` and emit the standby event if this node has become the module's standby."""
        is_idle = self.has_begun and self.machine.busy is None
        if is_idle and self.displayed_state == (ModuleState.SECOND, Readiness.READY):
            self._standby.begin()
        if self.has_begun and self.state != self._emitted_state:
            self._emitted_state = self.state
            if self.displayed_state[0] is ModuleState.SECOND:
                self._outside.emit(ModuleEventType.STANDBY, f"is {self.state}")

    def emergency_stop_script(self) -> str:
        """Return a shell script that stops the application when farmd no longer runs; "" if it is not running."""
        return self._application.emergency_stop_script() + self._file.unsettle_command if self.machine.runs else ""

    async def stop_strays(self, but: Set[str] = frozenset()) -> None:
        """Stop the module's services that systemd or an operator has started though they must not run here.

        The units in `but` are spared. Raises FarmError.
        """
        units = (unit for unit in self.config.services if unit not in but)
        for unit in await self._application.end_services(units, self._file.note_displaced):
            self._outside.emit(
                "module.stray", f"had to stop {unit}: it runs on one node at a time, and farmd chooses which"
            )

    # -- what others see --------------------------------------------------------------------------------------------

    @property
    def may_wait(self) -> bool:
        """Whether `begin` may be put off: the module is new on this node, and no command waits for it."""
        return self._file.now.wanted is None and not self._early_commands

    @property
    def may_have_processes(self) -> bool:
        """Whether the application runs, is being started or stopped, or may be left from an earlier farmd."""
        return self.machine.runs if self.has_begun else self._file.may_run

    @property
    def is_paused(self) -> bool:
        """Whether an operator has paused the module's checks."""
        return self._file.now.paused

    @property
    def is_rolled(self) -> bool:
        """Whether a rolling operation is working on the application."""
        return self._is_rolled

    @property
    def is_worked_on(self) -> bool:
        """Whether planned work may make the application's checks fail: a roll, a restart or a package's update."""
        return self._is_rolled or self._planned_restarts > 0 or self.placement.is_updated()

    @property
    def is_stopping(self) -> bool:
        """Whether farmd waits for a service of the module to stop, as for a worker that finishes its job."""
        return self._application.is_stopping

    @property
    def cause(self) -> str:
        """The cause of the application's last failure; "" once it is healthy again."""
        return self._cause

    @property
    def still_answers(self) -> bool:
        """Whether the checks that call for a recovery still get answers from the application, though bad ones."""
        return self.checks.symptom(self._due_actions().resources) is not CheckSymptom.UNKNOWN

    @property
    def is_follower(self) -> bool:
        """Whether the module waits only because the application has its leader on another node."""
        electing = {check.resource for check in self.config.checks if check.elects}
        if not (electing and self.machine.waits_for):
            return False
        return all(name in electing for verdict in self._due_actions().verdicts for name, _ in verdict.causes)

    @property
    def at_boot(self) -> BootPolicy:
        """The boot policy in force: whether the module starts when this server boots."""
        return BootPolicy(self._file.now.at_boot or self.config.boot)

    @property
    def displayed_state(self) -> tuple[ModuleState, Readiness]:
        """The module's state and readiness on this node, as operators see them."""
        if self.lacks.why:
            return ModuleState.WAIT, Readiness.NOT_READY
        if self.wait_reason and self._early_commands:  # STOP would say that a command to stop has been carried out.
            return ModuleState.WAIT, Readiness.TRANSIENT
        return self.placement.displayed_state(self.machine.state, self.machine.readiness)

    @property
    def waits_for(self) -> WaitReason:
        """The reason why the module cannot serve yet, on this node or its peer; empty if there is none."""
        if self.lacks.why:
            return self.lacks
        if slow := self._application.guest_progress or self._application.slow_stop:
            return slow
        if self.machine.state is ModuleState.WAIT and self.machine.allowed and self.machine.wanted:
            if self.machine.is_suspended:
                return WaitReason("it is suspended for a maintenance")
            if self._doubt and time.monotonic() - self._doubt_since_s > _QUIET_DOUBT_S:
                return WaitReason(self._doubt)
        if self.is_paused and self.machine.rests_for:
            step = f"When its files are in order, run `farmctl module resume {self.config.name}`"
            return WaitReason("it has failed, and farmd does not start it again during the pause", step)
        if self.machine.makes_way:
            when = f"in {ceil(self._next_try_in_s())} s" if self._next_try_in_s() else "when it has stopped"
            when = f"after `farmctl module resume {self.config.name}`" if self.is_paused else when
            return WaitReason("", f"Fix that; see `farmctl why {self.config.name}`. farmd starts it here again {when}")
        rests_for = self.machine.rests_for and f"{self.machine.rests_for}; {self._outlook()}"
        missing = self.wait_reason or (self.machine.waits_for and self._due_actions().waits_for) or rests_for
        if self.displayed_state[0] is ModuleState.SECOND and self.is_follower:
            missing = ""
        if missing or self.displayed_state[0] is not ModuleState.WAIT:
            return WaitReason(missing)
        return self.placement.wait_reason

    @property
    def state(self) -> str:
        """The module's state and readiness as text, such as `UP (Ready)`."""
        state, readiness = self.displayed_state
        return f"{state_word(state)} ({readiness})"

    def findings(self) -> Iterator[Finding]:
        """Yield the problems of what is tried again and again. A try that lives for a moment does not end them."""
        machine = self.machine
        if machine.unsteady_for_s(time.monotonic()) and not (machine.rests_for or machine.waits_for):
            yield MODULE_ON_TRIAL(module=self.config.name, cause=machine.streak.cause, outlook=self._outlook())
        yield from self.workers.findings()

    def _outlook(self) -> str:
        """Return the end of a sentence that says when the failing application is tried next."""
        machine = self.machine
        is_waiting = machine.rests_for or machine.left_ill
        return outlook(self._next_try_in_s() if is_waiting else 0.0, is_started=machine.serves)

    def _next_try_in_s(self) -> float:
        return max(self._rest_ends_s - time.monotonic(), 0.0)

    # -- how it is done ---------------------------------------------------------------------------------------------

    def _execute(self, commands: list[ModuleCommand], why: Mapping[str, object] | None = None) -> None:
        """Carry out the state machine's `commands`: emit events, set pause timers, and start transitions.

        `why` has the failover rule and the resource states that caused the commands, for the events' data.
        """
        for command in commands:
            match command:
                case Report(kind, text, cause):
                    self._outside.emit(kind, text, cause, {**(why or {}), **self._dependency_data()})
                case Rest(seconds):
                    if self._rest is not None:
                        self._rest.cancel()
                    loop = asyncio.get_running_loop()
                    self._rest = loop.call_later(seconds, self._retry_start)
                    self._rest_ends_s = time.monotonic() + seconds
                case RunScripts(row):
                    self._restarting = self._only if row.action == "restart" else ()
                    # Clients go before the application does.
                    served = self.serving and not self._cause and self.config.mode is ModuleMode.FARM
                    served = served or (row.source in RUNNING and self.placement.is_usable)
                    self._settle()
                    delay_s = _REST_S if served and not self.serving else 0.0
                    self._work = asyncio.create_task(
                        self._run_transition(row, delay_s), name=f"scripts of {self.config.name}"
                    )
        self._settle()

    def _retry_start(self) -> None:
        """End the pause before the next try of a failed application, if farmd may start it."""
        if self._may_start():
            was_left_ill, self._rest_ends_s = self.machine.left_ill, 0.0
            self._execute(self.machine.rested())
            if was_left_ill:
                self._evaluate_rules()

    def _may_start(self) -> bool:
        """Return whether farmd may start what has failed. In a pause or an update the files may be half restored."""
        return not (self.is_paused or self.placement.is_updated())

    def _may_start_worker(self) -> bool:
        return self._may_start() and self.machine.may_start

    async def _start_worker(self, unit: str) -> None:
        await self._application.start_service(unit)
        self.lone_starts += 1
        self._call_subscribers()  # The fence may not know its control group yet.

    def _count_worker(self, cause: str) -> bool:
        """Count a worker's failure if a person has set a limit, and return whether that has stopped the module."""
        machine, now_s = self.machine, time.monotonic()
        is_counted = self.config.gives_up and not self.is_worked_on
        if is_counted and not machine.loops.allow(now_s) and machine.others_can:
            self._execute(machine.fail(ModuleAction.RESTART, cause, now_s))
        return not machine.wanted

    async def _run_transition(self, row: object, delay_s: float) -> None:
        """Wait `delay_s`, run the scripts of the current transition `row`, and give the result to the state machine.

        The commands that follow are carried out. Any exception counts as a failure of the module, and is not raised.
        """
        transition = self.machine.busy
        assert transition is not None
        assert transition is row
        only = self._restarting
        ill = bool(self._cause) and transition.action != "stopwait"
        if (ending := self._abandoning) is not None:
            self._abandoning = None
            await ending
            if transition.source in RUNNING:  # A restart may have started it again meanwhile.
                await self._application.kill_application()
        await asyncio.sleep(delay_s)
        try:
            await self._standby.end(transition.target, transition.action)
            if transition.target in RUNNING and not self._is_prepared:
                await self._prepare()
            failure = await self._application.run_transition(transition, only, ill=ill, saves=self._is_moving_guest)
            lacks = False
        except Exception as error:  # A fault of ours is the module's failure, and never leaves it between two states.
            failure, lacks = f"farmd could not carry out its scripts: {type(error).__name__}: {error}", is_lack(error)
            self._outside.emit(ModuleEventType.FAILED, f"has failed: {failure}", failure)
        if lacks and transition.target in RUNNING:
            self.placement.hand_over()  # This node retries forever after a lack, so the other would get no turn.
        self._started = True
        self.since = utc_text()
        if failure:
            self._only = only or services_to_restart(self.config, ())
        commands = self.machine.finished(failure, time.monotonic(), is_lack=lacks)
        if self.machine.busy is None and not failure:
            self._has_new_state = True
            self._emit_state()
        self._execute(commands)

    def _emit_state(self) -> None:
        """Emit the event about the state that a transition has reached, once the application is mended.

        A failure's story ends with that event. So all tries are one story, and people get no mail for each.
        """
        if self._steadying is not None:
            self._steadying.cancel()
        if not self._has_new_state or self.machine.busy is not None:
            return
        if left_s := self.machine.unsteady_for_s(time.monotonic()):
            if left_s < inf:
                self._steadying = asyncio.get_running_loop().call_later(left_s + _REST_S, self._emit_state)
            return
        self._has_new_state, self._emitted_state = False, self.state
        self._outside.emit(ModuleEventType.STATE, f"is {self.state}", "", {"runs": self.machine.serves})

    async def _before_start(self) -> None:
        self._outside.refuse_start()
        await self.placement.before_start()

    def _settle(self) -> None:
        """Make the checks, this node's share of clients and the state file agree with the state machine.

        Then call the subscribers.
        """
        self.checks.follow(self.machine, is_new=self._started, workers_run=self._workers_run)
        self._follow_workers()
        self._update_serving()
        self._file.follow(self.machine, self.config.services, self.since)
        self._call_subscribers()

    @property
    def _workers_run(self) -> bool:
        """Whether the module's workers should run now. A restart that is limited to other services spares them."""
        machine = self.machine
        is_spared = self._restarting and not any(check.target in self._restarting for check in self.checks.of_workers)
        return machine.state in RUNNING and (machine.busy is None or bool(is_spared))

    def _follow_workers(self) -> None:
        if self.checks.of_workers:
            self.workers.follow(should_run=self._workers_run, is_worked_on=self.is_worked_on)

    def _call_subscribers(self) -> None:
        for on_change in self._subscribers:
            on_change()

    @property
    def _is_moving_guest(self) -> bool:
        """Whether the running transition stops a sound guest for the other node, so that its memory should go along."""
        machine = self.machine
        if not self.workload.moves_with_memory or machine.busy is None or machine.busy.source not in RUNNING:
            return False
        is_left = not machine.allowed or (not machine.wanted and machine.others_can)
        return is_left and not (self._cause or self._was_killed or machine.failure)

    def _update_serving(self) -> None:
        """Give this node the module's clients once all checks pass, and take them away at the first failure."""
        self.placement.note_health()
        if self._is_moving_guest:
            return  # It serves on while its memory is saved.
        good, bad = self.checks.verdict()
        if not self.machine.serves:
            wanted, reason = False, self._cause or self.placement.why_not_serving
        elif good is None:
            return  # Not known yet: a restart of farmd must not move clients.
        elif not good:
            wanted, reason = False, bad
        else:
            wanted, reason = True, "the application is healthy"
            self._cause = ""
            self.machine.mark_healthy(time.monotonic())
            self._emit_state()
        if wanted is not self.serving:
            self.serving = wanted
            self._outside.serve(wanted, reason, is_commanded=not self._cause and not bad)
            self._call_subscribers()  # A check's result comes without a change of state.

    def _dependency_data(self) -> dict[str, list[str]]:
        """Return event data that names the needed modules which are down; {} if the module checks no other module."""
        checks = [check for check in self.config.checks if check.kind is CheckKind.MODULE]
        states = self.checks.states()
        down = [check.target for check in checks if states.get(check.resource) is ResourceState.DOWN]
        return {"needs": down} if checks else {}

    def _due_actions(self) -> Due:
        return decide(self._rules, {**self.checks.states_for_rules(), **self._far}, self.checks.last_messages())

    def _evaluate_rules(self, *, has_turn: bool = False) -> None:
        """Evaluate the failover rules, begin any recovery action that is due, and update whether this node gets
        clients.

        A running application is left alone while its checks are paused, or a rolling operation, planned restart or
        package update works on it. So is a guest that rests. `has_turn` lets a restart begin that has been waiting for
        other nodes.
        """
        self.awaits_turn = False
        self._follow_workers()
        has_rested = self._guest_rests
        self._guest_rests = self.checks.states().get(GUEST_CHECK) is ResourceState.DOWN
        if has_rested and not self._guest_rests and self.machine.serves:
            self._begin_checks_anew()
        is_left_alone = self.is_paused or self._is_rolled or self._planned_restarts or self._guest_rests
        if self.machine.state in RUNNING and (is_left_alone or self.placement.is_updated()):
            self._update_serving()
            return
        due = self._due_actions()
        now_s = time.monotonic()
        commands = self.machine.update_wait_cause(due.waits_for, now_s, unsure=due.unsure)
        why = due.event_data(ModuleAction.WAIT)
        stays = self.config.mode is ModuleMode.FARM and is_about_answers(due, self.config.checks)
        if self.placement.is_dead and not self.machine.others_can:
            stays = False  # Left as it is, it would never serve again.
        is_due = due.action is not ModuleAction.NONE and not (stays and self.machine.left_ill)
        if stays and self.checks.symptom(due.resources) is CheckSymptom.DELIBERATE:
            is_due = False
        elif stays and self.placement.is_usable and self.machine.would_restart_ill(now_s):
            if self.checks.may_pass(due.resources):
                is_due = False
            elif self.checks.verdict()[0] is False:
                is_due = has_turn
                self.awaits_turn = not has_turn
        if is_due and self.machine.busy is None and self.machine.state in RUNNING and not self.machine.rests_for:
            # Also a swap stops the application here. It starts again where the module is allowed to run then.
            action = due.action
            if action is ModuleAction.SWAP and not self.placement.hand_over():
                action = ModuleAction.STOPSTART
            self._cause = due.cause
            why = due.event_data(due.action)
            self._only = services_to_restart(self.config, due.resources)
            commands += self.machine.fail(action, due.cause, now_s, may_stay_ill=stays, has_turn=has_turn)
        if commands:
            self._execute(commands, why)
        else:
            self._update_serving()


def _has_failed_too_often(trouble: str) -> bool:
    """Return whether a module's stored `trouble` text means that it was stopped after too many failures.

    The state files of release 80bd2e1d have only that text.
    """
    return trouble.startswith("stopped for good")
