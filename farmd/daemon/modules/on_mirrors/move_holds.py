# SPDX-License-Identifier: Apache-2.0
"""Has all proxies hold an application's requests while its database, or its own mirror, moves as planned.

The old primary asks for the hold (`MoveAnnouncer`). Each node ends it by what it sees itself (`MoveHolds`), because the
old primary may be switched off next.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from farmd.base.errors import FarmError
from farmd.base.net.tcp_probe import refusal
from farmd.base.tasks import Tasks
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import ModuleConfig
from farmd.daemon.network.proxying.proxies import NodeProxies
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, StepResult
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.answers import Operation
from farmd.model.maintenance import HOLD_S
from farmd.model.network.rules import Protocol
from farmd.modules.proxy.holds import RequestHold

_PATH = "/v1/move-holds"
_REQUESTS_S = 2.0
"""The requests under way get so long to end."""
_PEERS_S = _REQUESTS_S + 0.5
_LAPSE_S = 2 * HOLD_S
_POLL_S = 0.05
_CONNECT_S = 0.3


def dependent_sites(config: FarmConfig, moved: str) -> list[str]:
    """Return the applications that cannot answer while the mirror module `moved` moves."""
    sites = [module for module in config.modules if module.site]
    return [site.name for site in sites if moved in (site.name, *(database.module for database in site.databases))]


class MoveAnnouncer:
    """Asks all nodes for the hold, before this primary stops a mirror module for a move."""

    def __init__(
        self, config: FarmConfig, engine: EngineSupervisor, nodes: ClusterNodes, done: Callable[[], None]
    ) -> None:
        """`done` is called when the nodes have answered, or have had their time."""
        self._config, self._engine, self._nodes, self._done = config, engine, nodes, done
        self._asking: asyncio.Task[None] | None = None
        self._held: list[str] = []
        self._tasks = Tasks()

    def is_over(self, modules: Sequence[str]) -> bool:
        """Return whether the mirror modules `modules` may stop now. The first call asks for the hold."""
        if self._asking is None:
            self._held = [module for module in modules if dependent_sites(self._config, module)]
            if not self._held:
                return True
            self._asking = self._tasks.start(self._tell(self._held, hold=True))
            self._asking.add_done_callback(lambda _: self._done())
        return self._asking.done()

    def follow(self, *, is_leaving: bool, is_primary: bool, stays: bool) -> None:
        """End the hold if the module `stays` and serves here after all. Call it right after the takeover machine."""
        if self._asking is None or not self._asking.done():
            return
        if self._held and stays:
            self._tasks.start(self._tell(self._held, hold=False))
        if stays or not is_primary:
            self._held = []
        if not (is_leaving or self._held):
            self._asking = None

    async def _tell(self, modules: list[str], *, hold: bool) -> None:
        """Errors are ignored: the move matters more, and release 7227c079 cannot hold."""
        body = {"modules": modules, "primary": self._config.me.name, "hold": hold}
        with suppress(FarmError):
            living = {self._config.me.id, *(await self._engine.report()).heard}
            await self._nodes.call_all("POST", _PATH, body, within_s=_PEERS_S, only=living)


@dataclass(slots=True)
class _Move:
    """A mirror module that is about to leave the node `primary`."""

    module: ModuleConfig
    primary: str
    until_s: int
    """When the hold lapses, in seconds since 1970."""
    has_stopped: bool = False
    """`primary` has given up the module's clients. It gets them back if the other node cannot start the module."""


class MoveHolds(Controller):
    """This node's holds for moves. They are not stored: a move takes seconds."""

    name = "move holds"

    def __init__(self, config: FarmConfig, engine: EngineSupervisor, proxies: NodeProxies) -> None:
        super().__init__()
        self.routes = (ApiRoute(_PATH, "Operation", self._set, "POST", is_command=False),)
        self._config, self._engine, self._proxies = config, engine, proxies
        self._moves: dict[str, _Move] = {}
        proxies.hold_sources.append(self._request_holds)

    async def step(self) -> StepResult:
        """End the hold for each module that serves again, or has taken too long."""
        for name, move in list(self._moves.items()):
            if (time.time() >= move.until_s or await self._has_arrived(move)) and self._moves.get(name) is move:
                del self._moves[name]
                self._proxies.wake()
        return StepResult(again_s=_POLL_S if self._moves else UNTIL_WOKEN)

    def _request_holds(self) -> Mapping[str, RequestHold]:
        holds: dict[str, RequestHold] = {}
        for name, move in self._moves.items():
            for site in dependent_sites(self._config, name):
                holds[site] = RequestHold(passes_static=site != name, until_s=move.until_s).joined(holds.get(site))
        return holds

    async def _has_arrived(self, move: _Move) -> bool:
        """Return whether the moved module has clients again, and this node reaches it there."""
        config, module, report = self._config, move.module, await self._engine.report()
        group = next((group.index for group in config.groups if group.name == module.name), None)
        if group is None or report.view is None or not (report.started and self._engine.goes_by_our_config(report)):
            return False
        owners = [node.name for node in config.nodes if report.view.weight(group, node.id)]
        move.has_stopped |= move.primary not in owners
        if not (owners and move.has_stopped):
            return False
        if module.site:
            return (await self._proxies.requests_of(module.name)).routes_to in (None, owners)
        for rule in [rule for rule in module.rules if rule.protocol is Protocol.TCP][:1]:
            return await refusal(str(rule.vip), rule.ports[0], _CONNECT_S) is None
        return True

    async def _set(self, *, modules: list[str], primary: str, hold: bool) -> Operation:
        """Hold the requests that need mirror modules which leave their primary, and wait for those under way."""
        moved = [module for module in self._config.modules if module.pair and module.name in modules]
        for module in moved:
            self._moves.pop(module.name, None)
            if hold:
                self._moves[module.name] = _Move(module, primary, int(time.time()) + _LAPSE_S)
        self.wake()
        self._proxies.wake()
        until_s = time.monotonic() + _REQUESTS_S
        for site in {site for module in moved if hold for site in dependent_sites(self._config, module.name)}:
            while (await self._proxies.requests_of(site)).waiting and time.monotonic() < until_s:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
        return Operation(accepted=True, text="the requests are held" if hold else "the requests pass")
