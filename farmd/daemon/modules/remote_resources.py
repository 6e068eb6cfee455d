# SPDX-License-Identifier: Apache-2.0
"""The resources of other nodes in a module's failover rules: `cluster()`, and names that begin with `remote.`."""

from __future__ import annotations

from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.client import module_path
from farmd.config.farm.values import FarmConfig
from farmd.config.module.failover_rules import CLUSTER, REMOTE, matches, resources_of
from farmd.config.module.values import ModuleConfig
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.model.runtime.resources import ResourceState
from farmd.modules.decisions import failover_rules
from farmd.modules.supervisor import ModuleSupervisor

_ASK_S = 1.5


def remote_names(module: ModuleConfig) -> frozenset[str]:
    """Return the resources of other nodes that the failover rules of `module` name, patterns included."""
    named = (name for rule in failover_rules(module) for name in resources_of(rule.condition))
    return frozenset(name for name in named if name == CLUSTER or name.startswith(REMOTE))


class RemoteResources(Controller):
    """Collects the states of one module's resources on other nodes, and passes them to its supervisor."""

    name = "remote resources"
    every_s = 2.0
    tolerates = ()

    def __init__(
        self, config: FarmConfig, supervisor: ModuleSupervisor, engine: EngineSupervisor, nodes: ClusterNodes
    ) -> None:
        super().__init__()
        self._config, self._supervisor, self._engine, self._nodes = config, supervisor, engine, nodes
        self._names = remote_names(supervisor.config)
        self._known: frozenset[str] = frozenset(name for name in self._names if not name.endswith(("*", "?")))
        """Resources that are named or were seen before. They are `unknown` while the other node is silent."""

    async def step(self) -> StepResult:
        """Fetch the states of the remote resources, and pass them to the module's supervisor."""
        states = await self.states()
        if self._supervisor.has_begun:  # A supervisor that has not found its application yet would give up the clients.
            self._supervisor.set_remote(states)
        return StepResult()

    async def states(self) -> dict[str, ResourceState]:
        """Return the present state of each remote resource; `unknown` if it cannot be fetched."""
        by_resource = dict.fromkeys(sorted(self._known), ResourceState.UNKNOWN)
        with suppress(FarmError):
            if CLUSTER in self._names:
                by_resource[CLUSTER] = await self._cluster()
            if self._names - {CLUSTER}:
                by_resource |= await self._remote()
        self._known |= by_resource.keys()
        return by_resource

    async def _cluster(self) -> ResourceState:
        """Return the state of the resource `cluster()`: up if the view has another node than this one."""
        view, me = (await self._engine.report()).view, self._config.me.id
        return ResourceState.DOWN if view is None or not view.members - {me} else ResourceState.UP

    async def _remote(self) -> dict[str, ResourceState]:
        """Fetch the module's checks from its other node, and return the states of those that the rules name."""
        module = self._supervisor.config
        peer = next(node for node in (module.pair.nodes if module.pair else ()) if node != self._config.me.name)
        answer = await self._nodes.call(peer, "GET", module_path(module.name), within_s=_ASK_S)
        states = {
            f"{REMOTE}{check['resource']}": ResourceState.UP if check.get("untried") else ResourceState(check["state"])
            for check in answer.data["checks"]
        }
        return {
            resource: state
            for resource, state in states.items()
            if any(matches(name, resource) for name in self._names)
        }
