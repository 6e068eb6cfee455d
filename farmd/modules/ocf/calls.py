# SPDX-License-Identifier: Apache-2.0
"""Turns an OCF agent's action into a command line, runs it like a hook or check, and interprets its exit status."""

from __future__ import annotations

import asyncio
import json
import shlex
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from farmd.base.errors import FarmError
from farmd.base.phrases import last_line
from farmd.base.privacy import private
from farmd.config.module.ocf import META_DATA_S, AgentMetaData, agent_environment, agent_path, parse_meta_data
from farmd.config.module.values import ModuleCheck, ModuleConfig, OcfAgent
from farmd.host import shell
from farmd.host.cgroups import ControlGroup
from farmd.modules.checks.probe import CheckFailed, CheckNotRun, ModuleProbe
from farmd.modules.checks.runner.calls import RunProgram
from farmd.modules.checks.runner.client import run_outside
from farmd.modules.ocf import clouds, launch

GRACE_S = 10.0
"""`launch` ends an agent that takes too long. farmd waits this much longer for `launch`."""
_NOT_INSTALLED, _NOT_RUNNING = 5, 7
_RUNNING = (0, 8, 190, 191)
"""Of a monitor: plain, promoted, and each of these degraded."""
_MEANINGS = {
    1: "error",
    2: "invalid parameter",
    3: "not implemented",
    4: "insufficient privilege",
    _NOT_INSTALLED: "not installed",
    6: "not configured",
    _NOT_RUNNING: "not running",
    8: "running",
    9: "failed",
    190: "degraded",
    191: "degraded",
    launch.TIMED_OUT: "timed out",
}


@dataclass(frozen=True, slots=True)
class AgentEnd:
    """The result of an OCF agent's action."""

    agent: OcfAgent
    action: str
    status: int
    exit_reason: str = ""
    """The exit reason that the agent gave, or else its last line of output."""

    @property
    def is_good(self) -> bool:
        """Whether a start or a stop has succeeded, or a monitor has found the resource running."""
        good = {"start": (0,), "stop": (0, _NOT_INSTALLED, _NOT_RUNNING), "monitor": _RUNNING}
        return self.status in good[self.action]

    @property
    def is_stopped(self) -> bool:
        """Whether a monitor has found the resource stopped, and nothing wrong."""
        return self.status == _NOT_RUNNING

    @property
    def text(self) -> str:
        """A sentence for operators that says how the action ended."""
        if not self.status:
            return f"{self.action} of agent {self.agent.name} has succeeded"
        meaning = f" ({_MEANINGS[self.status]})" if self.status in _MEANINGS else ""
        detail = f": {private(self.exit_reason[:240])}" if self.exit_reason else ""
        return f"{self.action} of agent {self.agent.name} ended with status {self.status}{meaning}{detail}"


