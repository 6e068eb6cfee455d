# SPDX-License-Identifier: Apache-2.0
"""A module that is made from a Compose file."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from farmd.base.findings.catalogue.footprint import STACK_DATA_NOT_MIRRORED, STACK_WRITES_NOT_MIRRORED
from farmd.base.findings.catalogue.stacks import IMAGE_MISSING
from farmd.base.findings.finding import Finding
from farmd.base.terminal import printable
from farmd.config import stacks
from farmd.config.module.values import ModuleConfig
from farmd.config.stacks import ComposeSettings
from farmd.host import cgroups
from farmd.model.containers import ContainerNeeds
from farmd.model.new_standby import SpareLack
from farmd.modules.compose import node_files, reading
from farmd.modules.compose.engine import ContainerEngine
from farmd.modules.compose.images import lacking_images
from farmd.modules.compose.unkept import UnkeptWatch
from farmd.modules.kinds.containers import container_lacks, missing_images
from farmd.modules.kinds.workload import OtherNode, Workload


class StackWorkload(Workload):
    """The containers of a stack."""

    first_answer_s = 900.0  # Many images fill their volume before they listen. Its unit ends at a crash.
    drill_program = "farmd.modules.compose.drill"
    unit_prefix = stacks.UNIT_PREFIX

    def __init__(self, config: ModuleConfig, settings: ComposeSettings) -> None:
        super().__init__(config)
        self._name, self._engine = config.name, settings.engine
        self.bridge_prefix = stacks.bridge(config.name)

    @cached_property
    def unkept(self) -> UnkeptWatch:
        """The watch for its data that nothing keeps."""
        config = self.config
        return UnkeptWatch(self._name, self._engine, (*config.uploads, *config.disposable, *config.replicated))

    def control_groups(self) -> list[Path]:
        """Return that of its containers."""
        return [cgroups.mount() / stacks.control_group(self._name)]

    def running_release(self) -> str:
        """Return when the release was made whose containers have settled here."""
        state = node_files.load_state(self._name)
        return str(state.release_ns) if state and state.is_settled else ""

    async def failover_findings(self, standby: OtherNode) -> list[Finding]:
        """Return a finding for each place in which it has data that `standby` lacks."""
        found = []
        with suppress(OSError):  # `ComposeStacks` reports an engine that is away.
            for place in await asyncio.to_thread(self.unkept.places):
                kind = STACK_DATA_NOT_MIRRORED if place.is_certain else STACK_WRITES_NOT_MIRRORED
                title, step, name = map(printable, (place.title, place.remedy, place.name))
                found.append(kind(module=self._name, standby=standby.name, places=[title], step=step, name=name))
        return found

    async def passing_findings(self, standby: OtherNode) -> list[Finding]:
        """Return a finding for the images of its release that `standby` lacks."""
        stack = await asyncio.to_thread(node_files.load_stack, self._name)
        titles = (
            {stack.pinned_name(self._name, key): image.name for key, image in stack.images.items()} if stack else {}
        )
        missing = await missing_images(standby, self._engine, titles)
        return [IMAGE_MISSING(module=self._name, node=standby.name, images=missing)] if missing else []

    async def spare_lacks(self, spare: OtherNode) -> list[SpareLack]:
        """Return what `spare` lacks beside the images, which come with the release."""
        stack = await asyncio.to_thread(node_files.load_stack, self._name)
        paths = await asyncio.to_thread(reading.node_paths, stack) if stack else []
        needs = ContainerNeeds(self._engine, paths=paths, compose=True, shares=stack.shares if stack else [])
        return await container_lacks(spare, needs)

    async def has_release(self, of_primary: str | None) -> bool:
        """Return whether this standby has that release, with its images."""
        try:
            stack = await asyncio.to_thread(node_files.load_stack, self._name)
            if stack is None or of_primary != str(stack.made_ns):
                return False
            return not await asyncio.to_thread(lacking_images, ContainerEngine(self._engine), self._name, stack)
        except OSError:
            return False
