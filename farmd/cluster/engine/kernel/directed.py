# SPDX-License-Identifier: Apache-2.0
"""The engine's part in delivery `directed`: routes into the filter, and MAC addresses from node to node.

Engines of other deliveries write routes, too, and start the rest as soon as a farm.toml wants `directed`. So a view can
put `directed` in force. An engine never stops this again: after a change to another delivery, neighbours may still send
to one node only.

Nodes tell each other their MAC addresses themselves, once a second and at once to a node whose own have changed. (The
first message of a node that has just started is not believed until it has shown that it is not a replay.) The
kernel's neighbour table would know them too, but only on links that carry heartbeats, and after a NIC was replaced it
believes in the old one for half a minute.

The same message says whether the sender finds a forwarded frame's hop count in its TTL (`ebpf/forward.h`). The message
can hold nothing but eight addresses. So it is said by one address more, and a node with eight interfaces cannot say it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from farmd.cluster.protocol.values.commands import WriteRoutes
from farmd.cluster.protocol.values.messages import ClusterMessage, Macs
from farmd.config.farm.values import FarmConfig
from farmd.host.net.link_ioctl import mac_of
from farmd.model.cluster.buckets import NO_OWNERS
from farmd.model.cluster.nodes import NodeId

if TYPE_CHECKING:
    import socket

    from farmd.cluster.engine.settings.engine_config import EngineConfig
    from farmd.cluster.filter.bitmaps import KernelBitmaps
    from farmd.cluster.filter.routes import KernelRoutes

_EVERY_S = 1.0
_SEARCHING_EVERY_S = 0.2
"""While some node is unknown: a farm that has just formed should not wait."""
READS_TTL = bytes.fromhex("06faffffffff")
"""Follows the addresses of the interfaces, if there is room."""
_MOST_MACS = 8

MessageSender = Callable[[ClusterMessage, NodeId | None], None]


class Directed:
    """Exchanges MAC addresses with the other nodes, and writes those and the routes into the filter."""

    def __init__(
        self,
        config: FarmConfig,
        bitmaps: KernelBitmaps,
        routes: KernelRoutes,
        interfaces: Sequence[str],
        ask: socket.socket,
        send: MessageSender,
    ) -> None:
        """Set up the exchange of MAC addresses for the service `interfaces`, in the order of farm.toml.

        `bitmaps` and `routes` are the filter's maps. `ask` is any socket, for ioctls. `send` sends a message to one
        node, or with None to all peers.
        """
        self._groups = len(config.groups)
        self._others = {member.id for member in config.nodes if member.id != config.me.id}
        self._bitmaps, self._routes = bitmaps, routes
        self._interfaces = interfaces
        self._ask = ask
        self._send = send
        self._known: dict[NodeId, tuple[bytes, ...]] = {}
        self._timer: asyncio.TimerHandle | None = None

    def configure(self, interfaces: Sequence[str]) -> None:
        """Adopt the interfaces of the current farm.toml, and send their MAC addresses to all peers."""
        if list(interfaces) != list(self._interfaces):
            self._known.clear()  # The peers' addresses were written for the old interfaces.
        self._interfaces = interfaces
        self._send_macs(None)

    def forget_routes(self) -> None:
        """Clear the filter's routes, so that it forwards nothing until a view names the buckets' owners."""
        for group in range(self._groups):
            self._routes.write(group, NO_OWNERS, NO_OWNERS)

    def prepare(self, configs: Iterable[EngineConfig]) -> None:
        """Start forwarding packets and sending this node's MAC addresses, if one of `configs` has
        delivery `directed`.
        """
        if self._timer is None and any(config.settings.directed for config in configs):
            self._bitmaps.enable_forwarding()
            self._send_macs_periodically()

    def _send_macs_periodically(self) -> None:
        """Send this node's MAC addresses to all peers, and schedule the next time: sooner while a peer is unknown."""
        self._send_macs(None)
        pause_s = _EVERY_S if self._others <= self._known.keys() else _SEARCHING_EVERY_S
        self._timer = asyncio.get_running_loop().call_later(pause_s, self._send_macs_periodically)

    def stop(self) -> None:
        """Stop sending MAC addresses. The filter keeps its routes and addresses."""
        if self._timer is not None:
            self._timer.cancel()

    def write(self, command: WriteRoutes) -> None:
        """Write a new view's routes into the filter: each bucket's owner and next holder, for every group."""
        for group, (owners, following) in enumerate(zip(command.owners, command.following, strict=True)):
            self._routes.write(group, owners, following)

    def learn(self, sender: NodeId, message: Macs) -> None:
        """Write the MAC addresses that `sender` has reported into the filter.

        If they are new, the sender probably lacks this node's too, so they are sent back at once.
        """
        if self._known.get(sender) == message.macs:
            return
        macs = [mac for mac in message.macs if mac != READS_TTL]
        for place, mac in enumerate(macs[: len(self._interfaces)]):
            self._routes.write_mac(place, sender, mac, reads_ttl=READS_TTL in message.macs)
        self._known[sender] = message.macs
        self._send_macs(sender)

    def _send_macs(self, to: NodeId | None) -> None:
        macs = [mac_of(name, self._ask) for name in self._interfaces]
        if len(macs) < _MOST_MACS:
            macs.append(READS_TTL)
        self._send(Macs(tuple(macs)), to)
