# SPDX-License-Identifier: Apache-2.0
"""Scheduled commands: stored on this node's disk, and run on time in the name of the user who planned them.

A change is planned and agreed to when it is scheduled. The stored request has that consent and the plan's ident, so at
its time the change's own route checks all again, and refuses another plan.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any

from starlette.requests import Request

from farmd.base.clock import seconds_until, utc_of_s
from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.admin import NOT_PLANNED, TOO_MANY_PLANNED
from farmd.base.findings.catalogue.api import NOT_A_TIME
from farmd.base.findings.catalogue.orders import NOT_FOR_LATER
from farmd.base.findings.orders import ApiCall, ChangeOrder
from farmd.base.net.codec import from_json
from farmd.config.farm.values import FarmConfig
from farmd.control.access.accounts import Accounts
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.model.answers import Operation, PlannedData
from farmd.model.plans import ChangePlan, Consent, PlanStep
from farmd.model.runtime.callers import AccessRole, Caller

_CLOCK = re.compile(r"([01]\d|2[0-3]):[0-5]\d")
_POLL_S = 30.0
"""Longest sleep, because the wall clock may be set meanwhile."""
_LATE_S = 900.0
"""A command that is overdue by more than this is dropped: the server was off at its time."""
_ANSWER_S = 60.0
_MOST = 50


@dataclass(frozen=True, slots=True)
class ScheduledCommand:
    """API requests that a user wants sent, in their order, at `at_s` (seconds since 1970)."""

    id: str
    at_s: float
    what: str
    by: str
    role: str
    calls: Sequence[Mapping[str, Any]]
    """Each has the fields of `ApiCall`. Only release 7227c079 stored several, and those have no consent."""
    removals: int | None = None
    """How often an account called `by` had been removed by then. A new account of that name is another person's."""


