# SPDX-License-Identifier: Apache-2.0
"""The clients that a mirror's module had on the other node, or before a reboot. After a takeover they are woken.

The filter notes the connections that it sees. It misses those that have been quiet since this server booted, so each
node also asks the other one when they meet or change roles. In delivery `directed` the switch brings the clients'
frames to the primary only, so there the secondary asks every few seconds.

farmd saves what it knows when it ends. Otherwise: 1. All servers reboot, and the primary loses its lease first. 2. The
fence drops the database's goodbye. 3. After the boot nobody knows the clients, and they wait for hours.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from ipaddress import ip_address

from farmd.base.errors import FarmError
from farmd.base.files.state_file import StateFile
from farmd.client import module_path
from farmd.cluster.filter.control import Filter
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.daemon.network.clients.client_sockets import tcp_rules
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.host.frames.waking import wake_each
from farmd.host.net import conntrack, sockets
from farmd.model.answers import ModuleClients
from farmd.model.network.rules import ClientConnection, Protocol, RuleBook

_ASK_S = 3.0
_WAKE_ROUNDS = (1, 2, 3, 5, 7, 10, 15, 20, 30, 50, 100, 200, 400, 800, 1200)
"""The rounds, each `_ASK_S` long, in which a client is woken again. farmd does not see whether it was reached."""


class PairClients(Controller):
    """The clients of one module, which may wait for a server that has forgotten them."""

    name = "clients"
    every_s = _ASK_S
    tolerates = ()

    def __init__(
        self,
        config: FarmConfig,
        module: str,
        peer: str,
        nodes: ClusterNodes,
        filter_: Filter | None,
        is_standby: Callable[[], bool] = bool,
    ) -> None:
        """Prepare to track the clients of the mirror module `module`, so that they can be woken after a takeover.

        `peer` is its other node, and `filter_` records the connections to that node. `is_standby` returns whether this
        node is the standby.
        """
        super().__init__()
        self._is_standby, self._is_first_round = is_standby, True
        self._path = f"{module_path(module)}/clients"
        self._module, self._peer, self._nodes = module, peer, nodes
        self._config, self._book, self._filter = config, rule_book(config, module), filter_
        self._file = StateFile[frozenset[ClientConnection]](
            config.state_dir / f"clients-of-{module}", frozenset(), _decode, _encode
        )
        self._known: frozenset[ClientConnection] = frozenset()
        """Clients from before the start of this farmd, or from before this node was fenced."""
        self._of_peer: frozenset[ClientConnection] = frozenset()
        """The peer's last answer to this standby."""
        self._waking: dict[ClientConnection, int] = {}
        """The clients that this node wakes, each with the number of rounds that have passed for it."""
        self._has_peer = self._shall_ask = False
        self.are_here: bool | None = None
        """Whether this node has the module's clients. None: this farmd has not looked yet."""

    async def run(self) -> None:
        """Load the saved clients, track the clients until cancelled, and then save them."""
        self._known = self._file.read()
        self._file.try_remove()
        self._known |= self._open_here()  # A new module restarts its application, which may have clients already.
        try:
            await super().run()
        finally:
            with suppress(FarmError, OSError):
                self._save()

    async def step(self) -> StepResult:
        """Probe again the clients that may still wait for a lost connection, and fetch the peer's clients if due."""
        if not self._is_first_round:
            await self._wake_again()
        self._is_first_round = False
        self._shall_ask |= self._config.delivery is Delivery.DIRECTED and self._is_standby()
        if self._shall_ask and self._has_peer and (self.are_here or self._is_standby()):
            with suppress(FarmError, ValueError):  # On failure, keep the last answer.
                await self.ask()
        return StepResult()

    def _save(self) -> None:
        """Save the module's clients to the state file, so that the next farmd can wake them.

        If this node serves clients, only those are saved; otherwise also those that it remembers of the peer.
        """
        connected = _local_connections(self._config, self._book)
        if clients := frozenset(connected) if connected and self.are_here else self._pop_remembered().union(connected):
            self._file.try_write(clients)

    async def ask(self) -> None:
        """Fetch the peer's clients: wake them if this node has the module, or else remember them. Raises FarmError."""
        answer = await self._nodes.call(self._peer, "GET", self._path, within_s=_ASK_S)
        peer_clients, self._shall_ask = frozenset(map(_parse_connection, answer.data["clients"])), False
        if self.are_here:
            self._waking |= dict.fromkeys(peer_clients - self._open_here(), 0)
        else:
            self._of_peer = peer_clients

    def remembered(self) -> frozenset[ClientConnection]:
        """Return the module's client connections that this node would wake after a takeover, so that they reconnect.

        Empty if this node has the module's clients already, or has no filter.
        """
        if self.are_here or self._filter is None:
            return frozenset()
        return self._known.union(self._of_peer, self._filter.take_connections(self._book, keep=True))

    async def follow(self, *, are_here: bool, has_lease: bool, has_peer: bool) -> int:
        """Record whether this node has the module's clients (`are_here`), and wake them when they have just come to it.

        Return how many of the woken clients had no socket here, and otherwise 0. `has_lease` says whether this node has
        a lease, and `has_peer` whether the other node is in the view.

        Returns the result of `wake_all` then, and otherwise 0.

        A node that loses them with its lease keeps them in mind, because the filter notes only those of the peer.
        Otherwise: 1. The application ends, and the fence drops its resets. 2. This node serves again, and wakes nobody.
        """
        before, self.are_here = self.are_here, are_here
        is_peer_back, self._has_peer = has_peer and not self._has_peer, has_peer
        self._shall_ask |= is_peer_back or are_here != before
        if is_peer_back:  # Clients may have been cut off together with the peer.
            self._waking = dict.fromkeys(self._waking, 0)
        if self._filter is None:
            return 0
        if before and not (are_here or has_lease):
            self._known |= self._open_here()
        with suppress(FarmError):
            return await self.wake_all() if are_here and before is False else 0
        return 0

    async def before_start(self) -> None:
        """End the connections that NAT has passed on to the application's last run, before it starts again.

        Otherwise: 1. A container ends, and its network vanishes before a client has got the FIN. 2. For five days NAT
        leads that client's packets to the dead container, and changes the port of the ACK that should wake the client.
        """
        with suppress(FarmError, OSError):
            waiting = await asyncio.to_thread(self._forget_nat)
            self._known |= waiting
            self._waking |= dict.fromkeys(waiting, 0)  # `follow` may not see a quick restart.

    def _forget_nat(self) -> set[ClientConnection]:
        """Delete the module's NAT entries from conntrack, and return those of their clients that may still wait."""
        passed_on = conntrack.all_passed_on(self._config.vips)
        for connection in (ours := _matching_rules(passed_on, self._book)):
            conntrack.forget(connection)
        return {connection for connection in ours if passed_on[connection]}

    async def discard_replies(self) -> None:
        """Reset the connections of an application that is being killed, if the cluster is behind a load balancer.

        Otherwise: 1. The fence holds back a reply of the old primary. 2. The application ends, and with it the control
        group by which the fence knows its packets. 3. TCP sends the reply, although the other node has newer data.
        """
        if not self._config.filters:
            with suppress(FarmError, OSError):
                await asyncio.to_thread(_end_connections, self._config, self._module)

    async def wake_all(self) -> int:
        """Probe and forget the remembered clients after a takeover, so that they notice their lost connections.

        Return how many have no socket on this node: only those are reset, and probed again in later rounds.
        """
        clients = await asyncio.to_thread(self._pop_remembered)
        await asyncio.to_thread(wake_each, clients)
        self._waking |= dict.fromkeys(lost := clients - self._open_here(), 0)
        return len(lost)

    async def _wake_again(self) -> None:
        """Probe again those clients of lost connections whose next reminder is due, so that they reconnect.

        Nothing is sent unless this node has the module's clients.

        A client is forgotten after its last round, but not before the peer is back.
        """
        ages = self._waking.items()
        self._waking = {client: age + 1 for client, age in ages if age < _WAKE_ROUNDS[-1] or not self._has_peer}
        if self.are_here and (due := [client for client, age in self._waking.items() if age in _WAKE_ROUNDS]):
            await asyncio.to_thread(wake_each, due)

    def _open_here(self) -> set[ClientConnection]:
        """Return the module's established connections on this node; empty if the kernel cannot be asked."""
        with suppress(FarmError, OSError):
            return set(_local_connections(self._config, self._book, only_established=True))
        return set()

    def _pop_remembered(self) -> frozenset[ClientConnection]:
        """Return the remembered clients and those that the filter has recorded, and forget them all."""
        known, self._known, self._of_peer = self._known | self._of_peer, frozenset(), frozenset()
        return known.union(() if self._filter is None else self._filter.take_connections(self._book))


