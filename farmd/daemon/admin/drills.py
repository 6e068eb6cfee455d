# SPDX-License-Identifier: Apache-2.0
"""A drill: a module of mode mirror goes to its other node and back, for real, and is timed.

In a standby drill the application only starts on a clone of the secondary's replica, unseen by clients.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol
from urllib.parse import quote

from starlette.requests import Request

from farmd.base.clock import utc_text
from farmd.base.errors import FarmError
from farmd.base.phrases import listed, state_word
from farmd.base.privacy import with_private_query
from farmd.base.tasks import Tasks
from farmd.client import module_path
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import ModuleCheck, ModuleConfig
from farmd.daemon.modules.trial import FAILED, PASSED
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.daemon.runtime.state_file import StateFile
from farmd.findings.catalogue.admin import (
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
from farmd.findings.catalogue.modules import STANDBY_TEST_FAILED
from farmd.model.answers import DrillData, ModuleData, Operation, TimedSwapData, TrialData
from farmd.model.callers import AccessRole, Caller
from farmd.model.events import ModuleEventType
from farmd.modules.as_client import clients_check, why_unanswered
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
"""Seconds after which this node stops asking."""
_AGAIN_S = 0.02
"""Seconds between two questions."""
_ENOUGH = 5
"""Answers in a row that end the timing. Few, because MySQL blocks an address after 100 connections without a login."""


class _Drill(NamedTuple):
    module: str
    primary: str
    standby: str
    only_standby: bool
    by: Caller


class Drills(Controller):
    """Runs one drill at a time, and logs its result as an event.

    Keeps how each module's last failover drill went, or why a drill broke off.
    """

    name = "drills"
    tolerates = ()

    def __init__(self, nodes: ClusterNodes, emit: EmitEvent, file: Path) -> None:
        """`file` keeps each module's last result, also after the event log has dropped the event."""
        super().__init__(emit)
        self._file = StateFile[dict[str, DrillData]](file, {})
        self._last = self._file.read()
        self.routes = (ApiRoute("/v1/drills/{module}", "Operation", self._begin, "POST", AccessRole.CONTROL),)
        self._nodes = nodes
        self._asked: _Drill | None = None
        """The drill that runs, or is about to."""

    async def step(self) -> StepResult:
        """Run the drill that somebody has asked for."""
        if self._asked is None:
            return StepResult()
        module, first, second, only_standby, by = self._asked
        try:
            await (self._try if only_standby else self._drill)(module, first, second, by)
        except FarmError as error:
            states = _states(await self._modules(module))
            now = _said(states)
            if states.get(second, ("", ""))[0] in ("PRIM", "ALONE"):
                now += f". To move it back, run `farmctl switchover {module}` on {second}"
            self._end(module, [], f"{module} did not complete its drill: {error.cause}. Now {now}")
        finally:
            self._asked = None
        return StepResult()

    async def _begin(self, request: Request, module: str, *, standby: bool = False) -> Operation:
        """`standby`: only start the application on a clone of the standby's replica."""
        self._refuse_second(module)
        first, second = await self._pair(module)
        if standby:
            await self._refuse_known_errors(module, second)
        by = Caller(f"a drill by {request.state.caller.name}", AccessRole.CONTROL)  # Events and stories name it.
        self._refuse_second(module)  # Another request may have come while the nodes were asked.
        self._asked = _Drill(module, first, second, standby, by)
        self.wake()
        if standby:
            return Operation(accepted=True, text=f"{module} starts on a clone of the replica of {second}")
        return Operation(accepted=True, text=f"{module} goes from {first} to {second} and back")

    def _refuse_second(self, module: str) -> None:
        if self._asked is not None:
            raise DRILL_RUNNING.error(module=module, running=self._asked.module)

    async def _refuse_known_errors(self, module: str, standby: str) -> None:
        """Raises Refused if the standby has an error of the module that a trial cannot find, such as a firewall."""
        for problem in (await self._nodes.call(standby, "GET", "/v1/status")).data["problems"]:
            is_error = problem.get("module") == module and problem["severity"] == "error"
            if is_error and not STANDBY_TEST_FAILED.matches(problem):
                raise STANDBY_HAS_ERROR.error(standby=standby, cause=problem["text"], remedy=problem["next_step"])

    async def _drill(self, module: str, first: str, second: str, by: Caller) -> None:
        # A switchover refuses only for errors, and the application would answer without its data, too.
        if lacks := await self._standby_lacks(module, first, "unreplicated"):
            self._end(module, [], f"{module} cannot pass a drill, and stays on {first}: {lacks}")
            return
        await self._swap(module, first, second, by)
        try:
            there = await self._timed(module, first, second)
        except FarmError as error:
            back = f"The drill has moved it back to {first}"
            try:
                await self._swap(module, second, first, by)
            except FarmError as failure:
                back = f"The drill could not move it back: {failure.cause}"
            raise DRILL_FAILED.error(module=module, cause=error.cause, back=back) from error
        await self._swap(module, second, first, by)
        ways = (there, await self._timed(module, second, first))
        pauses_ms = [way["pause_ms"] for way in ways]
        waited, asked = listed([f"{pause} ms" for pause in pauses_ms]), ways[0]["asked"]
        seen = f"clients waited {waited} for an answer at {asked}" if asked else f"no node served it for {waited}"
        text = f"{module} went from {first} to {second} and back in a drill: {seen}"
        self._end(module, pauses_ms, text)

    async def show(self) -> ControllerStatus:
        """The last drill of each module."""
        return ControllerStatus(tuple(self._last.values()))

    def _end(self, module: str, pauses_ms: Sequence[int], text: str) -> None:
        """Log and store the result of a drill. An empty `pauses_ms` means that the drill has failed."""
        good = bool(pauses_ms)
        kind = ModuleEventType.DRILLED if good else ModuleEventType.DRILL_FAILED
        self._emit(kind, text, {"module": module} | ({"pauses_ms": pauses_ms} if good else {}))
        self._last[module] = DrillData(module=module, at=utc_text(), good=good, text=text)
        self._file.try_write(self._last)  # The event has the result, even if the file lacks it.

    async def _swap(self, module: str, source: str, target: str, by: Caller) -> None:
        await self._nodes.call(source, "POST", _swap_path(module), {}, within_s=_LONGEST_S, caller=by)
        await self._wait(module, {target: _SERVES, source: _FOLLOWS})

    async def _timed(self, module: str, node: str, primary: str) -> TimedSwapData:
        """Wait for what `node`, the old primary, has measured. The new primary is ready before it answers clients."""
        unwell_s = time.monotonic()
        for _ in range(round(_ANSWER_S / _POLL_S)):
            way: TimedSwapData = (await self._nodes.call(node, "GET", _swap_path(module))).data
            if not way["running"]:
                break
            if not (await self._nodes.call(primary, "GET", module_path(module))).data["serving"]:
                unwell_s = time.monotonic()
            elif time.monotonic() - unwell_s > _REACH_S:
                raise DRILL_FIREWALL.error(primary=primary, node=node, trouble=way["trouble"])
            await asyncio.sleep(_POLL_S)
        if way["trouble"] or way["running"]:
            raise DRILL_NO_ANSWER.error(node=node, trouble=way["trouble"] or f"no answer came within {_ANSWER_S:g} s")
        return way

    async def _try(self, module: str, primary: str, node: str, by: Caller) -> None:
        # The application would start, but with other data.
        if lacks := await self._standby_lacks(module, primary, "problems", "unreplicated"):
            self._emit(FAILED, lacks, {"module": module})
            return
        await self._nodes.call(node, "POST", f"{module_path(module)}/trial", {}, caller=by)
        while True:
            await asyncio.sleep(_TRIAL_POLL_S)
            trial: TrialData = (await self._nodes.call(node, "GET", module_path(module))).data["trial"]
            if not trial["running"]:
                break
        if node in self._nodes.others:  # A trial on this node has logged its own event.
            self._emit(PASSED if trial["good"] else FAILED, trial["text"], {"module": module})

    async def _standby_lacks(self, module: str, primary: str, *lists: str) -> str:
        """Return the first problem in these `lists` of the primary's footprint, which it checks now; or ""."""
        with suppress(FarmError):
            said = await self._nodes.call(primary, "GET", f"{module_path(module)}/footprint", within_s=_REACH_S)
            for name in lists:
                for problem in said.data.get(name, ()):  # A primary of release 43bfc5d9 has only "problems".
                    return f"{problem['text']}. {problem['next_step']}"
        return ""

    async def _pair(self, module: str) -> tuple[str, str]:
        """The names of the primary and the secondary. Raises Refused unless both are Ready and the module serves."""
        modules = await self._modules(module)
        states = _states(modules)
        found = {state: name for name, state in states.items()}
        if found.keys() >= {_SERVES, _FOLLOWS}:
            if not modules[found[_SERVES]]["serving"]:
                raise DRILL_NOT_SERVING.error(module=module, primary=found[_SERVES])
            return found[_SERVES], found[_FOLLOWS]
        raise DRILL_NO_STANDBY.error(module=module, states=_said(states))

    async def _modules(self, module: str) -> dict[str, ModuleData]:
        answers = await self._nodes.call_all("GET", module_path(module))
        return {node: answer.data for node, answer in answers.items() if not isinstance(answer, FarmError)}

    async def _wait(self, module: str, wanted: Mapping[str, tuple[str, str]]) -> None:
        states: Mapping[str, tuple[str, str]] = {}
        try:
            async with asyncio.timeout(_LONGEST_S):
                while True:
                    found = await self._modules(module)
                    if (states := _states(found)) == wanted:
                        return
                    for node, data in found.items():
                        if data["trouble"]:
                            raise DRILL_MODULE_FAILED.error(module=module, node=node, trouble=data["trouble"])
                    await asyncio.sleep(_POLL_S)
        except TimeoutError as error:
            raise DRILL_TIMED_OUT.error(module=module, within_s=_LONGEST_S, states=_said(states)) from error


