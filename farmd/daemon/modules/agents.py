# SPDX-License-Identifier: Apache-2.0
"""The OCF agents of a module with one owner: keeps the provider's route on the owner, and probes on a standby.

A route is not part of the application. No lease can cancel a call that a former owner has sent, and an API may be down
while the route is right. So the owner compares and repairs for as long as it is the owner, and a failure is a finding,
never a restart or a failover.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from enum import Enum, auto

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError, reason
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.ocf import AGENT_UNFIT, PEER_AGENT_UNFIT, ROUTE_UNCONFIRMED, ROUTE_UNTRIED
from farmd.base.findings.finding import Finding
from farmd.client import module_path
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import OcfAgent
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.model.answers import CheckData
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.runtime.events import EventType
from farmd.model.runtime.resources import ResourceState
from farmd.modules.machine import ModuleState
from farmd.modules.ocf import clouds
from farmd.modules.ocf.calls import AgentEnd
from farmd.modules.supervisor import ModuleSupervisor

_STANDBY_SLOWER = 6
"""A standby probes this many times as seldom as the owner monitors: all nodes share the provider's rate limit."""
_FIRST_PAUSE_S = 1.0
_PROOFS = "routed.json"
_MOST_REPAIRS = 3
"""A route that needs a repair at so many monitors in a row does not count as right."""
_PEER_EVERY_S, _PEER_S, _MOST_PEERS = 5.0, 1.0, 3


class _Duty(Enum):
    """This node's role towards a module's OCF agents."""

    NONE = auto()
    """It has no lease, or the module is starting or stopping here."""
    OWNER = auto()
    STANDBY = auto()
    STOPPED = auto()