async def clients_here(config: FarmConfig, module: str, pair: PairClients | None = None) -> ModuleClients:
    """Return the connections of `module` on this node, and those that `pair` remembers. Raises KernelError."""
    connected = await asyncio.to_thread(_local_connections, config, rule_book(config, module))
    remembered = () if pair is None else await asyncio.to_thread(pair.remembered)
    return ModuleClients(clients=[*map(_format_connection, (*connected, *remembered))])


def rule_book(config: FarmConfig, module: str) -> RuleBook:
    """Return a rule book with the rules of `module` only: other modules may have the same VIP."""
    return RuleBook([rule for rule in config.rules if config.groups[rule.group].name == module])


def _local_connections(config: FarmConfig, book: RuleBook, *, only_established: bool = False) -> list[ClientConnection]:
    """Return the TCP connections to the rules in `book` that have a socket on this node, or that NAT passes on.

    With `only_established`, sockets that are opening or closing are left out; lingering ones always are. Raises
    KernelError.
    """
    ports = [rule.ports for rule in config.rules if book.find(rule.vip, Protocol.TCP, rule.port) == rule]
    if not ports:
        return []
    span = range(
        min(port_range.start for port_range in ports), max(port_range.stop for port_range in ports)
    )  # Other ports may have very many.
    connections = [
        ClientConnection(connection.client, connection.cport, connection.vip, connection.vport)
        for connection in sockets.connections(config.vips, span)
        if connection.state is sockets.SocketState.ESTABLISHED or not (only_established or connection.lingering)
    ]
    with suppress(FarmError):
        connections += conntrack.passed_on(config.vips)
    return _matching_rules(connections, book)


