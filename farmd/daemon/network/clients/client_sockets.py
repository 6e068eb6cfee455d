# SPDX-License-Identifier: Apache-2.0
"""Lists and ends the TCP connections that clients have with this node, by rule."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from contextlib import closing
from dataclasses import dataclass, replace
from time import monotonic

from farmd.cluster.filter.hash import bucket_of
from farmd.cluster.filter.meter import TrafficMeter
from farmd.config.farm.values import FarmConfig
from farmd.host.net import conntrack, interfaces, link_state, sockets
from farmd.host.net.socket_activity import activities
from farmd.host.net.sockets import Connection
from farmd.model.measured.traffic import ClientWait, SocketActivity
from farmd.model.network.rules import ALL_PORTS, Address, ClientConnection, Protocol, Rule, RuleBook

_ROUTES_S = 60.0
"""The routes are read this seldom, because that takes longer than a listing."""


@dataclass(frozen=True, slots=True)
class ClientSocket:
    """One connection of a client, at the moment of the listing."""

    connection: Connection
    activity: SocketActivity
    rule: Rule
    bucket: int

    @property
    def ends(self) -> ClientConnection:
        """The connection's addresses and ports, in the form in which the filter knows it."""
        return ClientConnection(self.connection.client, self.connection.cport, self.rule.vip, self.connection.vport)


def tcp_rules(config: FarmConfig) -> list[Rule]:
    """Return the TCP rules, once for each address at which their clients have sockets on this node."""
    rules = [rule for rule in config.rules if rule.protocol is Protocol.TCP]
    if not config.filters:  # A load balancer outside may rewrite the VIP to an address of the node.
        with_ports = [rule for rule in rules if rule.ports != ALL_PORTS]
        rules += [replace(rule, vip=own) for rule in with_ports for own in config.me.addresses]
    return rules


class ClientSockets:
    """Lists, counts and resets the clients' TCP connections on this node. Its methods block, and raise KernelError."""

    def __init__(self, config: FarmConfig, hash_key: bytes) -> None:
        self._config = config
        self._hash_key = hash_key
        self._rules = tcp_rules(config)
        self._routes: tuple[float, Callable[[Address], bool]] | None = None

    def sockets(self, groups: Collection[int], *, only_unread: bool = False) -> list[ClientSocket]:
        """Return the TCP sockets that the application has with outside clients of `groups`.

        `only_unread` limits them to the sockets with received data that the application has not read.
        """
        client_sockets = []
        book = self._book(groups)
        for connection, activity in activities(self._vips(groups), only_unread=only_unread).items():
            rule = book.find(connection.vip, Protocol.TCP, connection.vport)
            if rule is not None and self._is_outside(connection.client, connection.vip):
                bucket = bucket_of(self._hash_key, rule.affinity, connection.client, connection.cport)
                client_sockets.append(ClientSocket(connection, activity, rule, bucket))
        return client_sockets

    def count(self, groups: Collection[int]) -> int:
        """Return how many TCP connections outside clients of `groups` have, including those that NAT passes on."""
        return len(self.sockets(groups)) + len(self._passed_on(groups))

    def waiting(self) -> Counter[tuple[Address, int]]:
        """Return how many connections have a request without an answer, by client and group."""
        groups = range(len(self._config.groups))
        book = self._book(groups)
        counts = Counter[tuple[Address, int]]()
        with closing(TrafficMeter(self._config.pin_dir)) as meter:
            for ends in (*(socket.ends for socket in self.sockets(groups)), *self._passed_on(groups)):
                # After a very late answer, the meter is not sure of a connection's requests any more.
                is_waiting = meter.wait_of(self._hash_key, ends) in (ClientWait.SURE, ClientWait.MAYBE)
                if is_waiting and (rule := book.find(ends.vip, Protocol.TCP, ends.vip_port)):
                    counts[ends.client, rule.group] += 1
        return counts

    def end_all(self, groups: Collection[int]) -> None:
        """Reset all connections of outside clients of `groups`, including those that NAT passes on."""
        sockets.end(socket.connection for socket in self.sockets(groups))
        for tracked in self._passed_on(groups):
            conntrack.forget(tracked)

    def _book(self, groups: Collection[int]) -> RuleBook:
        return RuleBook(rule for rule in self._rules if rule.group in groups)

    def _vips(self, groups: Collection[int]) -> set[Address]:
        return {rule.vip for rule in self._rules if rule.group in groups}

    def _passed_on(self, groups: Collection[int]) -> list[ClientConnection]:
        """Return the connections of outside clients of `groups` that NAT passes on, such as to a container."""
        connections = []
        book = self._book(groups)
        for tracked in conntrack.passed_on(self._vips(groups)):
            rule = book.find(tracked.vip, Protocol.TCP, tracked.vip_port)
            if rule is not None and self._is_outside(tracked.client, tracked.vip):
                connections.append(tracked)
        return connections

    def _is_outside(self, client: Address, vip: Address) -> bool:
        """Return whether `client` reaches `vip` through the filtered interfaces.

        Checks, programs and containers on this node bypass the filter, so no other node takes them.
        """
        if client == vip:
            return False
        if self._routes is None or monotonic() - self._routes[0] > _ROUTES_S:
            self._routes = (monotonic(), link_state.is_behind(interfaces.for_clients(self._config)))
        return self._routes[1](client)
