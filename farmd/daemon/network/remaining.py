# SPDX-License-Identifier: Apache-2.0
"""The connections that remain on a node after it has lost its new clients."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import closing
from functools import cached_property

from farmd.config.farm.values import FarmConfig
from farmd.filter.meter import TrafficMeter
from farmd.host.net import conntrack, interfaces, link_state, sockets
from farmd.host.net.silent_sockets import silent_sockets
from farmd.host.net.sockets import Connection, SocketState
from farmd.model.rules import ALL_PORTS, Address, ClientConnection, Protocol, Rule

_IDLE_MS = 3000
_OPEN = (SocketState.SYN_RECEIVED, SocketState.ESTABLISHED, SocketState.CLOSE_WAIT)
"""In the other states the application has closed its end, and the kernel delivers the rest by itself."""


class RemainingConnections:
    """For one drain. Its methods block, and raise KernelError."""

    def __init__(self, config: FarmConfig) -> None:
        self._config = config

    def count(self, groups: Collection[int]) -> int:
        """Return how many connections of these groups the application still has."""
        rules = self._rules(groups)
        return len(self._sockets(rules)) + len(self._passed_on(rules))

    def end_idle(self, groups: Collection[int]) -> None:
        """Reset the connections that are only kept alive. Their clients open the next one on another node."""
        rules = self._rules(groups)
        if not (found := self._sockets(rules)):
            return
        # In HTTP/2 the client often speaks last. The meter knows whether that was a request.
        with closing(TrafficMeter(self._config.pin_dir)) as meter:
            is_asked = any(one.waiting for one in meter.totals(rule.index for rule in rules).values())
        idle = {cookie for cookie, has_answered in silent_sockets(_IDLE_MS).items() if has_answered or not is_asked}
        sockets.end(one for one in found if one.cookie in idle)

    def end_all(self, groups: Collection[int]) -> None:
        """Reset all that `count` counts."""
        rules = self._rules(groups)
        sockets.end(self._sockets(rules))
        for one in self._passed_on(rules):
            conntrack.forget(one)

    def _rules(self, groups: Collection[int]) -> list[Rule]:
        return [rule for rule in self._config.rules if rule.group in groups and rule.protocol is Protocol.TCP]

    def _addresses(self, rule: Rule) -> tuple[Address, ...]:
        """Return where clients arrive. A load balancer outside may rewrite the VIP to an address of the node."""
        is_exact = self._config.filters or rule.ports == ALL_PORTS
        return (rule.vip,) if is_exact else (rule.vip, *self._config.me.addresses)

    def _sockets(self, rules: list[Rule]) -> list[Connection]:
        found = sockets.connections({address for rule in rules for address in self._addresses(rule)})
        return [one for one in found if one.state in _OPEN and self._counts(rules, one.vip, one.vport, one.client)]

    def _passed_on(self, rules: list[Rule]) -> list[ClientConnection]:
        found = conntrack.passed_on({rule.vip for rule in rules})
        return [one for one in found if self._counts(rules, one.vip, one.vip_port, one.client)]

    def _counts(self, rules: list[Rule], address: Address, port: int, client: Address) -> bool:
        is_served = any(port in rule.ports and address in self._addresses(rule) for rule in rules)
        return is_served and client != address and self._is_outside(client)

    @cached_property
    def _is_outside(self) -> Callable[[Address], bool]:
        """Checks, programs and containers on this server bypass the filter, so no other node takes them."""
        return link_state.is_behind(interfaces.for_clients(self._config))