def _end_connections(config: FarmConfig, module: str) -> None:
    """Reset the TCP connections at a module's ports. Raises KernelError.

    That includes those that the application has closed, because they may have unsent data.
    """
    rules = [rule for rule in tcp_rules(config) if config.groups[rule.group].name == module]
    book = RuleBook(rules)
    connections = sockets.connections({rule.vip for rule in rules})
    sockets.end(
        connection
        for connection in connections
        if not connection.lingering and book.find(connection.vip, Protocol.TCP, connection.vport)
    )


def _matching_rules(connections: Collection[ClientConnection], book: RuleBook) -> list[ClientConnection]:
    return [
        connection
        for connection in connections
        if book.find(connection.vip, Protocol.TCP, connection.vip_port) is not None
    ]


def _decode(text: str) -> frozenset[ClientConnection]:
    return frozenset(map(_parse_connection, text.splitlines()))


def _encode(clients: frozenset[ClientConnection]) -> str:
    """Serialize `clients` for the state file, one connection a line."""
    return "\n".join(map(_format_connection, clients))


def _format_connection(connection: ClientConnection) -> str:
    """Format `connection` as "CLIENT PORT VIP PORT". The inverse of `_parse_connection`."""
    return f"{connection.client} {connection.client_port} {connection.vip} {connection.vip_port}"


def _parse_connection(text: str) -> ClientConnection:
    """Parse a connection from "CLIENT PORT VIP PORT". Raises ValueError if `text` is malformed."""
    client, client_port, vip, vip_port = text.split()
    return ClientConnection(ip_address(client), int(client_port), ip_address(vip), int(vip_port))
