# SPDX-License-Identifier: Apache-2.0
"""Scheduled commands: stored on this node's disk, and run on time in the name of the user who planned them."""

from __future__ import annotations

import asyncio
import re
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from starlette.requests import Request

from farmd.access.accounts import Accounts
from farmd.base.clock import seconds_until, utc_of_s
from farmd.base.errors import FarmError
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.daemon.runtime.state_file import StateFile
from farmd.findings.catalogue.admin import NOT_PLANNED, TOO_MANY_PLANNED
from farmd.findings.catalogue.api import NOT_A_CALL, NOT_A_TIME
from farmd.model.answers import Operation, PlannedData
from farmd.model.runtime.callers import AccessRole, Caller

_CLOCK = re.compile(r"([01]\d|2[0-3]):[0-5]\d")
_PATH = re.compile(r"/v1/[!-~]+")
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


class Scheduler(Controller):
    """Stores this node's scheduled commands, and runs each at its time."""

    name = "planned"
    every_s = _POLL_S

    def __init__(
        self, config: FarmConfig, nodes: ClusterNodes, accounts: Callable[[], Accounts], emit: EmitEvent
    ) -> None:
        """Declare the routes, and load the scheduled commands from this node's disk.

        `accounts` returns the current user accounts: a command runs with the role that its planner has by then.
        """
        super().__init__(emit)
        control = AccessRole.CONTROL
        self.routes = (
            ApiRoute("/v1/planned", "Operation", self._plan, "POST", control),
            ApiRoute("/v1/planned/{command}", "Operation", self._forget, "DELETE", control),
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
        # Use the planner's present role: the account may have been removed or demoted. Root has no account.
        caller = Caller(command.by, AccessRole(command.role))
        if (account := self._accounts().get(caller.account)) is not None:
            caller = Caller(command.by, account.role)
        try:
            for call in command.calls:
                await self._nodes.call(
                    self._me, call["method"], call["path"], call["body"], within_s=_ANSWER_S, caller=caller
                )
        except FarmError as error:
            self._emit("planned.failed", f"{command.what}: this planned command failed: {error}", details)

    async def _plan(self, request: Request, *, at: str, what: str, calls: list[Any]) -> Operation:
        """Schedule API calls for a time of day."""
        what = what[:200]
        if not _CLOCK.fullmatch(at):
            raise NOT_A_TIME.error(at=repr(at[:20]))
        if len(self._commands) >= _MOST:
            raise TOO_MANY_PLANNED.error(most=_MOST)
        if not all(map(_is_valid_call, calls)):
            raise NOT_A_CALL.error()
        caller, now = request.state.caller, datetime.now().astimezone()
        at_s = round(now.timestamp() + seconds_until(at, now))
        command = ScheduledCommand(secrets.token_hex(8), at_s, what, caller.name, str(caller.role), calls)
        await self._update_schedule(new=command)
        return Operation(accepted=True, text=f"planned for {at}: {what}")

    async def _forget(self, command: str) -> Operation:
        """Cancel a scheduled command."""
        planned = {scheduled.id: scheduled for scheduled in self._commands}.get(command)
        if planned is None or not await self._update_schedule(done=planned):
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


def _is_valid_call(call: Any) -> bool:
    """Return whether `call` is a dict of exactly a `method` (POST, PUT or DELETE), a /v1/ `path` and a `body`.

    This matters: on the local socket, a request without credentials counts as root's.
    """
    if not isinstance(call, dict) or call.keys() != {"method", "path", "body"} or not isinstance(call["body"], dict):
        return False
    return call["method"] in ("POST", "PUT", "DELETE") and bool(_PATH.fullmatch(str(call["path"])))
