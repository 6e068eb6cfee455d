# SPDX-License-Identifier: Apache-2.0
"""Failover drills: a mirror module is really switched over to its standby and back, and the pauses are timed.

In a standby drill the application only starts on a clone of the secondary's replica, unseen by clients.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol
from urllib.parse import quote

from starlette.requests import Request

from farmd.base.clock import utc_text
from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.admin import (
    DRILL_FAILED,
    DRILL_FIREWALL,
    DRILL_MODULE_FAILED,
    DRILL_NO_ANSWER,
    DRILL_NO_STANDBY,
    DRILL_NOT_SERVING,
    DRILL_NOT_TIMED,
    DRILL_RUNNING,
    DRILL_TIMED_OUT,
    STANDBY_HAS_ERROR,
)
from farmd.base.findings.catalogue.modules import STANDBY_TEST_FAILED
from farmd.base.phrases import listed, state_word
from farmd.base.privacy import with_private_query
from farmd.base.tasks import Tasks
from farmd.client import module_path
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import ModuleCheck, ModuleConfig
from farmd.daemon.modules.command_plans import drill_plan, standby_drill_plan
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.answers import DrillData, ModuleData, Operation, TimedSwapData, TrialData
from farmd.model.libvirt_needs import GuestStanding
from farmd.model.runtime.callers import AccessRole, Caller
from farmd.model.runtime.events import ModuleEventType
from farmd.modules.as_client import vip_check, why_unanswered
from farmd.modules.machine import ModuleState, Readiness

_POLL_S = 0.1
_TRIAL_POLL_S = 0.5
_LONGEST_S = 120.0
_ANSWER_S = 90.0
"""How long an application that was started may take until it answers clients."""
_REACH_S = 15.0
"""How long an application that is healthy on its own node may take until it answers the other node."""
_SERVES, _FOLLOWS = ("PRIM", "Ready"), ("SECOND", "Ready")
_TIMING_S = 210.0
"""Seconds after which the timing of a switchover gives up."""
_AGAIN_S = 0.02
"""Seconds between two test requests while a switchover is timed."""
_ENOUGH = 5
"""Answers in a row that end the timing. Few, because MySQL blocks an address after 100 connections without a login."""


class _Drill(NamedTuple):
    """A drill that a user has requested."""

    module: str
    primary: str
    standby: str
    only_standby: bool
    by: Caller


class Drills(Controller):
    """Runs one drill at a time, and logs its result as an event.

    Stores the result of each module's last failover drill, or why a drill was aborted.
    """

    name = "drills"
    tolerates = ()

    def __init__(self, nodes: ClusterNodes, emit: EmitEvent, file: Path) -> None:
        """Load each module's last result from `file`, which keeps it after the event log has dropped the event."""
        super().__init__(emit)
        self._file = StateFile[dict[str, DrillData]](file, {})
        self._last = self._file.read()
        self.routes = (ChangeRoute("/v1/drills/{module}", "Operation", self._prepare, least=AccessRole.CONTROL),)
        self._nodes = nodes
        self._asked: _Drill | None = None
        """The drill that runs, or is about to."""

    async def step(self) -> StepResult:
        """Run the requested drill, if there is one, and record why it failed if it is aborted."""
        if self._asked is None:
            return StepResult()
        module, primary, standby, only_standby, by = self._asked
        try:
            await (self._run_standby_drill if only_standby else self._run_failover_drill)(module, primary, standby, by)
        except FarmError as error:
            states = _states(await self._module_statuses(module))
            situation = _describe_states(states)
            if states.get(standby, ("", ""))[0] in ("PRIM", "ALONE"):
                situation += f". To move it back, run `farmctl switchover {module}` on {standby}"
            self._record_result(module, [], f"{module} did not complete its drill: {error.cause}. Now {situation}")
        finally:
            self._asked = None
        return StepResult()

    async def _prepare(self, request: Request, module: str, *, standby: bool = False) -> Prepared:
        """Start a failover drill of a mirror module.

        With `standby`, only start the application on a clone of the standby's replica.
        """
        self._refuse_if_running(module)
        primary, standby_node = await self._find_ready_pair(module)
        if standby:
            await self._refuse_known_errors(module, standby_node)
        by = Caller(f"a drill by {request.state.caller.name}", AccessRole.CONTROL)  # Events and stories name it.
        plan = standby_drill_plan(module, standby_node) if standby else drill_plan(module, primary, standby_node)
        return Prepared(plan, partial(self._begin, _Drill(module, primary, standby_node, standby, by)))

    async def _begin(self, drill: _Drill) -> Operation:
        module, primary, standby, only_standby, _ = drill
        self._refuse_if_running(module)  # Another request may have come while the nodes were asked.
        self._asked = drill
        self.wake()
        if only_standby:
            return Operation(accepted=True, text=f"{module} starts on a clone of the replica of {standby}")
        return Operation(accepted=True, text=f"{module} goes from {primary} to {standby} and back")

    def _refuse_if_running(self, module: str) -> None:
        if self._asked is not None:
            raise DRILL_RUNNING.error(module=module, running=self._asked.module)

    async def _refuse_known_errors(self, module: str, standby: str) -> None:
        """Raise Refused if `standby` reports an error of `module` that a standby drill would miss,
        such as a firewall.
        """
        for problem in (await self._nodes.call(standby, "GET", "/v1/status")).data["problems"]:
            is_error = problem.get("module") == module and problem["severity"] == "error"
            if is_error and not (STANDBY_TEST_FAILED.matches(problem) or problem.get("is_data_risk")):
                raise STANDBY_HAS_ERROR.error(standby=standby, cause=problem["text"], remedy=problem["next_step"])

    async def _run_failover_drill(self, module: str, first: str, second: str, by: Caller) -> None:
        """Switch `module` over from the node `first` to `second` and back, and record how long clients waited.

        The switchovers are logged as ordered by `by`. If the module has data outside its mirror, only record a failed
        drill. Raise FarmError if a switchover fails; if `second` answers no client, try to move the module back first.
        """
        # A switchover refuses only for errors, and the application would answer without its data, too.
        if lacks := await self._standby_lacks(module, first, "unreplicated"):
            self._record_result(module, [], f"{module} cannot pass a drill, and stays on {first}: {lacks}")
            return
        await self._switch_over(module, first, second, by)
        try:
            outbound = await self._await_timing(module, first, second)
        except FarmError as error:
            back = f"The drill has moved it back to {first}"
            try:
                await self._switch_over(module, second, first, by)
            except FarmError as failure:
                back = f"The drill could not move it back: {failure.cause}"
            raise DRILL_FAILED.error(module=module, cause=error.cause, back=back) from error
        await self._switch_over(module, second, first, by)
        swaps = (outbound, await self._await_timing(module, second, first))
        pauses_ms = [swap["pause_ms"] for swap in swaps]
        waited, target = listed([f"{pause} ms" for pause in pauses_ms]), swaps[0]["asked"]
        outcome = f"clients waited {waited} for an answer at {target}" if target else f"no node served it for {waited}"
        text = f"{module} went from {first} to {second} and back in a drill: {outcome}"
        self._record_result(module, pauses_ms, text)

    async def show(self) -> ControllerStatus:
        """Return the result of each module's last drill, for the status."""
        return ControllerStatus(tuple(self._last.values()))

    def _record_result(self, module: str, pauses_ms: Sequence[int], text: str) -> None:
        """Emit an event with the result `text` of a failover drill of `module`, and store it as the last result.

        `pauses_ms` has how long clients waited at each switchover; if it is empty, the drill has failed.
        """
        good = bool(pauses_ms)
        kind = ModuleEventType.DRILLED if good else ModuleEventType.DRILL_FAILED
        self._emit(kind, text, {"module": module} | ({"pauses_ms": pauses_ms} if good else {}))
        self._last[module] = DrillData(module=module, at=utc_text(), good=good, text=text)
        self._file.try_write(self._last)  # The event has the result, even if the file lacks it.

    async def _switch_over(self, module: str, source: str, target: str, by: Caller) -> None:
        """Switch `module` over from the node `source` to `target` in the name of `by`, and have `source` time it.

        Return once `target` is primary and both are ready. Raise FarmError if the module fails or that takes too long.
        """
        await self._nodes.call(source, "POST", _swap_path(module), {}, within_s=_LONGEST_S, caller=by)
        await self._wait_for_states(module, {target: _SERVES, source: _FOLLOWS})

    async def _await_timing(self, module: str, node: str, primary: str) -> TimedSwapData:
        """Wait until the old primary `node` has timed its switchover of `module`, and return the timing.

        The new primary, `primary`, is ready before it answers clients. Raises FarmError if it never answers them.
        """
        last_unhealthy_s = time.monotonic()
        for _ in range(round(_ANSWER_S / _POLL_S)):
            swap: TimedSwapData = (await self._nodes.call(node, "GET", _swap_path(module))).data
            if not swap["running"]:
                break
            if not (await self._nodes.call(primary, "GET", module_path(module))).data["serving"]:
                last_unhealthy_s = time.monotonic()
            elif time.monotonic() - last_unhealthy_s > _REACH_S:
                raise DRILL_FIREWALL.error(primary=primary, node=node, trouble=swap["trouble"])
            await asyncio.sleep(_POLL_S)
        if swap["trouble"] or swap["running"]:
            raise DRILL_NO_ANSWER.error(node=node, trouble=swap["trouble"] or f"no answer came within {_ANSWER_S:g} s")
        status: ModuleData = (await self._nodes.call(primary, "GET", module_path(module))).data
        if status.get("guest") == GuestStanding.BOOTED:
            raise DRILL_MODULE_FAILED.error(module=module, node=primary, trouble="has booted anew, without its memory")
        return swap

    async def _run_standby_drill(self, module: str, primary: str, node: str, by: Caller) -> None:
        """Have the standby `node` start `module` on a clone of its replica, wait for the result, and log it.

        The request is made in the name of `by`. If `primary` reports that the standby lacks something that the
        application needs, nothing is started and a failure is logged.
        """
        # The application would start, but with other data.
        if lacks := await self._standby_lacks(module, primary, "problems", "unreplicated"):
            self._emit(ModuleEventType.TRIAL_FAILED, lacks, {"module": module})
            return
        await self._nodes.call(node, "POST", f"{module_path(module)}/trial", {}, caller=by)
        while True:
            await asyncio.sleep(_TRIAL_POLL_S)
            drill: TrialData = (await self._nodes.call(node, "GET", module_path(module))).data["trial"]
            if not drill["running"]:
                break
        if node in self._nodes.others:  # A standby drill on this node has logged its own event.
            has_passed = drill["good"] and not drill.get("impossible")
            kind = ModuleEventType.TRIAL_PASSED if has_passed else ModuleEventType.TRIAL_FAILED
            self._emit(kind, drill["text"], {"module": module})

    async def _standby_lacks(self, module: str, primary: str, *lists: str) -> str:
        """Ask `primary` what the standby would lack to run `module`, and return the first problem with its remedy.

        The primary checks anew what the application uses (its footprint). `lists` names the lists in its answer to
        search, such as "unreplicated". Return "" if they are empty or the request fails.
        """
        with suppress(FarmError):
            footprint = await self._nodes.call(primary, "GET", f"{module_path(module)}/footprint", within_s=_REACH_S)
            for name in lists:
                for problem in footprint.data[name]:
                    return f"{problem['text']}. {problem['next_step']}"
        return ""

    async def _find_ready_pair(self, module: str) -> tuple[str, str]:
        """Return the names of `module`'s primary and standby. Raises Refused unless both are Ready and it serves."""
        modules = await self._module_statuses(module)
        states = _states(modules)
        node_by_state = {state: name for name, state in states.items()}
        if node_by_state.keys() >= {_SERVES, _FOLLOWS}:
            if not modules[node_by_state[_SERVES]]["serving"]:
                raise DRILL_NOT_SERVING.error(module=module, primary=node_by_state[_SERVES])
            return node_by_state[_SERVES], node_by_state[_FOLLOWS]
        raise DRILL_NO_STANDBY.error(module=module, states=_describe_states(states))

    async def _module_statuses(self, module: str) -> dict[str, ModuleData]:
        """Return the status of `module` on each node that answers, by node name."""
        answers = await self._nodes.call_all("GET", module_path(module))
        return {node: answer.data for node, answer in answers.items() if not isinstance(answer, FarmError)}

    async def _wait_for_states(self, module: str, wanted: Mapping[str, tuple[str, str]]) -> None:
        """Wait until `module` has the `wanted` state and readiness on each node.

        Raises FarmError if the module fails on a node, or after `_LONGEST_S`.
        """
        states: Mapping[str, tuple[str, str]] = {}
        try:
            async with asyncio.timeout(_LONGEST_S):
                while True:
                    statuses = await self._module_statuses(module)
                    if (states := _states(statuses)) == wanted:
                        return
                    for node, data in statuses.items():
                        if data["trouble"]:
                            raise DRILL_MODULE_FAILED.error(module=module, node=node, trouble=data["trouble"])
                    await asyncio.sleep(_POLL_S)
        except TimeoutError as error:
            raise DRILL_TIMED_OUT.error(module=module, within_s=_LONGEST_S, states=_describe_states(states)) from error


