# SPDX-License-Identifier: Apache-2.0
"""Brings this server's files into a running farmd: checks them, and offers them to the engine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.cluster.engine.calls import WithdrawOffer
from farmd.cluster.engine.config_store import KeyedConfig
from farmd.config.farm.values import FarmConfig
from farmd.daemon.changes import rules
from farmd.daemon.changes.host_rules import check_node_table, host_faults, new_faults, taken_vips
from farmd.daemon.changes.mirror_ends import is_removed_by_reload, mirrors_of
from farmd.daemon.changes.proposal import Proposal, Via
from farmd.daemon.changes.warnings import paragraphs, warnings, weights_warnings
from farmd.daemon.policy.prediction import Prediction
from farmd.daemon.runtime.configs import ConfigUndo, LocalConfigs
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.model.cluster.nodes import SILENT, NodeId
from farmd.model.cluster.view import View


class Reloader:
    """Checks and stages reloads of the configuration on a node of a cluster."""

    def __init__(
        self,
        configs: LocalConfigs,
        config: FarmConfig,
        engine: EngineSupervisor,
        write_filter: Callable[[KeyedConfig], None],
    ) -> None:
        """Remember `config`, with which farmd runs. `write_filter` writes the filter's tables for a
        new configuration.
        """
        self._configs, self._config, self._engine, self._write_filter = configs, config, engine, write_filter
        self._staging = asyncio.Lock()

    def warnings(self, edited: FarmConfig, view: View | None) -> str:
        """Return the warnings that `farmctl apply` would print for the configuration `edited`, as one text; "" if none.

        `view` is the cluster's present view, for warnings about weights, or None if unknown.
        """
        return paragraphs([*warnings(self._config, edited), *weights_warnings(self._config, edited, view)])

    def edit_faults(self, edited: FarmConfig) -> list[FarmError]:
        """Return the faults that the configuration `edited` adds on this host and its network, as `apply` finds them.

        The list is empty if the `[node]` table is wrong, which `check` reports. Blocks, so call it in a thread.
        """
        running = self._config
        with suppress(FarmError):
            check_node_table(edited, running)  # If this fails, `check` says why, with the line in farm.toml.
            return [*new_faults(host_faults(edited, running), host_faults(running, running))] or [
                *taken_vips(edited, running)
            ]
        return []

    def check(self, newest: KeyedConfig, heard: Mapping[NodeId, int], view: View | None = None) -> None:
        """Raise Refused if the cluster can change to the configuration `newest` neither by a view nor by a restart.

        `heard` and `view` are given if the files were edited on this server. `heard` has the members that are not
        silent, and their connections.
        """
        running, edited, accepted = self._config, newest.config, self._configs.newest
        gone = mirrors_of(running) - mirrors_of(edited) if heard else ()
        may_end = [
            name for name in gone if name not in mirrors_of(accepted.config) or is_removed_by_reload(edited, name)
        ]
        proposal = Proposal(
            Via.RELOAD if heard else Via.INSTALL,
            running,
            edited,
            serving=None if view is None else Prediction(running, view),
            heard=heard,
            key=newest.ring,
            # A node that hears no other may be getting the right key.
            keys_in_use=[accepted.ring] if len(heard) > 1 else [],
            requested=accepted.config,
            is_accepted=newest.id == accepted.id,
            may_end=may_end,
        )
        rules.check(proposal)

    async def stage(self, newest: KeyedConfig) -> bool:
        """Store the configuration `newest` and offer it to the engine; farmd restarts once a view puts it in force.

        Return True if it is staged so. Return False if it cannot be, or staging failed: farmd must then restart now.
        """
        configs = self._configs
        if not configs.can_stage(newest):
            return False
        try:
            async with self._staging:
                if await self._engine.call(WithdrawOffer()) != configs.current.id:
                    return False
                await asyncio.to_thread(self._store_config, newest)
                configs.undo = await asyncio.to_thread(ConfigUndo.read, newest.config)
                configs.newest = newest
                await self._engine.offer()
        except (FarmError, OSError, RuntimeError):
            return False
        return True

    def _store_config(self, newest: KeyedConfig) -> None:
        self._configs.store.keep(newest)
        self._write_filter(newest)

    async def is_change_due(self) -> bool:
        """Return whether a view is about to put the staged configuration in force.

        That is so if the cluster serves, and all live nodes have that configuration.
        """
        if self._configs.waits:
            with suppress(FarmError):
                report, newest = await self._engine.report(), self._configs.newest.id
                live_peers = [peer for peer in report.peers if peer.state not in SILENT]
                serves = report.has_lease or any(peer.leased for peer in live_peers)
                return serves and all(peer.config_ids[:1] == (newest,) for peer in live_peers)
        return False
