# SPDX-License-Identifier: Apache-2.0
"""Delivery `directed`: which clients the other node of a mirror's module has.

The switch brings the clients' frames to the primary only, and a client that waits for a slow answer sends nothing. So
the secondary asks the primary every few seconds. After a takeover it can then tell all clients to connect again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from ipaddress import ip_address

from farmd.base.errors import FarmError
from farmd.base.waiting import to_next
from farmd.client import module_path
from farmd.config.farmconfig import FarmConfig
from farmd.daemon.clusternodes import ClusterNodes
from farmd.host import sockets
from farmd.model.answers import ModuleClients
from farmd.model.rules import ClientConnection, Protocol, RuleBook

_ASK_S = 3.0


class PairClients:
    """The clients of one module, as the peer last reported them."""

    def __init__(self, module: str, peer: str, nodes: ClusterNodes) -> None:
        self._path = f"{module_path(module)}/clients"
        self._peer, self._nodes = peer, nodes
        self._known: frozenset[ClientConnection] = frozenset()

    async def run(self, is_standby: Callable[[], bool]) -> None:
        """Ask as long as the other node is primary."""
        while True:
            if is_standby():
                with suppress(FarmError, ValueError):  # On failure, keep the last answer.
                    await self.ask()
            await asyncio.sleep(to_next(_ASK_S))

    async def ask(self) -> None:
        """Ask the peer once. Raises FarmError."""
        said = await self._nodes.call(self._peer, "GET", self._path, within_s=_ASK_S)
        self._known = frozenset(map(_parse, said.data["clients"]))

    def take(self) -> frozenset[ClientConnection]:
        """Return the peer's clients and forget them: this node has taken over."""
        known, self._known = self._known, frozenset()
        return known


async def clients_here(config: FarmConfig, module: str) -> ModuleClients:
    """The module's connections on this node. Raises KernelError."""
    found = await asyncio.to_thread(sockets.connections, config.vips)
    return ModuleClients(clients=_texts(found, rule_book(config, module)))


def rule_book(config: FarmConfig, module: str) -> RuleBook:
    """The rules of this module only: other modules may have the same VIP."""
    return RuleBook([rule for rule in config.rules if config.groups[rule.group].name == module])


def _texts(found: Collection[sockets.Connection], book: RuleBook) -> list[str]:
    return [
        f"{one.client} {one.cport} {one.vip} {one.vport}"
        for one in found
        if not one.lingering and book.find(one.vip, Protocol.TCP, one.vport) is not None
    ]


def _parse(text: str) -> ClientConnection:
    client, client_port, vip, vip_port = text.split()
    return ClientConnection(ip_address(client), int(client_port), ip_address(vip), int(vip_port))
