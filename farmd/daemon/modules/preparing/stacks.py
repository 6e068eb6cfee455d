# SPDX-License-Identifier: Apache-2.0
"""Prepares this node for its stacks, says what would keep one from starting, and removes what a former one has left."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue import stacks as findings
from farmd.base.findings.catalogue.databases import STACK_DATA_ON_EACH_NODE
from farmd.base.findings.finding import Finding
from farmd.base.terminal import printable
from farmd.config import stacks
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import ModuleConfig
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, EmitEvent, StepResult
from farmd.host import systemd
from farmd.model.cluster.nodes import Role
from farmd.modules.compose import layers, node_files, review
from farmd.modules.compose.engine import ContainerEngine, name_of
from farmd.modules.compose.images import lacking_images
from farmd.modules.compose.runner import stray_containers
from farmd.modules.kinds.stack import StackWorkload

_AGAIN_S, _OPEN_S = 15.0, 3.0
_STOP_S = 3700.0


class ComposeStacks(Controller):
    """Looks after the modules with a `[compose]` table. farmd restarts when those change."""

    name = "stacks"

    def __init__(self, config: FarmConfig, emit: EmitEvent, refuse_start: Callable[[str], None]) -> None:
        """`refuse_start` raises FarmError if the private ports of the named module are not guarded."""
        super().__init__(emit)
        self._refuse_start = refuse_start
        self._config = config
        self._me = config.me.name
        modules = config.modules if config.me.role is Role.NODE else ()
        self._modules = [module for module in modules if module.compose and module.is_on(self._me)]
        self._unkept = {
            module.name: StackWorkload(module, module.compose).unkept
            for module in self._modules
            if module.compose and module.pair is None
        }
        """The footprint of a mirror has its own."""

    async def step(self) -> StepResult:
        """Write each stack's settings, ask its engine about images and containers, and remove former stacks."""
        if not systemd.present():
            return StepResult(again_s=UNTIL_WOKEN)
        found = []
        for module in self._modules:
            try:
                await asyncio.to_thread(self._set_up, module)
            except (OSError, FarmError) as error:
                cause = error.cause if isinstance(error, FarmError) else reason_and_file(error)
                found.append(findings.STACK_NOT_SET_UP(module=module.name, node=self._me, cause=cause))
        for module in self._modules:
            found += await self._examine(module)
        former = sorted(await asyncio.to_thread(stacks.names_here) - {module.name for module in self._modules})
        for name in former:
            if cause := await self._remove(name):
                found.append(findings.STACK_LEFT_OVER(stack=name, node=self._me, cause=cause))
        # After a removal, too: the sync agent may have made the folder again before it got its new settings.
        may_pass = not all(map(STACK_DATA_ON_EACH_NODE.matches, found))
        again_s = _OPEN_S if may_pass else _AGAIN_S if self._modules or former else UNTIL_WOKEN
        return StepResult(found, again_s=again_s)

    def _set_up(self, module: ModuleConfig) -> None:
        """Write the settings for the unit of `module` if its private ports are guarded. Raises OSError, FarmError."""
        assert module.compose is not None
        self._refuse_start(module.name)
        hosts: dict[str, str] = {}
        for other in self._config.modules:
            if other.compose and other.compose.project == module.compose.project and other.vips:
                hosts |= dict.fromkeys(other.compose.services, str(other.vips[0]))
        site_port = module.site.port if module.site else 0
        vips = list(map(str, module.vips))
        disposable = [*module.disposable, *module.replicated]
        settings = node_files.StackSettings(module.compose, vips, hosts, site_port, list(module.uploads), disposable)
        if node_files.load_settings(module.name) != settings:
            stacks.settings_file(module.name).parent.mkdir(exist_ok=True)
            node_files.save(settings, stacks.settings_file(module.name))

    async def _examine(self, module: ModuleConfig) -> list[Finding]:
        """Return what would keep `module` from starting here, and remove containers that have outlived its unit."""
        assert module.compose is not None
        name, engine = module.name, ContainerEngine(module.compose.engine)
        about = {"module": name, "node": self._me}
        found = []
        try:
            # Listed first: a container that is older than the moment at which its unit rests is no new start's.
            own = await asyncio.to_thread(engine.containers_of, name)
            if own and not await asyncio.to_thread(stacks.run_folder(name).exists):
                await asyncio.to_thread(layers.remove_keeping, engine, name, own)
            if (stack := await asyncio.to_thread(node_files.load_stack, name)) is None:
                return []
            unkept = await asyncio.to_thread(self._unkept[name].places) if name in self._unkept else []
            places = review.unshared_data(stack, (*module.uploads, *module.disposable, *module.replicated))
            if places := [*places, *(f"{place.title} ({place.name})" for place in unkept)]:
                found.append(STACK_DATA_ON_EACH_NODE(module=name, places=list(map(printable, places))))
            if (state := await asyncio.to_thread(node_files.load_state, name)) and state.is_recovering:
                found.append(findings.STACK_RECOVERS(cause=printable(state.awaited), **about))
            if lacking := await asyncio.to_thread(lacking_images, engine, name, stack):
                found.append(findings.IMAGE_MISSING(images=[stack.images[lack].name for lack in lacking], **about))
            strays = await asyncio.to_thread(stray_containers, engine, name, stack, module.compose)
        except OSError as error:
            return [findings.ENGINE_AWAY(engine=engine.name, cause=reason_and_file(error), **about)]
        if running := sorted(name_of(container) for container in strays if container["State"]["Running"]):
            found.append(findings.STRAY_CONTAINERS(containers=running, **about))
        return found

    async def _remove(self, name: str) -> str:
        """Stop the former stack `name`, and remove all of it but its data. Return why that has failed, or ""."""
        try:
            await systemd.stop_and_forget(stacks.unit(name), _STOP_S)
            argv = [sys.executable, "-I", "-m", "farmd.modules.compose", "forget", name]
            end = await systemd.run_unconfined(argv, f"farmd removes the stack {name}")
        except FarmError as error:
            return error.cause
        return end.failure
