# SPDX-License-Identifier: Apache-2.0
"""Replaces the mirrors' processes after an upgrade of farmd.

A standby's agent is restarted, which no client notices. A primary's data path holds the application's open files, so
its module is switched over first; it is then a standby. That disconnects clients, so it happens only right after
`farmctl upgrade`. farmd does all this, not farmctl: the farmctl that runs an upgrade is the old one.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from enum import Enum, auto
from typing import Any

from farmd.base.errors import FarmError, Refused
from farmd.base.findings.catalogue.updates import MIRROR_OUTDATED
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.modules.manager import ModuleManager
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.daemon.runtime.events import command_context
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.model.mirror.agent_status import AgentStatus
from farmd.model.runtime.events import ModuleEventType

_AFTER_UPGRADE_S = 900.0
"""For this long after `farmctl upgrade` has ended on one of its two nodes, a module may be switched over."""
_IDLE_S = 30.0


class RenewalStep(Enum):
    """What to do about an agent that runs old code."""

    RESTART = auto()
    SWITCH_OVER = auto()
    WAIT = auto()
    """A restart or a switchover will be possible soon."""
    LEAVE = auto()
    """Only an administrator, or the other node, can replace the agent."""


def standby_step(agent: AgentStatus, *, is_upgrading: bool) -> RenewalStep:
    """Decide whether to restart a standby's mirror agent that runs old code, given its status `agent`.

    Return LEAVE if it is not connected to its peer, RESTART if it is an idle secondary, and else WAIT. `is_upgrading`
    means that this node may still go back to the old version, so the restart must wait.
    """
    if not agent["peer"].get("connected"):
        return RenewalStep.LEAVE
    job = agent.get("job")  # The last one, also when it has ended.
    is_free = agent["role"] == "secondary" and not (job and job["state"] == "running") and not is_upgrading
    return RenewalStep.RESTART if is_free else RenewalStep.WAIT


def primary_step(
    here: Mapping[str, Any], there: Mapping[str, Any], standby: Mapping[str, Any], *, can_move: bool
) -> RenewalStep:
    """Decide whether to switch a module over so that its primary's outdated mirror agent can be restarted.

    Return SWITCH_OVER if both nodes run the same version, the standby's agent is renewed, and the module `can_move`.
    Return LEAVE if no upgrade runs or has ended within `_AFTER_UPGRADE_S`, and else WAIT.

    `here` and `there` are this node's and the other node's answers at /v1/upgrade, and `standby` is the other agent's
    status. The last two are empty while the other node does not answer, as when its own upgrade restarts its farmd.
    """
    if here["runs"] or there.get("runs"):
        return RenewalStep.WAIT
    ages_s = [upgrade.get("state_age_s", math.inf) for upgrade in (here, there) if upgrade.get("state") == "done"]
    if min(ages_s, default=math.inf) > _AFTER_UPGRADE_S:
        return RenewalStep.LEAVE
    has_other_package = any(here[key] != there.get(key) for key in ("kind", "architecture"))
    is_same = here["version"] == there.get("version") and (has_other_package or here["files"] == there.get("files"))
    is_ready = is_same and standby.get("outdated") is False
    return RenewalStep.SWITCH_OVER if is_ready and can_move else RenewalStep.WAIT


class MirrorRenewal(Controller):
    """Replaces mirror agents that run old code. Its status data list the mirrors that it is still working on.

    Once no agent is outdated it stops polling, because the next upgrade restarts farmd anyway.
    """

    name = "renewals"
    every_s = 2.0

    def __init__(self, me: str, mirrors: Mirrors, modules: ModuleManager, nodes: ClusterNodes, emit: EmitEvent) -> None:
        super().__init__(emit)
        self._me, self._mirrors, self._modules, self._nodes = me, mirrors, modules, nodes
        self._restarted: set[str] = set()
        """The mirrors whose agent was restarted and is not in sync again yet."""
        self._moved: dict[str, RenewalStep] = {}
        """The next step for each module that was told to switch over. Each module is told only once."""

    async def step(self) -> StepResult:
        """Take the next step towards replacing each outdated mirror agent, and warn of those that must stay."""
        steps = {}
        for name in self._mirrors.names():
            agent = await self._mirrors.status(name)
            if agent.get("in_sync"):
                self._restarted.discard(name)
            if agent.get("outdated"):
                steps[name] = await self._replace_agent(name, agent)
            elif agent["role"] == "silent" or name in self._restarted:
                steps[name] = RenewalStep.WAIT
        busy = [{"mirror": name} for name, step in steps.items() if step is not RenewalStep.LEAVE]
        findings = [MIRROR_OUTDATED(mirror=name) for name, step in steps.items() if step is RenewalStep.LEAVE]
        return StepResult(findings, busy, None if busy else _IDLE_S if findings else UNTIL_WOKEN)

    async def _replace_agent(self, name: str, agent: AgentStatus) -> RenewalStep:
        """Restart the outdated agent of the mirror `name`, or switch its module over, if that is possible now.

        Returns the step that was chosen.
        """
        if agent["role"] == "primary":
            return await self._switch_over_if_ready(name)
        step = standby_step(agent, is_upgrading=(await self._get(self._me, "/v1/upgrade"))["runs"])
        if step is RenewalStep.RESTART:
            self._emit("mirror.renewed", f"{name} is restarted, to run the upgraded farmd", {"mirror": name})
            self._restarted.add(name)
            await self._mirrors.restart(name)
        return step

    async def _switch_over_if_ready(self, name: str) -> RenewalStep:
        """Switch the module `name` over to its standby, at most once, if both nodes have just been upgraded.

        Return the step that was chosen. That is LEAVE for a mirror without a module, and for a module that is paused or
        does not fail over by itself. A refused switchover is logged as an event.
        """
        supervisor = self._modules.supervisors.get(name)
        if not (supervisor and supervisor.config.pair and supervisor.config.pair.by_itself) or supervisor.is_paused:
            return RenewalStep.LEAVE
        if name in self._moved:
            return self._moved[name]
        pair = self._modules.pair(name)
        local_upgrade = await self._get(self._me, "/v1/upgrade")
        try:
            peer_upgrade = await self._get(pair.peer, "/v1/upgrade")
            standby = await self._get(pair.peer, f"/v1/mirrors/{name}")
        except FarmError:
            peer_upgrade = standby = {}
        step = primary_step(local_upgrade, peer_upgrade, standby, can_move=pair.can_move)
        if step is RenewalStep.SWITCH_OVER:
            self._moved[name] = RenewalStep.LEAVE
            try:
                with command_context("the upgrade"):  # A command without a cause is planned, and notifies nobody.
                    await self._modules.command(name, "swap", "")
                self._moved[name] = RenewalStep.WAIT
            except Refused as error:
                text = f"{name} cannot move for the upgrade: {error.cause}"
                self._emit(ModuleEventType.REFUSED, text, {"module": name, "verb": "swap"})
        return step

    async def _get(self, node: str, path: str) -> Mapping[str, Any]:
        data: Mapping[str, Any] = (await self._nodes.call(node, "GET", path)).data
        return data