def _swap_path(module: str) -> str:
    return f"/v1/drills/{quote(module, safe='')}/swap"


def _states(statuses: Mapping[str, ModuleData]) -> dict[str, tuple[str, str]]:
    return {node: (data["state"], data["readiness"]) for node, data in statuses.items()}


def _describe_states(states: Mapping[str, tuple[str, str]]) -> str:
    description = ", ".join(
        f"{name} is {state_word(state)} ({readiness})" for name, (state, readiness) in states.items()
    )
    return description or "no node that has it answers"


class ModulesHere(Protocol):
    """The part of this node's module manager that timed switchovers use."""

    def standing_of(self, name: str) -> tuple[ModuleState, Readiness]:
        """Return the state and readiness of the module `name` on this node."""

    async def command(self, name: str, verb: str, cause: str) -> Operation:
        """Give the command `verb`, such as "swap", to the module `name` on this node. Raises FarmError.

        `cause` is empty for a planned command. A stop or restart with a `cause` counts as a failure.
        """


class TimedSwaps(Controller):
    """Times the switchovers of a drill. The node that leads the drill asks the primary for one, and later for the
    result.

    The primary hands the module over, and meanwhile sends it requests as a client would. Only the node that gives the
    module up can do that. As soon as the application has ended there, what that node sends to the VIP goes out to the
    network and through the other node's filter (`local_routes`). The node that takes over would answer itself before
    any client gets through.
    """

    def __init__(self, config: FarmConfig, modules: ModulesHere, nodes: ClusterNodes) -> None:
        super().__init__()
        self.name = "timed swaps"
        path = "/v1/drills/{module}/swap"
        self.routes = (
            ApiRoute(path, "Operation", self._begin, "POST", AccessRole.CONTROL),
            ApiRoute(path, "TimedSwap", self._result),
        )
        self._config, self._modules, self._nodes = config, modules, nodes
        self._last: dict[str, TimedSwapData] = {}
        self._tasks = Tasks()

    def after_run(self) -> None:
        """Cancel the tasks that still time a switchover, once this controller has stopped."""
        self._tasks.cancel()

    async def _begin(self, module: str) -> Operation:
        """Switch a module over to its standby, and begin to time how long clients wait."""
        operation = await self._modules.command(module, "swap", "")
        config = next(candidate for candidate in self._config.modules if candidate.name == module)
        # Behind a balancer this node may not be able to reach the VIP as a client does.
        check = vip_check(config) if self._config.filters else None
        target = with_private_query(check.target) if check else ""
        self._last[module] = TimedSwapData(
            asked=target, running=True, pause_ms=0, trouble="the module has not left this node yet"
        )
        self._tasks.start(self._measure_pause(config, check, self._last[module]))
        return operation

    async def _result(self, module: str) -> TimedSwapData:
        """Return the timing of a module's last timed switchover from this node."""
        if module not in self._last:
            raise DRILL_NOT_TIMED.error(module=module)
        return self._last[module]

    async def _why_no_answer(self, module: ModuleConfig, check: ModuleCheck | None, *, is_here: bool) -> str:
        """Try `module` once as a client would, and return why it does not answer, or "" if it does.

        Without a `check`, the module's state decides. `is_here` says that this node is still the primary.
        """
        if check is not None:
            return await why_unanswered(check, from_afar=not is_here)
        assert module.pair is not None
        peer = next(node for node in module.pair.nodes if node != self._config.me.name)
        try:
            is_serving = is_here or (await self._nodes.call(peer, "GET", module_path(module.name))).data["serving"]
        except FarmError as error:
            return error.cause
        return "" if is_serving else f"it is not healthy on {peer}"

    async def _measure_pause(self, module: ModuleConfig, check: ModuleCheck | None, result: TimedSwapData) -> None:
        """Probe `module` during a switchover until the other node answers, and update `result` in place.

        `check` is the probe; with None, the module's reported state decides. `pause_ms` in `result` becomes the longest
        time between two answers. `trouble` stays set if the module came back, or did not answer within `_TIMING_S`.
        """
        answered_s, in_a_row, has_left = time.monotonic(), 0, False
        with suppress(TimeoutError):
            async with asyncio.timeout(_TIMING_S):
                while in_a_row < _ENOUGH:
                    await asyncio.sleep(_AGAIN_S)
                    state, readiness = self._modules.standing_of(module.name)
                    is_here = state in (ModuleState.PRIM, ModuleState.ALONE)
                    if is_here and has_left:
                        result["trouble"] = "the module has come back to this node"
                        break
                    if is_here and readiness is not Readiness.READY:
                        continue  # The application may still answer this node, but no other client gets in.
                    has_left = not is_here
                    if cause := await self._why_no_answer(module, check, is_here=is_here):
                        in_a_row, result["trouble"] = 0, cause
                        continue
                    before_s, answered_s = answered_s, time.monotonic()
                    result["pause_ms"] = max(result["pause_ms"], round((answered_s - before_s) * 1000))
                    in_a_row += has_left
                else:
                    result["trouble"] = ""
        result["running"] = False
