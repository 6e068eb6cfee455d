# SPDX-License-Identifier: Apache-2.0
"""A module that protects a guest of libvirt."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue import libvirt_guests as findings
from farmd.base.findings.finding import Finding
from farmd.base.net.codec import from_json, to_json
from farmd.config import libvirt_guests
from farmd.config.module.libvirt import without_libvirt
from farmd.config.module.values import ModuleConfig
from farmd.host import writes
from farmd.model.new_standby import SpareLack
from farmd.modules.kinds.workload import OtherNode, Workload, lack
from farmd.modules.libvirt import needs
from farmd.modules.libvirt.domain_xml import DomainXml
from farmd.modules.libvirt.node_files import load_state
from farmd.modules.libvirt.places import Escapes, GuestScope
from farmd.modules.libvirt.virsh import Domain

_PATH = "/v1/guest-needs"


class GuestWorkload(Workload):
    """The libvirt domain `domain`, on a mirror."""

    first_answer_s = 900.0  # It may check its disks. Its unit ends at a crash.
    moves_with_memory = True
    is_fenced_by_group = True
    drill_program = "farmd.modules.libvirt.drill"

    def __init__(self, config: ModuleConfig, domain: str) -> None:
        super().__init__(config)
        assert config.pair is not None
        self._name = config.name
        self._scope = GuestScope(domain, list(config.pair.directories), list(config.pair.local))

    def progress(self) -> str:
        """Return how much of its memory is saved or restored."""
        return load_state(self._name).progress

    def standing(self) -> str:
        """Return its `GuestStanding`."""
        return load_state(self._name).standing

    def is_saving(self) -> bool:
        """Return whether it is moving. Its unit gives up if the save stalls."""
        return libvirt_guests.move_mark(self._name).exists()

    def is_unchecked(self) -> bool:
        """Return whether the module has no check of its own."""
        return not without_libvirt(self.config).checks

    def devices(self) -> str:
        """Return a fingerprint of the devices of the running guest."""
        return load_state(self._name).devices

    async def failover_findings(self, standby: OtherNode) -> list[Finding]:
        """Return what would stop its failover. What libvirt or the standby does not say is left out."""
        try:
            definitions = await self._definitions()
        except OSError:
            return []
        parts = await asyncio.gather(
            self._definition_findings(definitions),
            self._escape_findings(),
            self._standby_findings(definitions, standby),
        )
        return [finding for part in parts for finding in part]

    async def spare_lacks(self, spare: OtherNode) -> list[SpareLack]:
        """Return the obstacles that `spare` sees."""
        directories = self._scope.directories
        wanted = await asyncio.to_thread(needs.needs_of, await self._definitions(), directories, spare.guests)
        body = {**to_json(wanted), "new_folder": directories[0]}  # With it, a guest of the same name is in the way.
        obstacles = (await spare.post(_PATH, body))["obstacles"]
        return [lack("guest", obstacle["cause"], obstacle["step"]) for obstacle in obstacles]

    async def _definitions(self) -> Sequence[str]:
        return await asyncio.to_thread(needs.definitions_of, Domain(self._scope.domain))

    async def _definition_findings(self, definitions: Sequence[str]) -> list[Finding]:
        problems, directories = list[Finding](), self._scope.directories
        with suppress(OSError):
            for kind, obstacles in (
                (findings.GUEST_UNPROTECTED, needs.own_obstacles(definitions, directories)),
                (findings.GUEST_RUNS_OTHERWISE, needs.lost_at_boot(definitions)),
                (findings.GUEST_NOT_UNDERSTOOD, needs.own_doubts(definitions)),
            ):
                problems += [kind(module=self._name, **obstacle) for obstacle in obstacles]
            memory_bytes = DomainXml(definitions[0]).memory_bytes
            for obstacle in await asyncio.to_thread(needs.room_obstacles, directories[0], memory_bytes):
                problems.append(findings.GUEST_WOULD_REBOOT(module=self._name, **obstacle))
        return problems

    async def _escape_findings(self) -> list[Finding]:
        """Return findings for what the guest really writes outside its mirror. Only root sees that."""
        try:
            escapes = from_json(
                Escapes, await writes.ask("farmd.modules.libvirt", "locate", json.dumps(to_json(self._scope)))
            )
        except (OSError, FarmError):
            return []
        problems = [findings.GUEST_UNPROTECTED(module=self._name, **obstacle) for obstacle in escapes.obstacles]
        for place in escapes.outputs:
            problems.append(findings.GUEST_WRITES_OUTSIDE(module=self._name, what=place.what, path=place.path))
        return problems

    async def _standby_findings(self, definitions: Sequence[str], standby: OtherNode) -> list[Finding]:
        if not standby.is_ready:
            return []
        try:
            wanted = await asyncio.to_thread(needs.needs_of, definitions, self._scope.directories, standby.guests)
            obstacles = (await standby.post(_PATH, to_json(wanted)))["obstacles"]
        except (OSError, FarmError):
            return []
        return [findings.STANDBY_CANNOT_RUN_GUEST(module=self._name, node=standby.name, **each) for each in obstacles]