def _swap_path(module: str) -> str:
    return f"/v1/drills/{quote(module, safe='')}/swap"


def _states(found: Mapping[str, ModuleData]) -> dict[str, tuple[str, str]]:
    return {node: (data["state"], data["readiness"]) for node, data in found.items()}


def _said(states: Mapping[str, tuple[str, str]]) -> str:
    said = ", ".join(f"{name} is {state_word(state)} ({readiness})" for name, (state, readiness) in states.items())
    return said or "no node that has it answers"


class ModulesHere(Protocol):
    """This node's modules."""

    def standing_of(self, name: str) -> tuple[ModuleState, Readiness]:
        """The module's state on this node."""

    async def command(self, name: str, verb: str, cause: str) -> Operation:
        """Give the module a command. Raises FarmError."""


class TimedSwaps(Controller):
    """Times swaps. The node that leads a drill asks the primary for a timed swap, and later for the result.

    The primary hands the module over, and asks it as a client meanwhile. Only the node that gives the module up can do
    that. As soon as the application has ended there, what it sends to the VIP goes out to the network and through the
    other node's filter (`local_routes`). The node that takes over would answer itself before any client gets through.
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
        """Cancel the timings that still run."""
        self._tasks.cancel()

    async def _begin(self, module: str) -> Operation:
        done = await self._modules.command(module, "swap", "")
        config = next(known for known in self._config.modules if known.name == module)
        # Behind a balancer this node may not be able to reach the VIP as a client does.
        check = clients_check(config) if self._config.filters else None
        asked = with_private_query(check.target) if check else ""
        self._last[module] = TimedSwapData(
            asked=asked, running=True, pause_ms=0, trouble="the module has not left this node yet"
        )
        self._tasks.start(self._time(config, check, self._last[module]))
        return done

    async def _result(self, module: str) -> TimedSwapData:
        if module not in self._last:
            raise DRILL_NOT_TIMED.error(module=module)
        return self._last[module]

    async def _ask(self, module: ModuleConfig, check: ModuleCheck | None, *, is_here: bool) -> str:
        """Why there is no answer; "" if there is one. Without a `check`, the module's state decides."""
        if check is not None:
            return await why_unanswered(check, from_afar=not is_here)
        assert module.pair is not None
        peer = next(node for node in module.pair.nodes if node != self._config.me.name)
        try:
            is_well = is_here or (await self._nodes.call(peer, "GET", module_path(module.name))).data["serving"]
        except FarmError as error:
            return error.cause
        return "" if is_well else f"it is not healthy on {peer}"

    async def _time(self, module: ModuleConfig, check: ModuleCheck | None, result: TimedSwapData) -> None:
        """Ask until the other node answers. The longest time between two answers is the pause."""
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
                    if cause := await self._ask(module, check, is_here=is_here):
                        in_a_row, result["trouble"] = 0, cause
                        continue
                    before_s, answered_s = answered_s, time.monotonic()
                    result["pause_ms"] = max(result["pause_ms"], round((answered_s - before_s) * 1000))
                    in_a_row += has_left
                else:
                    result["trouble"] = ""
        result["running"] = False
