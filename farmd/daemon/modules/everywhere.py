# SPDX-License-Identifier: Apache-2.0
"""Stops or starts a module on all nodes, as one change."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial

from starlette.requests import Request

from farmd.base.errors import FarmError, NotFound
from farmd.base.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.base.findings.finding import reworded
from farmd.base.phrases import listed
from farmd.client import module_path
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.model.answers import ModuleData
from farmd.model.module_options import ModuleOrderedData
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.model.runtime.callers import AccessRole, Caller


class ModuleEverywhere(Controller):
    """The routes that give one command to a module on each of its nodes."""

    name = "modules on all nodes"

    def __init__(self, config: FarmConfig, nodes: ClusterNodes) -> None:
        super().__init__()
        self.routes = (
            ChangeRoute("/v1/cluster/modules/{module}/stop", "ModuleOrdered", self._stop, least=AccessRole.CONTROL),
            ChangeRoute("/v1/cluster/modules/{module}/start", "ModuleOrdered", self._start, least=AccessRole.CONTROL),
        )
        self._config, self._nodes = config, nodes

    async def step(self) -> StepResult:
        """Do nothing: this controller only has routes."""
        return StepResult(again_s=UNTIL_WOKEN)

    async def _stop(self, request: Request, module: str, *, force: bool = False) -> Prepared:
        """Stop a module on all nodes that answer, and last where it runs. `force` ends it as in a crash."""
        states, away = await self._states(module)
        running = [node for node, data in states.items() if data["state"] in ("PRIM", "ALONE")]
        idle = [node for node in states if node not in running]
        steps = tuple(PlanStep("stop", f"Stop {module} on {node}", node) for node in (*idle, *running))
        risks = [Risk("not-served", f"No node serves {module} until it is started", Needs.NOTHING)]
        if away:
            text = f"{listed(away)} cannot be told, and may run {module} now or when it is back"
            risks.append(Risk("node-away", text, Needs.NOTHING))
        if force:
            risks.append(Risk("killed", f"The processes of {module} end as in a crash", Needs.NOTHING))
        plan = ChangePlan(f"Stop {module} on all nodes", steps, tuple(risks))
        verb = "forcestop" if force else "stop"
        return Prepared(plan, partial(self._order, module, verb, (idle, running), away, request.state.caller))

    async def _start(self, request: Request, module: str) -> Prepared:
        """Start a module on all nodes that answer."""
        states, away = await self._states(module)
        steps = tuple(PlanStep("start", f"Start {module} on {node}", node) for node in states)
        risks = [Risk("node-away", f"{listed(away)} cannot be told", Needs.NOTHING)] if away else []
        plan = ChangePlan(f"Start {module} on all nodes", steps, tuple(risks))
        return Prepared(plan, partial(self._order, module, "start", (list(states),), away, request.state.caller))

    async def _states(self, name: str) -> tuple[dict[str, ModuleData], list[str]]:
        modules = {module.name: module for module in self._config.modules}
        if name not in modules:
            raise NO_SUCH_MODULE.error(module=name, known=", ".join(modules) or "none")
        only = [node.id for node in self._config.nodes if modules[name].is_on(node.name)]
        answers = await self._nodes.call_all("GET", module_path(name), only=only)
        states = {node: answer.data for node, answer in answers.items() if not isinstance(answer, FarmError)}
        errors = {node: answer for node, answer in answers.items() if isinstance(answer, FarmError)}
        if errors and not states:
            raise next(iter(errors.values()))
        return states, [node for node, error in errors.items() if not isinstance(error, NotFound)]

    async def _order(
        self, module: str, verb: str, rounds: Sequence[Sequence[str]], away: list[str], caller: Caller
    ) -> Mapping[str, object]:
        """Give `verb` to the nodes of one round after the other. A standby that failed to stop would take over."""
        path = f"{module_path(module)}/{verb}"

        async def tell(node: str) -> None:
            try:
                await self._nodes.call(node, "POST", path, {}, caller=caller)
            except FarmError as error:
                raise reworded(error, subject=f"{node}: {error.subject}") from error

        for nodes in rounds:
            await asyncio.gather(*map(tell, nodes))
        told = sorted(node for nodes in rounds for node in nodes)
        text = f"{module} {'starts' if verb == 'start' else 'stops'} on {listed(told)}"
        text += f"; {listed(away)} could not be told" if away else ""
        return ModuleOrderedData(accepted=True, text=text, nodes=told, away=away)
