# SPDX-License-Identifier: Apache-2.0
"""The API's answers on any server: events, parts, reload. A server that is in no farm has nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from farmd.base.errors import Refused
from farmd.daemon.runtime.context import DaemonLifetime
from farmd.findings.finding import without_consequences
from farmd.model.answers import Counters, EventList, FarmStatus, LeaseData, Operation, ProblemData
from farmd.model.explanation import Explanation
from farmd.model.question import Question
from farmd.revisions.folder import saved_edit_advice


class ServerBackend:
    """Answers the API on a server that is in no farm. Every method may raise FarmError."""

    is_member = False

    def __init__(self, daemon: DaemonLifetime) -> None:
        self._daemon = daemon
        self._events = daemon.events

    @property
    def name(self) -> str:
        """This node's name."""
        return self._daemon.server.name

    def warnings(self) -> Sequence[str]:
        """What a reader of any answer should know."""
        return ("events are kept in memory only: the state folder cannot be written",) if self._events.lost else ()

    async def events(self, after: int, limit: int, wait_s: float) -> EventList:
        """Up to `limit` events after id `after`; when there are none, wait up to `wait_s` for one.

        A negative `after` counts back from the last id: -20 begins with the newest 20.
        """
        return EventList(events=await self._events.wait(after, limit, wait_s))

    async def reload(self) -> Operation:
        """Put the present farm.toml in force; ConfigError if it is not valid.

        `accepted` is False if farmd has put an edit aside.
        """
        warned = await self._daemon.reload_edit()
        lost = [
            f"the last edit of {kept.stem} was NOT reloaded: farmd had put it aside as {kept}, and "
            f"`farmctl events` says why. {saved_edit_advice('reload')}"
            for kept in self._daemon.edits_aside()
        ]
        valid = f"farm.toml is valid; what nodes must agree on is in force when all of them have it{warned}"
        return Operation(
            accepted=not lost,
            text=". ".join([*lost, f"The files that are in place were reloaded{warned}"]) if lost else valid,
        )

    async def reloaded(self) -> Operation:
        """`accepted` is False while this farmd is about to restart."""
        restarts = await self._daemon.restarts_soon()
        return Operation(accepted=not restarts, text="farmd is about to restart" if restarts else "farmd runs")

    async def status(self) -> FarmStatus:
        """The status of a server without a farm: only its parts."""
        nothing = FarmStatus(
            farm="",
            profile="",
            exclusive=True,
            delivery="",
            phase="no farm",
            view=None,
            lease=LeaseData(left_seconds=0.0, valid=False),
            filter=[],
            vips=[],
            members=[],
            groups=[],
            rules=[],
            problems=[],
        )
        if self._daemon.left:
            left = self.outside()
            nothing["phase"] = "left"
            nothing["problems"] = [ProblemData(severity="warning", text=left.cause, next_step=left.next_step)]
        return await self._with_parts(nothing)

    async def _with_parts(self, status: FarmStatus) -> FarmStatus:
        shown = await asyncio.gather(*(part.show() for part in self._daemon.parts))
        more: dict[str, Any] = {
            part.name: list(each.data) for part, each in zip(self._daemon.parts, shown, strict=True)
        }
        found = without_consequences(one for each in shown for one in each.findings)
        problems = [problem for each in shown for problem in each.problems]
        problems += [*(one.as_problem() for one in found), *status["problems"]]
        causes = [problem for problem in problems if problem.get("explains_all")]
        return status | more | {"problems": causes or problems}  # type: ignore[return-value]

    async def counters(self) -> Counters:
        """There is no filter."""
        return Counters(counters=[])

    async def drain(self, member: str, force: bool, reason: str | None) -> Operation:
        """Refused."""
        raise self.outside()

    async def ready(self, member: str, *, alone: bool = False) -> Operation:
        """Let this node join again the farm that it has left. In any other case, raise Refused."""
        if alone or member != self.name or not self._daemon.left:
            raise self.outside()
        await self._daemon.reload_edit()
        self._daemon.joins_again = True
        return Operation(accepted=True, text=f"{member} joins the farm again")

    async def set_weight(self, member: str, weight: int, group: str | None) -> Operation:
        """Refused."""
        raise self.outside()

    async def explain(self, question: Question) -> Explanation:
        """Refused."""
        raise self.outside()

    async def leave(self, force: bool, within_s: int) -> Operation:
        """Refused."""
        raise self.outside()

    def outside(self) -> Refused:
        """Why this server cannot do what a member of a cluster can."""
        if self._daemon.left:
            return Refused(self.name, "this server has left the farm", f"`farmctl ready {self.name}` brings it back")
        step = "Run this on a member; there `farmctl invite` prints the line that lets this server in"
        return Refused(self.name, "this server is not in a cluster", f"{step}. `farmctl init` begins a new cluster")
