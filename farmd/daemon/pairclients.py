# SPDX-License-Identifier: Apache-2.0
"""The clients that a mirror's module had on the other node, or before a reboot. After a takeover they are woken.

The filter notes the connections that it sees. But in delivery `directed` the switch brings the clients' frames to the
primary only, so there the secondary asks the primary every few seconds.

farmd saves what it knows when it ends. Otherwise: 1. All servers reboot, and the primary loses its lease first. 2. The
fence drops the database's goodbye. 3. After the boot nobody knows the clients, and they wait for hours.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from ipaddress import ip_address

from farmd.base.durable import replace_file
from farmd.base.errors import FarmError
from farmd.base.patience import PatientWriter
from farmd.base.waiting import to_next
from farmd.client import module_path
from farmd.config.farmconfig import Delivery, FarmConfig
from farmd.daemon.clusternodes import ClusterNodes
from farmd.filter.control import Filter
from farmd.host import sockets
from farmd.host.waking import wake
from farmd.model.answers import ModuleClients
from farmd.model.rules import ClientConnection, Protocol, RuleBook

_ASK_S = 3.0
_REPEATS = 3
"""Each client is woken this many times more, `_ASK_S` apart: any of the three packets of a waking may get lost."""


class PairClients:
    """The clients of one module, which may wait for a server that has forgotten them."""

    def __init__(self, config: FarmConfig, module: str, peer: str, nodes: ClusterNodes, filter_: Filter | None) -> None:
        self._path = f"{module_path(module)}/clients"
        self._peer, self._nodes = peer, nodes
        self._config, self._book, self._filter = config, rule_book(config, module), filter_
        self._file = config.state_dir / f"clients-of-{module}"
        self._known: frozenset[ClientConnection] = frozenset()
        self._repeats: dict[ClientConnection, int] = {}
        """How many times more each client is to be woken."""
        self.are_here: bool | None = None
        """Whether this node has the module's clients. None: this farmd has not looked yet."""

    async def run(self, is_standby: Callable[[], bool]) -> None:
        """Keep the clients in mind until cancelled, and then save them."""
        with suppress(OSError, ValueError):
            self._known = frozenset(map(_parse, self._file.read_text().splitlines()))
            PatientWriter().do(self._file.unlink)
        self._known |= self._open_here()  # A new module restarts its application, which may have clients already.
        try:
            while True:
                if self._config.delivery is Delivery.DIRECTED and is_standby():
                    with suppress(FarmError, ValueError):  # On failure, keep the last answer.
                        await self.ask()
                await asyncio.sleep(to_next(_ASK_S))
                if self.are_here:  # Otherwise the fence drops the packets.
                    self._wake_once()
        finally:
            with suppress(FarmError, OSError):
                self._save()

    def _save(self) -> None:
        here = _here(sockets.connections(self._config.vips), self._book)
        if text := "\n".join(map(_text, here or self._take())):
            PatientWriter().do(lambda: replace_file(self._file, text.encode()))

    async def ask(self) -> None:
        """Ask the peer once. Raises FarmError."""
        said = await self._nodes.call(self._peer, "GET", self._path, within_s=_ASK_S)
        self._known = frozenset(map(_parse, said.data["clients"]))

    async def follow(self, *, are_here: bool, has_lease: bool) -> int:
        """Wake the clients when they come to this node, and return their number.

        A node that loses them with its lease keeps them in mind, because the filter notes only those of the peer.
        Otherwise: 1. The application ends, and the fence drops its resets. 2. This node serves again, and wakes nobody.
        """
        before, self.are_here = self.are_here, are_here
        if self._filter is None:
            return 0
        if before and not (are_here or has_lease):
            self._known |= self._open_here()
        with suppress(FarmError):
            return await self.wake_all() if are_here and before is False else 0
        return 0

    async def wake_all(self) -> int:
        """This node has taken over: wake the clients. Returns how many have no socket here: only they are reset."""
        found = await asyncio.to_thread(self._take)
        self._repeats |= dict.fromkeys(found, 1 + _REPEATS)
        self._wake_once()
        return len(found - self._open_here())

    def _wake_once(self) -> None:
        for one in self._repeats:
            wake(one.client, one.client_port, one.vip, one.vip_port)
        self._repeats = {one: left - 1 for one, left in self._repeats.items() if left > 1}

    def _open_here(self) -> set[ClientConnection]:
        with suppress(FarmError, OSError):
            found = sockets.connections(self._config.vips)
            return set(_here([one for one in found if one.state is sockets.SocketState.ESTABLISHED], self._book))
        return set()

    def _take(self) -> frozenset[ClientConnection]:
        known, self._known = self._known, frozenset()
        return known.union(() if self._filter is None else self._filter.take_connections(self._book))


async def clients_here(config: FarmConfig, module: str) -> ModuleClients:
    """The module's connections on this node. Raises KernelError."""
    found = await asyncio.to_thread(sockets.connections, config.vips)
    return ModuleClients(clients=[*map(_text, _here(found, rule_book(config, module)))])


def rule_book(config: FarmConfig, module: str) -> RuleBook:
    """The rules of this module only: other modules may have the same VIP."""
    return RuleBook([rule for rule in config.rules if config.groups[rule.group].name == module])


def _here(found: Collection[sockets.Connection], book: RuleBook) -> list[ClientConnection]:
    return [
        ClientConnection(one.client, one.cport, one.vip, one.vport)
        for one in found
        if not one.lingering and book.find(one.vip, Protocol.TCP, one.vport) is not None
    ]


def _text(one: ClientConnection) -> str:
    return f"{one.client} {one.client_port} {one.vip} {one.vip_port}"


def _parse(text: str) -> ClientConnection:
    client, client_port, vip, vip_port = text.split()
    return ClientConnection(ip_address(client), int(client_port), ip_address(vip), int(vip_port))
