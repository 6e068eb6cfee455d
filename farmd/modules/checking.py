# SPDX-License-Identifier: Apache-2.0
"""A module's checks on this node: which ones run, their results, and the resource states that scripts set."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from urllib.parse import urlsplit

from farmd.base.privacy import private
from farmd.config.module.review import build_fault
from farmd.config.module.values import CheckKind, CheckPhase, ModuleAction, ModuleCheck, ModuleConfig, ModuleMode
from farmd.host.cgroups import ControlGroup
from farmd.model.runtime.resources import ResourceState
from farmd.modules.checks.kinds import build, subject_of
from farmd.modules.checks.looping import LoopingScript
from farmd.modules.checks.percentage import PercentageCheck
from farmd.modules.checks.probe import BrokenCheck, CheckContext, CheckSymptom
from farmd.modules.checks.watch import CheckWatch, PollPace, WasHeld, never_held
from farmd.modules.decisions import ANSWERS, worker_checks
from farmd.modules.kinds.choosing import workload_of
from farmd.modules.machine import ModuleMachine, ModuleState
from farmd.modules.ocf.calls import OcfCalls
from farmd.modules.outside import DaemonCalls
from farmd.modules.scripts import ScriptRunner
from farmd.modules.untried import UntriedChecks


class ModuleChecks:
    """The checks of one module. `farmd.modules.decisions` decides what follows from them."""

    def __init__(
        self,
        config: ModuleConfig,
        scripts: ScriptRunner,
        outside: DaemonCalls,
        group: str,
        untried: UntriedChecks,
        on_news: Callable[[], None],
        agents: OcfCalls | None = None,
        was_held: WasHeld = never_held,
    ) -> None:
        """Set up the checks of the module `config`, without starting any.

        `group` names the control group in which check scripts run. `untried` tracks the new checks that have never
        passed. `on_news` is called when a result may have changed. `was_held` tells whether the mirror has held up
        writes, so that a failure does not count.
        """
        self._config, self._scripts, self._outside = config, scripts, outside
        self._group, self._on_news, self._agents = group, on_news, agents
        self.untried = untried
        self._was_held = was_held
        self.of_workers = worker_checks(config)
        self.is_frozen_by_farmd: Callable[[], bool] = lambda: False
        """Set by a single instance, which freezes its job while its node has no lease."""
        self._watches: dict[str, tuple[ModuleCheck, CheckWatch | LoopingScript]] = {}
        self._states_from_scripts: dict[str, ResourceState] = {}
        """Resources that scripts set themselves."""
        self._percentages: dict[str, int] = {}
        """By resource, what the checks with `sets_weight` ask for."""

    @property
    def group(self) -> ControlGroup:
        """The control group below which the scripts of checks run."""
        return ControlGroup(self._group)

    async def begin(self) -> None:
        """Kill check scripts that a killed farmd has left running, and find the new checks that have never passed."""
        self.untried.begin({check.resource for check in self._config.checks if self._why_unbuildable(check)})
        await self.group.kill()

    def end(self) -> None:
        """Stop all checks."""
        for _, watch in self._watches.values():
            watch.stop()
        self._watches.clear()
        self._percentages.clear()

    def renew(self, check: ModuleCheck) -> None:
        """Forget what `check` has seen, because its service was started again. Does nothing if it does not run."""
        if check.resource in self._watches:
            self._watches[check.resource][1].stop()
            self._watches[check.resource] = check, self._start_watch(check, 1)

    def set_resource_state(self, name: str, state: ResourceState) -> None:
        """Record the `state` that a script reports for the resource `name`.

        The report of a looping check script that was already ended is ignored.
        """
        if any(check.goes_on and check.resource == name for check in self._config.checks):
            # Ignore a checker that was ended: its report that the application has stopped may arrive late.
            watch = self._watches.get(name, (None, None))[1]
            if isinstance(watch, LoopingScript):
                watch.set(state)
            return
        self._states_from_scripts[name] = state
        self._on_news()

    def states(self) -> dict[str, ResourceState]:
        """Return the current state of each resource, from its check or as a script has set it."""
        return {name: watch.state for name, (_, watch) in self._watches.items()} | self._states_from_scripts

    def states_for_rules(self) -> dict[str, ResourceState]:
        """Return the resource states that failover rules evaluate. A new check that has never passed counts as up."""
        untried = self.untried.resources
        return {name: ResourceState.UP if name in untried else state for name, state in self.states().items()}

    def last_messages(self) -> dict[str, str]:
        """Return the message of each running check's last result, by resource."""
        return {name: watch.text for name, (_, watch) in self._watches.items()}

    def not_run(self) -> dict[str, str]:
        """Return the checks that cannot be run now, each with the cause."""
        watches = self._watches.items()
        return {name: watch.not_run for name, (_, watch) in watches if isinstance(watch, CheckWatch) and watch.not_run}

    def redirect_only_checks(self) -> dict[str, str]:
        """Return the HTTP checks that decide about clients and get only a redirect, each with the redirect's URL.

        A check is left out if another check gets the page itself. The keys are the checks' resource names.
        """
        redirects = {}
        seeing = []
        for name in self.deciding():
            check, watch = self._watches.get(name, (None, None))
            if check and check.kind is CheckKind.HTTP and isinstance(watch, CheckWatch):
                if watch.blinding_redirect:
                    redirects[check] = watch.blinding_redirect
                elif check.status is None or not 300 <= check.status < 400:
                    seeing.append(check)
        return {
            check.resource: url
            for check, url in redirects.items()
            if not any(_stands_in_for(other, check, url) for other in seeing)
        }

    def took_ms(self, resource: str) -> list[float]:
        """Return the durations of the last successful runs of the check of `resource`, oldest first."""
        watch = self._watches.get(resource, (None, None))[1]
        return list(watch.took_ms) if isinstance(watch, CheckWatch) else []

    def verdict(self) -> tuple[bool | None, str]:
        """Return whether the checks allow the application to have clients, and the first failing check's message.

        The first value is None while no check fails and some check has no result yet.
        """
        counted = self._deciding_watches()
        bad = next((watch.text for watch in counted if watch.good is False), "")
        is_known = bad or all(watch.good is not None for watch in counted)
        return (not bad if is_known else None), bad

    def awaits_answer(self) -> bool:
        """Return whether a check that decides about clients still waits for the application's first good answer."""
        return any(watch.state is ResourceState.INIT and not watch.good for watch in self._deciding_watches())

    def lacks_a_part(self) -> bool:
        """Return whether a check fails that does not query the application: a service or process is gone, say."""
        others = [watch for check, watch in self._watches.values() if check.kind not in ANSWERS]
        return any(watch.good is False and watch in others for watch in self._deciding_watches())

    def times_out(self) -> bool:
        """Return whether a check that decides about clients has timed out."""
        return any(isinstance(watch, CheckWatch) and watch.has_timed_out for watch in self._deciding_watches())

    def symptom(self, resources: Collection[str]) -> CheckSymptom:
        """Return the gravest symptom that the checks of `resources` have seen."""
        watches = [self._watches.get(name, (None, None))[1] for name in resources]
        seen = [watch.symptom if isinstance(watch, CheckWatch) else CheckSymptom.UNKNOWN for watch in watches]
        return min(seen, default=CheckSymptom.UNKNOWN)

    def recheck(self, *, passing: bool) -> None:
        """Rerun at once the checks that decide whether this node gets clients: the passing ones, or else the failing.

        `passing` says which of the two.
        """
        for watch in self._deciding_watches():
            if isinstance(watch, CheckWatch) and watch.good is passing:
                watch.recheck()

    def deciding(self) -> list[str]:
        """Return the resource names of the checks that say whether the application is healthy, running or not.

        Those are the checks of the running application that have an action, except new ones that have never passed.
        """
        running = (check for check in self._config.checks if check.phase is CheckPhase.RUNNING)
        acting = (check.resource for check in running if check.action is not ModuleAction.NONE)
        return [name for name in acting if name not in self.untried.resources]

    async def poll_now(self, resource: str) -> tuple[bool, str]:
        """Run the check of `resource` now, and return whether it passes, and its message.

        A looping script is not run again: its last report counts. A check that is not started counts as failing.
        """
        if resource not in self._watches:
            return False, f"{resource} does not run"
        watch = self._watches[resource][1]
        passes = await watch.poll_now() if isinstance(watch, CheckWatch) else bool(watch.good)
        return passes, watch.text

    def may_pass(self, resources: Collection[str]) -> bool:
        """Return whether all `resources` are down but may be up in a moment; False if `resources` is empty.

        That holds for a check whose last run has passed, but not yet often enough, or that is being run again.
        """
        watches = [self._watches.get(name, (None, None))[1] for name in resources]
        return bool(watches) and all(
            isinstance(watch, CheckWatch) and watch.state is ResourceState.DOWN and (watch.good or watch.is_stale)
            for watch in watches
        )

    def lowest_percentage(self) -> tuple[int, str]:
        """Return the lowest percentage of its weight that a check leaves this node, and that check's resource name.

        Return (100, "") if no check sets the weight.
        """
        return min(((percent, name) for name, percent in self._percentages.items()), default=(100, ""))

    def _note_percentage(self, resource: str, percent: int) -> None:
        """Record the percentage of its weight that the check of `resource` leaves this node, and
        notify the supervisor.
        """
        self._percentages[resource] = percent
        self._on_news()

    def _deciding_watches(self) -> list[CheckWatch | LoopingScript]:
        """Return the watches of the running checks that decide about clients. A worker has none."""
        running = (self._watches[name] for name in self.deciding() if name in self._watches)
        return [watch for check, watch in running if check not in self.of_workers]

    def follow(self, machine: ModuleMachine, *, is_new: bool, workers_run: bool = False) -> None:
        """Start the checks that belong to the module's current state, and stop the others.

        `is_new` says that this farmd has started the application, so its first good answer may take a while. Workers
        are watched if `workers_run`, also while the web process restarts.
        """
        before = machine.state is not ModuleState.STOP or machine.busy is not None
        phases = {CheckPhase.BEFORE: before, CheckPhase.RUNNING: machine.serves}
        watched_before = set(self._watches)
        for check in self._config.checks:
            name, wanted = check.resource, workers_run if check in self.of_workers else phases[check.phase]
            if wanted and name not in self._watches:
                self._watches[name] = check, self._start_watch(check, machine.patience if is_new else 0)
            elif not wanted and name in self._watches:
                self._watches.pop(name)[1].stop()
                self._percentages.pop(name, None)
        if watched_before != set(self._watches):
            self._on_news()

    def _why_unbuildable(self, check: ModuleCheck) -> str:
        """Return why `check` cannot be built, or "" if it can.

        `module add` refuses such a check, but a stored module may have one.
        """
        if fault := build_fault(check):
            return private(fault.as_error().cause)  # It quotes the check's arguments.
        if check.goes_on and not os.path.isfile(self._config.scripts / check.target):
            return f"{check.target} cannot be run: the file is missing"
        return ""

    def _start_watch(self, check: ModuleCheck, patience: int) -> CheckWatch | LoopingScript:
        """Start running `check` repeatedly, and return the object that tracks its results.

        `patience` multiplies the time that the application gets for its first good answer; 0: no grace. A check that
        cannot be built always fails. Never raises, because the module's commands pass through this method.
        """
        if not (fault := self._why_unbuildable(check)):
            try:
                return self._build_watch(check, patience)
            except Exception as error:
                fault = f"the check cannot be built: {type(error).__name__}: {private(str(error))}"
        pace = PollPace(check.interval_s, check.timeout_s, rise=1, fall=1)
        return CheckWatch(BrokenCheck(fault), pace, lambda: self._on_state_change(check.resource))

    def _build_watch(self, check: ModuleCheck, patience: int) -> CheckWatch | LoopingScript:
        """Start running `check` repeatedly, and return the object that tracks its results.

        `patience` multiplies the time that the application gets for its first good answer; 0: no grace.
        """
        environment = self._scripts.environment
        group = ControlGroup(f"{self._group}/{check.resource.replace('/', '_')}")
        first_good_s = workload_of(self._config).first_answer_s
        first_s = first_good_s * patience if check.kind in ANSWERS and not self._is_condition(check) else 0.0
        was_held = self._was_held if self._config.pair and check.kind in (*ANSWERS, CheckKind.OCF) else None
        if check.goes_on:
            script = self._config.scripts / check.target
            argv = [str(script), self._config.name, check.resource, *check.argument_words()]
            return LoopingScript(argv, group, environment, self._on_check_result, first_s, was_held)
        daemon = self._outside
        context = CheckContext(self._config.scripts, environment, daemon.module_state, group, daemon.reached)
        if check.target in self._config.services and (
            self._config.application or self._config.mode is ModuleMode.LIGHT
        ):
            context = replace(context, is_frozen_by_farmd=self.is_frozen_by_farmd)
        if self._agents is not None and check.kind is CheckKind.OCF:
            check, probe = self._agents.monitor(check)
        else:
            probe = build(check, context)
        # The kernel's fence knows the checks of a database by their control group.
        if check.kind is CheckKind.COMMAND and self._config.pair is None:
            probe = daemon.commands.join(self._config, check, probe, environment["PATH"])
        if check.sets_weight:
            probe = PercentageCheck(probe, partial(self._note_percentage, check.resource))
        pace = PollPace(check.interval_s, check.timeout_s, check.rise, check.fall, first_s, self._is_condition(check))
        return CheckWatch(
            probe, pace, lambda: self._on_state_change(check.resource), subject_of(check), was_held or never_held
        )

    def _is_condition(self, check: ModuleCheck) -> bool:
        """Return whether `check` decides where the module should run, instead of testing the started application."""
        is_chosen_by = self._config.floating or check.weight or check.elects or check.kind is CheckKind.COMMAND
        return check.phase is CheckPhase.BEFORE and bool(is_chosen_by)

    def _on_state_change(self, resource: str) -> None:
        """Note the new state of the check of `resource` for the story of a failover, and notify the module's
        supervisor.
        """
        if resource in self._watches:
            watch = self._watches[resource][1]
            self._outside.note("module.check", f"{resource} is {watch.state}: {watch.text}")
        self._on_check_result()

    def _on_check_result(self) -> None:
        """Record which new checks have now passed, so that farmd acts on them, and notify the module's supervisor."""
        watches = self._watches.items()
        self.untried.passed(
            {name for name, (_, watch) in watches if watch.good and watch.state is not ResourceState.DOWN}
        )
        self._on_news()


def _stands_in_for(seeing: ModuleCheck, blind: ModuleCheck, redirect_url: str) -> bool:
    """Return whether the check `seeing` requests the page for which the check `blind` gets only a redirect.

    A check of port 443 usually does that for port 80.
    """
    path = urlsplit(blind.target).path or "/"
    if path == "/" and not blind.host:  # It asks for no site and no page, only whether the port answers.
        return True
    redirect = urlsplit(redirect_url)
    has_same_page = (urlsplit(seeing.target).path or "/") in (path, redirect.path)
    return has_same_page and seeing.host in (blind.host, redirect.hostname)
