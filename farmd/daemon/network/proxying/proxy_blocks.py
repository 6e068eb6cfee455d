# SPDX-License-Identifier: Apache-2.0
"""Gives the blocked networks to each HAProxy of this node that has `trusted_proxies`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Set

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.limits import BLOCKS_NOT_IN_PROXY
from farmd.cluster.blocking.replica import BlockReplica
from farmd.config.farm.values import FarmConfig
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, StepResult
from farmd.model.cluster.nodes import Role
from farmd.model.network.networks import PackedNetwork
from farmd.modules.proxy.blocks import NetworkMap
from farmd.modules.proxy.template import BLOCKED, PASSING, ProxySite


class ProxyBlocks(Controller):
    """Follows the list in a task of its own, so that loading a long one never delays a failover of requests."""

    name = "proxy_blocks"
    every_s = 0.5
    tolerates = (FarmError, RuntimeError)  # No thread can be started.

    def __init__(self, config: FarmConfig, replica: BlockReplica) -> None:
        super().__init__()
        self._replica = replica
        self._maps: dict[tuple[str, str], NetworkMap] = {}
        """By module and the map's name."""
        for module in config.modules if config.me.role is Role.NODE and config.filters else ():
            if module.proxy and module.proxy.trusted_proxies:
                for name in (PASSING, BLOCKED):
                    self._maps[module.name, name] = NetworkMap(ProxySite.of(config, module), name)
        self._version: int | None = None
        self._networks: Mapping[str, Set[PackedNetwork]] = {}

    async def step(self) -> StepResult:
        """Update each HAProxy's maps of blocked and allowed networks, in its files and its running process."""
        if not self._maps:
            return StepResult(again_s=UNTIL_WOKEN)
        if (version := self._replica.version) != self._version:
            blocked, passing = await asyncio.to_thread(self._replica.copy_networks)
            self._networks = {BLOCKED: blocked, PASSING: passing}
            self._version = version
        findings = []
        for (module, name), network_map in self._maps.items():
            # The file comes first, for a reload that comes between. A full disk must not keep a block from acting.
            for update in (network_map.write_file, network_map.tell_process):
                try:
                    await update(self._networks[name])
                except (FileNotFoundError, ConnectionRefusedError):  # HAProxy does not run, and will read the file.
                    continue
                except OSError as error:
                    findings.append(BLOCKS_NOT_IN_PROXY(module=module, cause=reason(error)))
        return StepResult(findings)