class OcfCalls:
    """Calls the agents of one module on this node."""

    def __init__(self, config: ModuleConfig, node: str, environment: Mapping[str, str], group: str) -> None:
        """Prepare calls for the OCF agents of the module `config` on the node named `node`.

        `ask` runs them with the variables `environment`, below the control group `group`.
        """
        self._config, self._node, self._environment, self._group = config, node, environment, group
        self._meta: dict[str, AgentMetaData] = {}
        self._learning = asyncio.Lock()

    def meta(self, agent: OcfAgent) -> AgentMetaData:
        """Return the cached meta-data of `agent`, or the defaults if `load_meta_data` has not read any."""
        return self._meta.get(agent.agent, AgentMetaData())

    async def load_meta_data(self, agent: OcfAgent) -> None:
        """Read and cache the meta-data of `agent`. A failure is not cached, as the agent may be installed later."""
        async with self._learning:
            if agent.agent not in self._meta:
                with suppress(CheckNotRun, FarmError, OSError, ValueError):
                    line = self._launch_line(replace(agent, secret_files={}), "meta-data", META_DATA_S, {})
                    self._meta[agent.agent] = parse_meta_data((await self._run(line, "meta-data", META_DATA_S))[1])

    def command(self, agent: OcfAgent, action: str, *, is_probe: bool = False) -> str:
        """Return the shell command line that runs `action` of `agent`.

        `is_probe` marks a monitor on a node where the resource should not run.
        """
        meta = self.meta(agent)
        timeout_s = meta.timeout_s(agent, action)
        interval_s = meta.monitor_every_s(agent) if action == "monitor" and not is_probe else 0
        parameters = {
            "CRM_meta_name": action,
            "CRM_meta_timeout": str(round(1000 * timeout_s)),
            "CRM_meta_interval": str(round(1000 * interval_s)),
            "CRM_meta_on_node": self._node,
            **clouds.parameters_for(agent, meta, action),
        }
        return self._launch_line(agent, action, timeout_s, parameters)

    async def ask(self, agent: OcfAgent, action: str, *, is_probe: bool = False) -> AgentEnd:
        """Run an `action` of the OCF `agent` that leaves no process behind, such as a monitor, and return its result.

        `is_probe` marks a monitor on a node where the resource should not run. A timeout is returned as a failed
        result. Cancelling kills the agent.
        """
        await self.load_meta_data(agent)
        line, timeout_s = self.command(agent, action, is_probe=is_probe), self.meta(agent).timeout_s(agent, action)
        try:
            status, output = await self._run(line, f"{agent.name}.{'probe' if is_probe else action}", timeout_s)
        except TimeoutError:
            return AgentEnd(agent, action, launch.TIMED_OUT)
        return AgentEnd(agent, action, status, last_line(output))

    def monitor(self, check: ModuleCheck) -> tuple[ModuleCheck, ModuleProbe]:
        """Return an OCF `check` with its agent's interval and timeout, and the probe that runs the agent's monitor."""
        agent = next(agent for agent in self._config.agents if agent.name == check.name)
        meta = self.meta(agent)
        timeout_s = meta.timeout_s(agent, "monitor") + GRACE_S
        probe = _Monitor(self, agent)
        return replace(check, interval_s=meta.monitor_every_s(agent), timeout_s=timeout_s), probe

    def _launch_line(self, agent: OcfAgent, action: str, timeout_s: float, parameters: Mapping[str, str]) -> str:
        """Return the shell command line that runs `action` of the OCF `agent` through `launch`, for at most
        `timeout_s`.

        `parameters` are passed to the agent as further `OCF_RESKEY_` variables.
        """
        variables = {f"OCF_RESKEY_{name}": value for name, value in parameters.items()}
        call = {
            "path": str(agent_path(self._config, agent)),
            "action": action,
            "timeout_s": timeout_s,
            "environment": agent_environment(self._config, agent) | variables,
            "secret_files": dict(agent.secret_files),
        }
        program = shlex.join([sys.executable, "-I", "-S", launch.__file__])
        return f"export {launch.CALL}={shlex.quote(json.dumps(call))}; exec {program}"

    async def _run(self, line: str, name: str, timeout_s: float) -> tuple[int, bytes]:
        """Run the shell command `line` outside farmd's sandbox, and return its exit status and output.

        `name` names the command's control group. Raises TimeoutError ten seconds after `timeout_s`.
        """
        group = ControlGroup(f"{self._group}/{name}")
        argv, environment = shell.launcher(line, "", group, self._environment)
        call = RunProgram(argv, environment, "/", group.name, timeout_s + GRACE_S, keeps_daemons=False)
        status, output = await run_outside(call)
        return status, output.encode()


class _Monitor(ModuleProbe):
    """The probe of an OCF check: it runs the agent's `monitor` action."""

    keeps_time = True

    def __init__(self, calls: OcfCalls, agent: OcfAgent) -> None:
        self._calls = calls
        self._agent = agent

    async def poll(self) -> str:
        """Run the agent's monitor, and return its message. Raises CheckFailed unless the resource runs."""
        end = await self._calls.ask(self._agent, "monitor")
        if not end.is_good:
            raise CheckFailed(end.text)
        return end.text
