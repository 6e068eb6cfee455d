# SPDX-License-Identifier: Apache-2.0
"""The API's answers that every server has: events, controllers, reload. Outside a cluster there are no others."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import cast

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.leaving import REMOVED_NODE_STAYS_OUT
from farmd.base.findings.catalogue.member_commands import HAS_LEFT, NOT_IN_A_CLUSTER
from farmd.base.findings.catalogue.members import SELF_LEFT
from farmd.control.revisions.archive import RevisionArchive
from farmd.control.revisions.folder import saved_edit_advice
from farmd.daemon.runtime.change_route import Prepared
from farmd.daemon.runtime.context import DaemonLifetime
from farmd.daemon.runtime.controller import ControllerStatus
from farmd.model.answers import Counters, EventList, FarmStatus, LeaseData, Operation, PredictionData
from farmd.model.cluster.nodes import MemberChange
from farmd.model.explanation import Explanation
from farmd.model.network.question import Question
from farmd.model.plans import ChangePlan, PlanStep
from farmd.status.diagnosis import diagnose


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
        """Return the warnings that go into the envelope of every API answer."""
        return ("events are kept in memory only: the state folder cannot be written",) if self._events.lost else ()

    async def events(self, after: int, limit: int, wait_s: float) -> EventList:
        """Return up to `limit` events after the id `after`. If there are none, wait up to `wait_s` for one.

        A negative `after` counts back from the last id: -20 begins with the newest 20.
        """
        return EventList(events=await self._events.wait(after, limit, wait_s))

    async def reload(self) -> Prepared:
        """Plan to validate the present farm.toml, and to put it in force."""
        steps = (
            PlanStep("check", "Check the files in place. One with an error changes nothing", self.name),
            PlanStep("reload", "Put them in force. farmd may restart, and clients are served meanwhile", self.name),
        )
        return Prepared(ChangePlan(f"Reload the settings of {self.name}", steps), self._reload)

    async def _reload(self) -> Operation:
        """`accepted` is False if farmd had earlier moved somebody's edit to another file, so it was not reloaded."""
        warning_text = await self._daemon.reload_edit()
        lost = [
            f"the last edit of {saved_edit.stem} was NOT reloaded: farmd had put it aside as {saved_edit}, and "
            f"`farmctl events` says why. {saved_edit_advice('reload')}"
            for saved_edit in self._daemon.edits_aside()
        ]
        valid = f"farm.toml is valid; what nodes must agree on is in force when all of them have it{warning_text}"
        return Operation(
            accepted=not lost,
            text=". ".join([*lost, f"The files that are in place were reloaded{warning_text}"]) if lost else valid,
        )

    async def reloaded(self) -> Operation:
        """Report whether a reload is complete: `accepted` is False while this farmd is about to restart."""
        restarts = await self._daemon.restarts_soon()
        return Operation(accepted=not restarts, text="farmd is about to restart" if restarts else "farmd runs")

    async def status(self) -> FarmStatus:
        """Return the status of a server that is in no cluster: only the data and problems of its controllers."""
        statuses = await self._show_controllers()
        problems = [problem for controller in statuses.values() for problem in controller.problems]
        if self._daemon.left and not self._is_removed():
            problems.append(SELF_LEFT(me=self.name).as_problem())
        empty_status = FarmStatus(
            farm="",
            profile="",
            exclusive=True,
            delivery="",
            phase="left" if self._daemon.left else "no farm",
            view=None,
            lease=LeaseData(left_seconds=0.0, valid=False),
            filter=[],
            vips=[],
            members=[],
            groups=[],
            rules=[],
            problems=problems,
        )
        return with_controllers(empty_status, statuses)

    async def _show_controllers(self) -> dict[str, ControllerStatus]:
        controllers = tuple(self._daemon.controllers)
        statuses = await asyncio.gather(*(controller.show() for controller in controllers))
        return {controller.name: status for controller, status in zip(controllers, statuses, strict=True)}

    async def counters(self) -> Counters:
        """Return an empty list of counters, because a server outside a cluster has no filter."""
        return Counters(counters=[])

    async def drain(self, member: str, force: bool, reason: str | None, owner: str = "") -> Prepared:
        """Refuse to drain a node, because this server is in no cluster."""
        raise self.no_cluster_error()

    async def end_own_drain(self, member: str, owner: str) -> Operation:
        """Refuse to end an operation's drain, because this server is in no cluster."""
        raise self.no_cluster_error()

    async def ready(self, member: str, *, alone: bool = False) -> Prepared:
        """Plan that this node, named `member`, rejoins the cluster that it has left, after reloading its configuration.

        Raise Refused if it has left no cluster, if `member` is another node, or with `alone`.
        """
        if alone or member != self.name or not self._daemon.left:
            raise self.no_cluster_error()
        if self._is_removed():
            raise REMOVED_NODE_STAYS_OUT.error(me=member)
        step = PlanStep("rejoin", f"{member} reads its settings, and joins the cluster again", member)
        return Prepared(ChangePlan(f"Undrain {member}", (step,)), self._rejoin)

    async def _rejoin(self) -> Operation:
        await self._daemon.reload_edit()
        self._daemon.joins_again = True
        return Operation(accepted=True, text=f"{self.name} joins the cluster again")

    def _is_removed(self) -> bool:
        left = self._daemon.left
        return left is not None and RevisionArchive(left.state_dir).is_removed(left.path)

    async def set_weight(self, member: str, weight: int, group: str | None) -> Prepared:
        """Refuse to set a node's weight, because this server is in no cluster."""
        raise self.no_cluster_error()

    async def predict(self, member: str, change: MemberChange, weight: int) -> PredictionData:
        """Refuse to predict the effect of a change, because this server is in no cluster."""
        raise self.no_cluster_error()

    async def explain(self, question: Question) -> Explanation:
        """Refuse to explain which node gets a client, because this server is in no cluster."""
        raise self.no_cluster_error()

    async def leave(self, force: bool, within_s: int) -> Prepared:
        """Refuse to leave the cluster, because this server is in none."""
        raise self.no_cluster_error()

    def no_cluster_error(self) -> FarmError:
        """Return the error for a request that needs a cluster: this server has left its cluster, or is in none."""
        if self._daemon.left:
            return HAS_LEFT.error(me=self.name)
        return NOT_IN_A_CLUSTER.error(me=self.name)


def with_controllers(status: FarmStatus, shown: Mapping[str, ControllerStatus]) -> FarmStatus:
    """Return a node's `status` with each controller's data from `shown` added under the controller's name.

    The verdict (health and service states) is computed anew from the combined status.
    """
    controller_data = {name: list(controller.data) for name, controller in shown.items()}
    combined = cast(FarmStatus, {**status, **controller_data})
    return cast(FarmStatus, {**combined, **diagnose(combined).as_data()})
