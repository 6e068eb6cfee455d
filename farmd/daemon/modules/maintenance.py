# SPDX-License-Identifier: Apache-2.0
"""Keeps the list of maintenances equal on all nodes, and has this node's proxies and applications follow it.

`farmd.control.operations.apps.maintenance` leads an operation's maintenance through its phases.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from starlette.requests import Request

from farmd.base.errors import BadRequest, FarmError
from farmd.base.findings.catalogue.api import NO_SUCH_PATH
from farmd.base.findings.catalogue.maintenance import CANNOT_HOLD, NOT_A_MAINTENANCE, NOT_A_SITE
from farmd.base.terminal import printable_line
from farmd.config.farm.values import FarmConfig
from farmd.daemon.modules.manager import ModuleManager
from farmd.daemon.network.proxying.proxies import NodeProxies
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.merged_list import COMPARE_S, ListBody, ListFormat, MergedList
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.answers import Operation
from farmd.model.cluster.nodes import NodeId
from farmd.model.maintenance import MaintenancePhase, NodeMaintenanceData, SuspensionData
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.model.runtime.callers import AccessRole
from farmd.model.runtime.events import EventType
from farmd.modules import maintenance
from farmd.modules.maintenance import Maintenance, entry_of
from farmd.modules.proxy.holds import RequestHold
from farmd.modules.supervisor import ModuleSupervisor

_LIST = "/v1/maintenance"
_PEERS_S = 2.0
_BUSY_S = 0.2
_OPEN_COMPARE_S = 2.0
"""A node that has missed the end of a maintenance turns its visitors away until it asks."""
_SHOWN_AFTER_S = 60.0
"""The verdict needs to know of a maintenance for a while after its end."""


class ApplicationMaintenance(Controller):
    """This node's copy of the list. It also keeps an application from starting on what may be old knowledge."""

    name = "maintenance"
    every_s = 1.0
    wakes_on = (EventType.LEASE_LOST, EventType.LEASE_REGAINED, EventType.VIEW_STARTED)

    def __init__(
        self,
        config: FarmConfig,
        engine: EngineSupervisor,
        nodes: ClusterNodes,
        modules: ModuleManager,
        proxies: NodeProxies,
        emit: EmitEvent,
    ) -> None:
        """Load the list, and apply it before any module begins."""
        super().__init__(emit)
        suspension = "/v1/applications/{application}/suspension"
        self.routes = (
            ApiRoute(_LIST, "Maintenances", self._give),
            ApiRoute(_LIST, "Operation", self._take, "POST", is_command=False),
            ApiRoute("/v1/maintenance/{application}", "NodeMaintenance", self._progress_here),
            ApiRoute(suspension, "Suspension", self._progress),
            ApiRoute(suspension, "Operation", self._set_phase, "PUT", is_command=False),
            ChangeRoute(
                "/v1/cluster/modules/{module}/maintenance", "Operation", self._switch, least=AccessRole.CONTROL
            ),
        )
        self._config, self._engine, self._nodes = config, engine, nodes
        self._modules, self._proxies = modules, proxies
        self._sites = [module.name for module in config.modules if module.site]
        self._supervisors: dict[str, list[ModuleSupervisor]] = {}
        """By application, its modules on this node."""
        for supervisor in modules.supervisors.values():
            if supervisor.config.application or supervisor.config.site:
                mark = supervisor.config.application or supervisor.config
                self._supervisors.setdefault(mark.name, []).append(supervisor)
        self._has_asked = False
        """Enough nodes have given their lists since this farmd has started, or its node has lost the lease."""
        self._absences = 0
        self._compared_s = time.monotonic()
        form = ListFormat(maintenance.parse, maintenance.render, maintenance.merged)
        self._list = MergedList(config.state_dir / maintenance.FILE, _LIST, form, nodes, lambda _: self._follow_list())
        try:
            self._list.load()
        except (OSError, ValueError, BadRequest):
            emit("maintenance.unreadable", f"{maintenance.FILE} cannot be read: farmd asks the other nodes")
        proxies.hold_sources.append(self._request_holds)
        self._restrict_modules()

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Start no application from the loss of the lease until this node has asked the others."""
        if kind == EventType.LEASE_LOST:
            self._has_asked = False
            self._absences += 1
            self._restrict_modules()
        super().on_event(kind, data)

    async def step(self) -> StepResult:
        """Fetch what this node may have missed, and let the applications stop or start."""
        is_open = any(entry.is_open for entry in self._list.entries.values())
        if not (self._sites or is_open):
            return StepResult(again_s=COMPARE_S)
        if not self._has_asked:
            await self._catch_up()
        self._restrict_modules()
        if time.monotonic() - self._compared_s >= (_OPEN_COMPARE_S if is_open else COMPARE_S):
            self._compared_s = time.monotonic()
            await self._compare()
        is_busy = not self._has_asked
        for application, supervisors in self._supervisors.items():
            is_busy |= not all(supervisor.machine.may_start for supervisor in supervisors)
            if self._of_operation(application).phase is MaintenancePhase.STARTING:
                is_busy = True
                for supervisor in supervisors:  # Visitors wait for the first good answer.
                    if supervisor.checks.awaits_answer():
                        supervisor.checks.recheck(passing=False)
        return StepResult(again_s=_BUSY_S if is_busy else None)

    async def show(self) -> ControllerStatus:
        """Return the maintenances that are under way, or have just ended."""
        entries = (entry.as_data(time.time()) for entry in self._list.entries.values() if entry.module in self._sites)
        return ControllerStatus(
            [data for data in entries if data["phase"] != MaintenancePhase.OVER or data["seconds"] < _SHOWN_AFTER_S]
        )

    # -- the list ---------------------------------------------------------------------------------------------------

    async def _catch_up(self) -> None:
        """Ask the view's members for their lists, once this node is among them.

        A suspension is stored on all nodes that live, so a majority has it, and so has a whole view.
        """
        absences, report = self._absences, await self._engine.report()
        if report.view is None or not report.has_lease:
            return
        members, me = self._config.members, self._config.me
        others = [member.name for member in members if member.id in report.view.members and member != me]
        answered = sum(await asyncio.gather(*map(self._fetch, others)))
        is_enough = answered == len(others) or 2 * (answered + 1) > len(members)
        self._has_asked = is_enough and absences == self._absences

    async def _fetch(self, node: str) -> bool:
        """Merge the list of `node` in, and return whether it has answered. Release 7227c079 has no list."""
        try:
            await self._list.fetch(node, _PEERS_S * self._config.timing.slack)
        except FarmError as error:
            return NO_SUCH_PATH.matches(error)
        return True

    async def _compare(self) -> None:
        """Fetch the list of one other node, and end the maintenances of removed applications."""
        report, me = await self._engine.report(), self._config.me
        if others := [member.name for member in self._config.members if member.id in report.heard and member != me]:
            await self._fetch(random.choice(others))
        # A node with an older configuration does not know a new application.
        if report.has_lease and self._engine.goes_by_our_config(report):
            for entry in list(self._list.entries.values()):
                if entry.is_open and entry.module not in self._sites:
                    await self._publish(entry.changed(MaintenancePhase.OVER, time.time()))

    async def _living(self) -> set[NodeId]:
        """Return the members that send heartbeats, with this one. A request to any other would only cost time."""
        return {self._config.me.id, *(await self._engine.report()).heard}

    async def _publish(self, entry: Maintenance) -> None:
        await self._list.merge({entry.key: entry})  # First, for a node that returns and asks in this moment.
        await self._list.publish({entry.key: entry}, _PEERS_S, only=await self._living())

    def _of_operation(self, application: str) -> Maintenance:
        return entry_of(self._list.entries, application, by_operation=True)

    # -- this node --------------------------------------------------------------------------------------------------

    def _follow_list(self) -> None:
        self._restrict_modules()
        self._proxies.wake()
        self.wake()

    def _request_holds(self) -> Mapping[str, RequestHold]:
        return maintenance.request_holds(self._list.entries)

    def _restrict_modules(self) -> None:
        """Tell each module of an application whether it must stop, and whether it may start."""
        for application, supervisors in self._supervisors.items():
            entry = self._of_operation(application)
            for supervisor in supervisors:
                is_suspended = entry.phase is MaintenancePhase.SUSPENDED if supervisor.config.site else entry.stops_jobs
                doubt = self._doubt(application, supervisor) if supervisor.config.application else ""
                supervisor.restrict(is_suspended=is_suspended, stops_timers=entry.stops_jobs, doubt=doubt)

    def _doubt(self, application: str, supervisor: ModuleSupervisor) -> str:
        """Return why a process that starts now might be old code on a newer schema; "" if it cannot be."""
        if not self._has_asked:
            return "this node has not heard from the others whether it is in maintenance"
        # A deployment that holds this node chooses its files, and they become a version only after they have served.
        if supervisor.is_rolled or self._modules.prerequisites.has_newest_release(application):
            return ""
        return "this node may lack its newest release"

    # -- the API ----------------------------------------------------------------------------------------------------

    def _require_site(self, module: str) -> None:
        if module not in self._sites:
            raise NOT_A_SITE.error(module=printable_line(module), known=", ".join(self._sites) or "none yet")

    async def _give(self) -> Mapping[str, Any]:
        """Return this node's serialized list of maintenances, for another node to merge."""
        return self._list.as_answer()

    async def _take(self, body: ListBody) -> Operation:
        """Merge the maintenances that another node has changed."""
        await self._list.take(body)
        with suppress(*self._proxies.tolerates):  # The caller's next request must meet the change.
            await self._proxies.poll()
        return Operation(accepted=True, text="the maintenances are up to date")

    async def _progress_here(self, application: str) -> NodeMaintenanceData:
        """Return how far this node has followed an operation's maintenance of an application."""
        version = self._of_operation(application).version
        requests = await self._proxies.requests_of(application)
        supervisors, with_jobs = self._supervisors.get(application, ()), self._modules.timers.running_modules()
        has_timer_job = any(supervisor.config.name in with_jobs for supervisor in supervisors)
        running = [supervisor.config for supervisor in supervisors if supervisor.may_have_processes]
        return NodeMaintenanceData(
            version=version,
            has_jobs=has_timer_job or any(module.site is None for module in running),
            runs=has_timer_job or bool(running),
            serves=any(supervisor.config.site and supervisor.serving for supervisor in supervisors),
            holds=requests.are_held,
            waiting=requests.waiting,
            routes_to=requests.routes_to,
        )

    async def _progress(self, application: str) -> SuspensionData:
        """Return the phase of an operation's maintenance of an application, and how far each living node is."""
        living, data = await self._living(), SuspensionData(phase="", nodes={}, unconfirmed={}, too_old=[])
        answers = await self._ask_nodes(application, living)
        versions = {name: answer["version"] for name, answer in answers.items() if not isinstance(answer, FarmError)}
        newer = (name for name, version in versions.items() if version > self._of_operation(application).version)
        await asyncio.gather(*map(self._fetch, newer))
        entry = self._of_operation(application)
        if any(version < entry.version for version in versions.values()):
            await self._publish(entry)
        for name, answer in answers.items():
            if isinstance(answer, FarmError):
                data["unconfirmed"][name] = answer.cause
                data["too_old"] += [name] if NO_SUCH_PATH.matches(answer) else []
            elif answer["version"] == entry.version:
                data["nodes"][name] = answer
            else:
                data["unconfirmed"][name] = "it has not stored the change"
        if not (await self._engine.report()).has_lease:  # The nodes that it does not hear may be the majority.
            data["unconfirmed"][self._config.me.name] = "it has no lease"
            data["nodes"].pop(self._config.me.name, None)
        data["phase"] = entry.phase
        return data

    async def _ask_nodes(
        self, application: str, living: Collection[NodeId]
    ) -> dict[str, NodeMaintenanceData | FarmError]:
        if not self._of_operation(application).is_open and application not in self._sites:
            return {}
        only = [node.id for node in self._config.nodes if node.id in living]
        answers = await self._nodes.call_all("GET", f"{_LIST}/{application}", within_s=_PEERS_S, only=only)
        return {name: answer if isinstance(answer, FarmError) else answer.data for name, answer in answers.items()}

    async def _set_phase(self, application: str, *, phase: str, what: str = "", expected_seconds: int = 0) -> Operation:
        """Set the phase of an operation's maintenance of an application, on all living nodes."""
        if phase not in set(MaintenancePhase) - {MaintenancePhase.CLOSED}:
            raise NOT_A_MAINTENANCE.error(what=f"the phase {phase[:40]!r}")
        before = self._of_operation(application)
        if not before.is_open:
            self._require_site(application)
        entry = before.changed(MaintenancePhase(phase), time.time(), printable_line(what[:200]), expected_seconds)
        await self._publish(entry)
        text = f"the maintenance of {application} for {entry.what} is {phase}"
        if entry.phase is not before.phase:
            self._emit("maintenance.changed", text, {"application": application, "phase": phase})
        return Operation(accepted=True, text=text)

    async def _switch(self, request: Request, module: str, *, on: bool) -> Prepared:
        """Switch a person's maintenance of an application on or off. Its processes go on."""
        self._require_site(module)
        if on and (too_old := (await self._progress(module))["too_old"]):
            raise CANNOT_HOLD.error(module=module, old=too_old)

        async def run() -> Operation:
            await self._catch_up()  # The change must follow the newest entry, whatever the clocks say.
            phase = MaintenancePhase.CLOSED if on else MaintenancePhase.OVER
            before = entry_of(self._list.entries, module, by_operation=False)
            if on or before.is_open:
                await self._publish(before.changed(phase, time.time(), request.state.caller.name))
            text = f"{module} shows its maintenance page" if on else f"{module} is open to visitors"
            if not on and (operation := self._of_operation(module)).is_open:
                text = f"{module} stays in maintenance for {operation.what}; see `farmctl deploy --attach`"
            self._emit("maintenance.changed", text, {"application": module, "phase": phase})
            return Operation(accepted=True, text=text)

        return Prepared(_switch_plan(module, on=on), run)


def _switch_plan(module: str, *, on: bool) -> ChangePlan:
    if not on:
        step = PlanStep("open", f"The proxies pass the requests of {module} on again")
        return ChangePlan(f"End the maintenance of {module}", (step,))
    step = PlanStep("close", f"The proxies answer for {module} with its maintenance page. Its processes go on")
    risk = Risk("not-served", "Visitors get status 503 until you switch the maintenance off", Needs.NOTHING)
    return ChangePlan(f"Put {module} into maintenance", (step,), (risk,))