class OcfAgents(Controller):
    """One module's agents on this node. Their calls run in a task that each change of duty ends."""

    name = "agents"
    every_s = 0.5
    wakes_on = (EventType.VIEW_STARTED, EventType.LEASE_LOST, EventType.LEASE_REGAINED)

    def __init__(
        self,
        config: FarmConfig,
        supervisor: ModuleSupervisor,
        engine: EngineSupervisor,
        nodes: ClusterNodes,
        emit: EmitEvent,
    ) -> None:
        super().__init__(emit)
        self._me, self._supervisor, self._engine, self._nodes = config.me, supervisor, engine, nodes
        self._module, self._calls = supervisor.config, supervisor.agent_calls
        self._group = next((group.index for group in config.groups if group.name == self._module.name), None)
        self._duty = _Duty.NONE
        self._is_elsewhere = False
        """Whether another node has the module's clients."""
        self._has_successor = False
        """Whether another node has the module's clients, or could take them."""
        self._proofs = StateFile[dict[str, object]](config.state_dir / "modules" / self._module.name / _PROOFS, {})
        self._proven = self._proofs.read()
        """By agent, the settings with which it has routed the VIP to this node."""
        self._lease_ends_ns = 0
        self._work: asyncio.Task[None] | None = None
        self._seen: dict[str, CheckData] = {}
        """By agent name, the result of its last call in the present duty."""
        self._routed: set[str] = set()
        """The agents that this farmd has run as the owner, and not stopped since."""
        self._seen_elsewhere: set[str] = set()
        """The agents whose route was not here. Only then does a start have to change something."""
        self._repairs: Counter[str] = Counter()
        self._names = {node.id: node.name for node in config.nodes if self._module.is_on(node.name)}
        self._unwell: list[str] = []
        self._peer_findings: list[Finding] = []
        self._peer_due_s = 0.0
        supervisor.subscribe(self.wake)

    @property
    def checks(self) -> list[CheckData]:
        """The latest result of each OCF agent, as checks for the module's status."""
        return list(self._seen.values())

    @property
    def findings(self) -> list[Finding]:
        """The problems with the agents that have lasted long enough to be reported."""
        return self._open_findings.shown

    @property
    def have_passed(self) -> bool:
        """Whether this node is the module's standby, and the last probe of each OCF agent on it was good."""
        passed = [check for check in self._seen.values() if check["state"] == ResourceState.UP]
        return self._duty is _Duty.STANDBY and len(passed) == len(self._module.agents)

    def why_unfit(self) -> str:
        """Return why an agent shows that this standby could not take the module over, or "" if none does."""
        return next(
            (finding.values["cause"] for finding in self.findings if finding.values.get("standby") == self._me.name), ""
        )

    def after_run(self) -> None:
        """Cancel the task that calls the module's OCF agents, once this controller has stopped."""
        self._duty = _Duty.NONE
        if self._work is not None:
            self._work.cancel()

    async def step(self) -> StepResult:
        """Run the module's OCF agents as this node's role demands, and return the problems that they show.

        The agents' task is restarted whenever the role (owner, standby, stopped or none) changes. The problems include
        those of the agents on peers.
        """
        duty = await self._current_duty()
        if self._work is not None and self._work.done():
            work, self._work = self._work, None
            if not work.cancelled() and (error := work.exception()) is not None:
                raise error
        if duty is not self._duty:
            if self._work is not None:
                self._work.cancel()
                await asyncio.wait([self._work])
            self._duty, self._seen = duty, {}
            self._work = asyncio.create_task(self._perform_duty(duty), name=f"agents of {self._module.name}")
        faults = [check["text"] for check in self._seen.values() if check["state"] != ResourceState.UP]
        about = {"module": self._module.name, "cause": "; ".join(faults)}
        if duty is _Duty.OWNER:
            return StepResult(
                [ROUTE_UNCONFIRMED(me=self._me.name, **about)] * bool(faults) + await self._findings_of_peers()
            )
        others = self._untried_route_findings() + await self._findings_of_peers() if duty is _Duty.STANDBY else []
        return StepResult([AGENT_UNFIT(standby=self._me.name, **about)] * bool(faults) + others)

    def _untried_route_findings(self) -> list[Finding]:
        """Return a finding for each routing agent that has never routed the VIP here with its present settings.

        Agents whose probe already proves their rights are left out.
        """
        return [
            ROUTE_UNTRIED(module=self._module.name, agent=agent.name, me=self._me.name)
            for agent in self._module.routing_agents
            if not clouds.probe_proves_rights(agent) and self._proven.get(agent.name) != _settings_of(agent)
        ]

    async def _current_duty(self) -> _Duty:
        """Return this node's role towards the module's OCF agents (owner, standby, stopped or none) by the view.

        Also records whether another node has the module's clients or could take them. If the engine does not answer,
        the present role holds until the lease ends.
        """
        try:
            report = await self._engine.glance()
        except FarmError:
            return self._duty if boot_ns() < self._lease_ends_ns else _Duty.NONE
        self._lease_ends_ns, view, machine = report.deadline_ns, report.view, self._supervisor.machine
        if view is None or not (report.has_lease and self._supervisor.has_begun):
            return _Duty.NONE
        if not self._engine.goes_by_our_config(report):
            return self._duty
        if self._group is None:  # A mirror without clients.
            owners = {self._me.id} if machine.runs else set()
        else:
            owners = {node for node in view.members if view.weights[self._group][node]}
            unavailability = {name: report.unavailability(node, self._group) for node, name in self._names.items()}
            self._unwell = [name for name in unavailability if unavailability[name] is Unavailability.NOT_WELL]
            able = {
                node for node in view.members if unavailability.get(self._names.get(node, "")) is Unavailability.NONE
            }
            self._has_successor = bool((able | owners) - {self._me.id})
        self._is_elsewhere = bool(owners - {self._me.id})
        if owners == {self._me.id} and machine.runs:
            return _Duty.OWNER
        if machine.runs:
            return _Duty.NONE
        return _Duty.STANDBY if machine.wanted else _Duty.STOPPED

    async def _perform_duty(self, duty: _Duty) -> None:
        """Run the agents as `duty` demands: route as the owner, probe as a standby, or release routes when stopped."""
        if duty is _Duty.OWNER:
            for agent in self._module.routing_agents:
                self._record_state(agent, ResourceState.INIT, f"agent {agent.name} has not answered yet")
            await self._repeat(self._module.routing_agents, self._ensure_route, 1)
        elif duty is _Duty.STANDBY:
            await self._repeat(self._module.agents, self._probe, _STANDBY_SLOWER)
        elif duty is _Duty.STOPPED:
            for agent in reversed(self._module.routing_agents):
                await self._release_route(agent)

    async def _repeat(
        self, agents: Sequence[OcfAgent], visit: Callable[[OcfAgent], Awaitable[None]], slower: int
    ) -> None:
        """Call `visit` for each of `agents` in order, then forever at the agent's monitor interval times `slower`.

        While an agent fails, `slower` does not apply. An error of `visit` is recorded as the agent being down.

        The pauses begin short, and double: after a failure, and after a takeover, when late calls are most likely.
        """
        now_s = asyncio.get_running_loop().time
        due_s = dict.fromkeys(range(len(agents)), 0.0)
        pauses_s = dict.fromkeys(due_s, _FIRST_PAUSE_S if self._duty is _Duty.OWNER else float("inf"))
        was_good = dict.fromkeys(due_s, True)
        while agents:
            agent = agents[i := min(due_s, key=due_s.__getitem__)]
            await asyncio.sleep(max(due_s[i] - now_s(), 0))
            try:
                await visit(agent)
            except (FarmError, OSError, RuntimeError) as error:
                self._record_state(agent, ResourceState.DOWN, f"farmd cannot run agent {agent.name}: {reason(error)}")
            is_good = self._seen[agent.name]["state"] == ResourceState.UP
            pause_s = _FIRST_PAUSE_S if was_good[i] and not is_good else pauses_s[i]
            pause_s = min(pause_s, self._calls.meta(agent).monitor_every_s(agent) * (slower if is_good else 1))
            due_s[i], pauses_s[i], was_good[i] = now_s() + pause_s, 2 * pause_s, is_good

    async def _ensure_route(self, agent: OcfAgent) -> None:
        """Make sure as the owner that `agent` routes the VIP here: start it at the first visit, and monitor it later.

        A new owner loses no time with a monitor, because a start changes nothing where all is right.
        """
        self._routed.add(agent.name)
        if self._seen[agent.name]["state"] != ResourceState.INIT:
            await self._monitor_and_repair(agent)
            return
        self._repairs[agent.name] = 0
        self._record_call(end := await self._calls.ask(agent, "start"))
        if end.is_good:
            self._emit_about("module.routed", f"has its VIP routed here by agent {agent.name}")

    async def _monitor_and_repair(self, agent: OcfAgent) -> None:
        """Monitor the VIP's route by the OCF `agent`, and start the agent again if the route is wrong.

        No repair is made if the module is paused, or this node is no longer its owner. After `_MOST_REPAIRS` repairs in
        a row the agent counts as down.
        """
        monitored = await self._calls.ask(agent, "monitor")
        if (
            not monitored.is_stopped or self._seen[agent.name]["state"] == ResourceState.UP
        ):  # Else a start has said more.
            self._record_call(monitored)
        if monitored.is_good:
            self._repairs[agent.name] = 0
        # A server that wakes from a pause may not know yet that it has been replaced.
        if monitored.is_good or self._supervisor.is_paused or await self._current_duty() is not _Duty.OWNER:
            return
        self._record_call(end := await self._calls.ask(agent, "start"))
        if not (end.is_good and monitored.is_stopped):
            return
        self._repairs[agent.name] += 1
        if self._repairs[agent.name] < _MOST_REPAIRS:
            self._emit_about("module.route_repaired", f"has its VIP routed back here: {monitored.text}")
        else:
            self._record_state(agent, ResourceState.DOWN, f"something undoes each repair: {monitored.text}")

    async def _probe(self, agent: OcfAgent) -> None:
        """Probe the OCF `agent` on a standby by its monitor action, and record whether it could take over.

        The expected answer is "not running", which shows that the agent and its tools work. A resource that runs here
        although it must not is stopped, and a route that this node had set is released once another node has the
        clients.
        """
        if self._is_elsewhere:  # Otherwise the module may come back at once, and needs its route.
            await self._release_route(agent)
        end = await self._calls.ask(agent, "monitor", is_probe=True)
        if end.is_stopped:
            self._seen_elsewhere.add(agent.name)
        is_fit = end.is_good or end.is_stopped
        if end.is_good and not agent.routes_vip:  # A wrong route is the owner's to repair.
            stop = await self._supervisor.agents.stop_stray(agent, self._is_forbidden)
            if stop is not None and stop.is_good:
                self._emit_about("module.stray", f"had to stop agent {agent.name}: it runs on one node at a time")
            elif stop is not None:
                end, is_fit = stop, False
        text = f"agent {agent.name} has passed its probe" if is_fit else end.text
        self._record_state(agent, ResourceState.UP if is_fit else ResourceState.DOWN, text)

    def _is_forbidden(self) -> bool:
        """Return whether the module must not run on this node, because it is an idle standby whose checks are not
        paused.
        """
        supervisor = self._supervisor
        return supervisor.displayed_state[0] is ModuleState.SECOND and not (
            supervisor.machine.runs or supervisor.is_paused
        )

    async def _release_route(self, agent: OcfAgent) -> None:
        """Stop the routing `agent` after the next owner has taken the route, if this node had routed the VIP.

        The stop runs only once: a repeated stop could take the route from the next owner.
        """
        if agent.name in self._routed:
            await self._await_move(agent)
            self._routed.remove(agent.name)
            end = await self._calls.ask(agent, "stop")
            if not (end.is_good or clouds.stop_fails_falsely(agent)):
                self._emit_about("module.script_failed", end.text)

    async def _await_move(self, agent: OcfAgent) -> None:
        """Wait until the next owner has taken the route of `agent`, at most as long as the agent's start may take.

        Otherwise: 1. A stop sees that the route is here. 2. The next owner takes it. 3. The stop removes it there.
        """
        pause_s = _FIRST_PAUSE_S
        meta = self._calls.meta(agent)
        with suppress(TimeoutError):
            async with asyncio.timeout(meta.timeout_s(agent, "start")):
                while self._has_successor and (await self._calls.ask(agent, "monitor", is_probe=True)).is_good:
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, meta.monitor_every_s(agent))

    async def _findings_of_peers(self) -> list[Finding]:
        """Return a finding for each peer whose agents fail their probes. The peers are asked every `_PEER_EVERY_S`.

        The peers are a mirror's other node, or else a few of the nodes on which the module is unhealthy.
        """
        if time.monotonic() >= self._peer_due_s:
            self._peer_due_s = time.monotonic() + _PEER_EVERY_S
            peers = self._module.pair.nodes if self._module.pair else self._unwell
            asked = [peer for peer in peers if peer != self._me.name][:_MOST_PEERS]
            causes = zip(asked, await asyncio.gather(*map(self._ask_why_unfit, asked)), strict=True)
            name = self._module.name
            self._peer_findings = [
                PEER_AGENT_UNFIT(module=name, standby=peer, cause=cause) for peer, cause in causes if cause
            ]
        return self._peer_findings

    async def _ask_why_unfit(self, peer: str) -> str:
        """Return why the agents on the node `peer` fail their probes; "" if they pass, or `peer` does not answer."""
        with suppress(FarmError):  # Other findings say that it is away.
            answer = await self._nodes.call(peer, "GET", f"{module_path(self._module.name)}/agents", within_s=_PEER_S)
            return str(answer.data["missing"])
        return ""

    def _record_call(self, end: AgentEnd) -> None:
        """Record the result `end` of an agent's call. A start that moved the route here is saved as
        proof that it can.
        """
        if end.action == "start" and end.is_good and end.agent.name in self._seen_elsewhere:
            self._proven[end.agent.name] = _settings_of(end.agent)
            self._proofs.try_write(self._proven)
        self._record_state(end.agent, ResourceState.UP if end.is_good else ResourceState.DOWN, end.text)

    def _record_state(self, agent: OcfAgent, state: ResourceState, text: str) -> None:
        self._seen[agent.name] = CheckData(resource=f"ocf.{agent.name}", state=state, text=text)

    def _emit_about(self, kind: str, text: str) -> None:
        self._emit(kind, f"{self._module.name} {text}", {"module": self._module.name})


def _settings_of(agent: OcfAgent) -> list[object]:
    """Return the settings of `agent` in a JSON form, to tell whether they have changed since it routed the VIP."""
    return [agent.agent, dict(agent.parameters), dict(agent.secret_files)]
