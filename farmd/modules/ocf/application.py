# SPDX-License-Identifier: Apache-2.0
"""Starts and stops the agents that are part of a module's application, in the control group of its scripts."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, replace

from farmd.base.errors import FarmError, reason
from farmd.base.phrases import last_line_of
from farmd.config.module.values import ModuleConfig, OcfAgent
from farmd.host import shell
from farmd.modules.memory import MemoryFile
from farmd.modules.ocf import launch
from farmd.modules.ocf.calls import GRACE_S, AgentEnd, OcfCalls
from farmd.modules.scripts import ScriptRunner


class ApplicationAgents:
    """The OCF agents of a module's application. Each is stopped with the parameters of its start, even if the module
    has changed since.
    """

    def __init__(self, config: ModuleConfig, calls: OcfCalls, scripts: ScriptRunner, file: MemoryFile) -> None:
        self._agents, self._calls, self._scripts, self._file = config.application_agents, calls, scripts, file
        self._unstopped: list[OcfAgent] = []
        self._turn = asyncio.Lock()

    @property
    def have_changed(self) -> bool:
        """Whether the module's OCF agents or their parameters differ from those of its last start."""
        started, wanted = (
            [_resource_identity(agent) for agent in agents] for agents in (self._started_agents(), self._agents)
        )
        return started != wanted

    async def prepare(self) -> None:
        """Read each OCF agent's meta-data, which has its timeouts and intervals."""
        for agent in self._agents:
            await self._calls.load_meta_data(agent)

    async def start(self) -> str:
        """Start the OCF agents in order, and return the first failure's text, or "". Raises FarmError and OSError."""
        text = json.dumps([asdict(agent) for agent in self._agents]) if self._agents else ""
        if text != self._file.now.agents:
            self._file.write(replace(self._file.now, agents=text))
        for agent in self._agents:
            async with self._turn:
                if not (end := await self._run(agent, "start")).is_good:
                    return end.text
        return ""

    async def stop(self, *, again: bool) -> str:
        """Stop the OCF agents in reverse order, and return the failures' text, or "".

        With `again`, only the agents whose previous stop has failed are stopped.
        """
        agents, self._unstopped = self._unstopped if again else self._started_agents()[::-1], []
        failures = []
        for agent in agents:
            async with self._turn:
                if not (end := await self._stop(agent)).is_good:
                    self._unstopped.append(agent)
                    failures.append(end.text)
        return "; ".join(failures)

    async def stop_stray(self, agent: OcfAgent, is_forbidden: Callable[[], bool]) -> AgentEnd | None:
        """Stop the OCF `agent` that runs although this node is standby, and return the result of the stop.

        `is_forbidden` is asked just before the stop whether the agent still must not run. If it returns False, as when
        this node has begun to take over, do nothing and return None.
        """
        async with self._turn:
            return await self._stop(agent) if is_forbidden() else None

    def stop_commands(self) -> list[str]:
        """Return the shell commands that stop the started OCF agents, in reverse order."""
        stops = [self._calls.command(agent, "stop") for agent in reversed(self._started_agents())]
        return [shell.with_variables(stop, self._scripts.environment) for stop in stops]

    def _started_agents(self) -> Sequence[OcfAgent]:
        """Return the OCF agents of the application's last start, as recorded in the module's state file."""
        with suppress(ValueError, TypeError):
            started = [OcfAgent(**fields) for fields in json.loads(self._file.now.agents)]
            # A new `stop_timeout` counts at once.
            return [
                next((new for new in self._agents if _resource_identity(new) == _resource_identity(old)), old)
                for old in started
            ]
        return []

    async def _stop(self, agent: OcfAgent) -> AgentEnd:
        """Run the `stop` action of `agent`. An error in running it is returned as a failed result, not raised."""
        try:
            return await self._run(agent, "stop")
        except (FarmError, OSError, RuntimeError) as error:  # The others must stop, too.
            return AgentEnd(agent, "stop", 1, reason(error))

    async def _run(self, agent: OcfAgent, action: str) -> AgentEnd:
        await self._calls.load_meta_data(agent)
        timeout_s = self._calls.meta(agent).timeout_s(agent, action) + GRACE_S
        end = await self._scripts.run_command(
            f"{agent.name}-{action}", self._calls.command(agent, action), "", timeout_s
        )
        return AgentEnd(agent, action, launch.TIMED_OUT if end.timed_out else end.status, last_line_of(end.log))


def _resource_identity(agent: OcfAgent) -> tuple[object, ...]:
    """Return the fields that identify the resource which `agent` starts, without its timeouts and intervals."""
    return agent.agent, agent.name, agent.parameters, agent.secret_files