class Scheduler(Controller):
    """Stores this node's scheduled commands, and runs each at its time."""

    name = "planned"
    every_s = _POLL_S

    def __init__(
        self, config: FarmConfig, nodes: ClusterNodes, accounts: Callable[[], Accounts], emit: EmitEvent
    ) -> None:
        """Declare the routes, and load the scheduled commands from this node's disk.

        `accounts` returns the current user accounts: a command needs a planner who still has the role for it.
        """
        super().__init__(emit)
        control = AccessRole.CONTROL
        self.routes = (
            ChangeRoute("/v1/planned", "Operation", self._prepare, "POST", control),
            ChangeRoute("/v1/planned/{command}", "Operation", self._prepare_forgetting, "DELETE", control),
        )
        self._me = config.me.name
        self._file = StateFile.of_type(list[ScheduledCommand], config.state_dir / "planned.json", [])
        self._nodes = nodes
        self._accounts = accounts
        self._commands = self._file.read()
        self._writing = asyncio.Lock()

    async def step(self) -> StepResult:
        """Run each scheduled command that is due. It is removed from the list first, so it never runs twice."""
        now_s = time.time()
        for command in [scheduled for scheduled in self._commands if scheduled.at_s <= now_s]:
            if await self._update_schedule(done=command):
                await self._run_command(command, now_s)
        left_s = min((scheduled.at_s - time.time() for scheduled in self._commands), default=_POLL_S)
        return StepResult(again_s=min(max(left_s, 0.0), _POLL_S))

    async def show(self) -> ControllerStatus:
        """Return the scheduled commands for the status, the next one first."""
        commands = sorted(self._commands, key=lambda command: command.at_s)
        return ControllerStatus(
            [
                PlannedData(id=command.id, at=utc_of_s(command.at_s), what=command.what, by=command.by)
                for command in commands
            ]
        )

    async def _run_command(self, command: ScheduledCommand, now_s: float) -> None:
        """Send the API requests of `command` to this node, in the name and present role of the user who planned it.

        Nothing is sent if at `now_s` (Unix time) the command is overdue by more than `_LATE_S`. A missed command is
        logged as an event, and so is a failed request, which ends the command.
        """
        details = {"by": command.by}
        if now_s - command.at_s > _LATE_S:
            self._emit(
                "planned.missed",
                f"{command.what}: this planned command was not given, as farmd did not run here then",
                details,
            )
            return
        caller = self._planner(command)
        if caller.role is AccessRole.NOBODY:
            text = f"{command.what}: this planned command was not given, as the account {caller.account} is removed"
            self._emit("planned.failed", text, details)
            return
        try:
            for call in command.calls:
                await self._nodes.call(
                    self._me, call["method"], call["path"], call["body"], within_s=_ANSWER_S, caller=caller
                )
        except FarmError as error:
            text = f"{command.what}: this planned command failed: {error}"
            self._emit("planned.failed", text, details | {"finding": error.finding})

    def _planner(self, command: ScheduledCommand) -> Caller:
        """Return the user who planned `command`, with the lower of the role then and the role now."""
        then = Caller(command.by, AccessRole(command.role))
        account = self._accounts().get(then.account)
        if account is None:  # Root has no account.
            return then
        if command.removals not in (None, account.removals):
            return Caller(command.by, AccessRole.NOBODY)
        return then if account.role.may(then.role) else Caller(command.by, account.role)

    async def _prepare(
        self, request: Request, consent: Consent, *, at: str, change: str, order: dict[str, Any], node: str = ""
    ) -> Prepared:
        """Schedule the change of the table that is called `change` for a time of day. The plan is that change's."""
        wanted, caller = ChangeOrder(change, order, node), request.state.caller
        if not _CLOCK.fullmatch(at):
            raise NOT_A_TIME.error(at=repr(at[:20]))
        if len(self._commands) >= _MOST:
            raise TOO_MANY_PLANNED.error(most=_MOST)
        if not wanted.can_wait:
            raise NOT_FOR_LATER.error(change=change)
        try:
            answer = await self._nodes.call(self._me, *wanted.plan_call(), within_s=_ANSWER_S, caller=caller)
        except FarmError as error:
            raise wanted.explained(error, self._me) from None
        plan = from_json(ChangePlan, answer.data)
        call = wanted.run_call(consent.consent_to(plan))
        return Prepared(plan, partial(self._schedule, at, plan.what[:200], caller, call))

    async def _schedule(self, at: str, what: str, caller: Caller, call: ApiCall) -> Operation:
        now = datetime.now().astimezone()
        at_s = round(now.timestamp() + seconds_until(at, now))
        account = self._accounts().get(caller.account)
        removals = None if account is None else account.removals
        role, calls = str(caller.role), [call._asdict()]
        await self._update_schedule(
            new=ScheduledCommand(secrets.token_hex(8), at_s, what, caller.name, role, calls, removals)
        )
        return Operation(accepted=True, text=f"planned for {at}: {what}")

    async def _prepare_forgetting(self, command: str) -> Prepared:
        """Cancel a scheduled command."""
        planned = {scheduled.id: scheduled for scheduled in self._commands}.get(command)
        if planned is None:
            raise NOT_PLANNED.error()
        step = PlanStep("unschedule", f"{self._me} forgets the command of {planned.by}: {planned.what}", self._me)
        plan = ChangePlan("Forget a planned command", (step,), basis=planned.id)
        return Prepared(plan, partial(self._forget, planned))

    async def _forget(self, planned: ScheduledCommand) -> Operation:
        if not await self._update_schedule(done=planned):
            raise NOT_PLANNED.error()
        return Operation(accepted=True, text=f"not planned any more: {planned.what}")

    async def _update_schedule(
        self, *, new: ScheduledCommand | None = None, done: ScheduledCommand | None = None
    ) -> bool:
        """Add `new` to the schedule and remove `done`, on the disk first. Return whether `done` was still scheduled."""
        async with self._writing:  # Else the later of two writes would bring back what the earlier one removed.
            was_planned = done in self._commands
            commands = [command for command in (*self._commands, new) if command is not None and command != done]
            await self._file.write(commands)
            self._commands = commands
        self.wake()
        return was_planned
