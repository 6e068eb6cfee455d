# SPDX-License-Identifier: Apache-2.0
"""Keeps the rules for this node's private ports in force, and says in the status who reaches each module.

The rules are written before farmd starts any module, and stay in the kernel while it restarts.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.reach import PORTS_UNGUARDED, START_UNGUARDED
from farmd.base.waiting import readable
from farmd.config.farm.values import FarmConfig
from farmd.config.module.reach import reach_of
from farmd.daemon.runtime.controller import UNTIL_WOKEN, Controller, ControllerStatus, EmitEvent, StepResult
from farmd.host.firewall import private
from farmd.host.firewall.private import PortGuard
from farmd.host.net.interfaces import kernel_links
from farmd.host.net.listeners import listeners
from farmd.model.network.rules import Protocol

_AGAIN_S, _SOON_S = 15.0, 1.0
_NEWS_BYTES = 1 << 16


@dataclass(frozen=True, slots=True)
class _InForce:
    """The ports from which the table was last made. Like the table, this record lasts until the next boot."""

    guards: list[PortGuard] = field(default_factory=list)
    reported: dict[str, list[str]] = field(default_factory=dict)
    """By node, its addresses on the clients' networks. farm.toml may name none of them."""


class PrivatePorts(Controller):
    """Writes the table of `farmd.host.firewall.private`, and writes it again when a firewall's reload removes it."""

    name = "reach"
    tolerates = (FarmError, RuntimeError)

    def __init__(self, run_dir: Path, emit: EmitEvent) -> None:
        """Begin without a cluster. Only the ports of former modules are guarded then, until nothing listens there."""
        super().__init__(emit)
        self._file = StateFile.of_type(_InForce, run_dir / "private-ports.json", _InForce())
        self._in_force = self._file.read()
        self._reported = dict(self._in_force.reported)
        self._configs: tuple[FarmConfig, ...] = ()
        self._wanted: list[PortGuard] = []
        self._failure = ""
        self._lock = threading.Lock()

    def follow(self, current: FarmConfig, newest: FarmConfig) -> None:
        """Guard the private ports of both configurations from now on: `newest` may come into force at any moment.

        Blocks. A failure is shown in the status, and keeps the modules with such ports from starting.
        """
        with self._lock:
            self._configs = (current, newest)
            self._wanted = list(dict.fromkeys([*private.guards_of(current), *private.guards_of(newest)]))
        self._write()

    def note_addresses(self, node: str, addresses: Collection[str]) -> None:
        """Let in the `addresses` that `node` has reported. A node that has just started may report none."""
        if addresses and sorted(addresses) != self._reported.get(node):
            self._reported = self._reported | {node: sorted(addresses)}
            self.wake()

    def refuse_start(self, module: str) -> None:
        """Raise FarmError if `module` has private ports, and these may be open to everybody."""
        if self._failure and any(guard.module == module for guard in self._wanted):
            raise START_UNGUARDED.error(module=module, cause=self._failure)

    async def run(self) -> None:
        """Take steps until cancelled, and one at once whenever another program removes the table."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch_table(), name="news of nftables")
            await super().run()

    async def _watch_table(self) -> None:
        with suppress(OSError), private.open_news() as news:  # Without nftables, the steps say what is wrong.
            while True:
                await readable(news)
                try:
                    is_gone = private.is_deletion(news.recv(_NEWS_BYTES))
                except BlockingIOError:
                    continue
                except OSError:  # The kernel has dropped news.
                    is_gone = True
                if is_gone:
                    self.wake()

    async def step(self) -> StepResult:
        """Write the table, also if nothing has changed: a person may have emptied it."""
        await asyncio.to_thread(self._write)
        if self._failure and self._wanted:
            modules = sorted({guard.module for guard in self._wanted})
            finding = PORTS_UNGUARDED(me=self._configs[0].me.name, modules=modules, cause=self._failure)
            return StepResult([finding], again_s=_SOON_S)
        if self._in_force.guards != self._wanted:
            return StepResult(again_s=_SOON_S)
        return StepResult(again_s=_AGAIN_S if self._wanted else UNTIL_WOKEN)

    async def show(self) -> ControllerStatus:
        """Return who reaches the ports of each module of the cluster, and whether this node fails to guard its own."""
        modules = self._configs[0].modules if self._configs else ()
        reach = [entry for module in modules for entry in reach_of(module)]
        return ControllerStatus(reach, (await super().show()).findings)

    def _write(self) -> None:
        with self._lock:
            try:
                in_force = _InForce([*self._wanted, *self._former_guards()], self._reported)
                if not (in_force.guards or self._in_force.guards):
                    return
                interfaces = [link.name for link in kernel_links()]
                private.write(private.table_text(in_force.guards, self._node_addresses(), interfaces))
            except (OSError, FarmError) as error:
                self._failure = error.cause if isinstance(error, FarmError) else reason_and_file(error)
                return
            self._failure = ""
            if in_force != self._in_force:
                self._file.try_write(in_force)
            self._in_force = in_force

    def _former_guards(self) -> list[PortGuard]:
        """Return the guards that no module wants, but whose port still listens: a removal stops its module later."""
        modules = [module for config in self._configs for module in config.modules]
        present = {port for module in modules for entry in reach_of(module) for port in entry["ports"]}
        former = [guard for guard in self._in_force.guards if guard.is_opened_by_farmd]
        former = [guard for guard in former if f"{guard.first}/{guard.protocol}" not in present]
        if not former:
            return []
        sockets = [listener for listener in listeners(*Protocol) if not listener.address.is_loopback]
        listening = {(listener.protocol, listener.port) for listener in sockets}
        return [guard for guard in former if (guard.protocol, guard.first) in listening]

    def _node_addresses(self) -> list[str]:
        addresses = []
        for member in (member for config in self._configs for member in config.members):
            addresses += [*map(str, member.addresses), *self._reported.get(member.name, ())]
        return addresses
