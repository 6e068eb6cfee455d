# SPDX-License-Identifier: Apache-2.0
"""Can clients reach this node? Asked because peers may still hear it by another heartbeat network.

Three signs say no: the daemon says that this host lacks what clients need; a service interface has no carrier, so that
its clients get nothing; or nobody is heard on the service network (a member's first address) while another network
carries heartbeats as ever. A node that says no is *unfit*. The others take its buckets after a short wait
(`farmd.cluster.protocol.memory.patience`). If all nodes say no, each keeps its buckets and serves the clients that
reach it.

The last sign counts only with two or more other members. In a farm of two, both servers would say no when they hear
each other by the second network only. The server whose cable is good would be given up with the other.
"""

from __future__ import annotations

import socket
from collections.abc import Callable

from farmd.config.farm.values import BEATS_PER_LEASE, ClusterConfig, Timing
from farmd.host.net import interfaces
from farmd.host.net.link_ioctl import carrier_of
from farmd.model.cluster.nodes import Role
from farmd.model.cluster.view import View


def service_interfaces(config: ClusterConfig) -> tuple[str, ...]:
    """Return the names of the interfaces by which clients arrive; none on a witness."""
    return interfaces.for_clients(config) if config.me.role is Role.NODE else ()


class ServiceWatch:
    """Watches carrier and heartbeats of the service network. Times are CLOCK_BOOTTIME nanoseconds."""

    def __init__(
        self, names: tuple[str, ...], ask: socket.socket, config: ClusterConfig, now_ns: int, view: Callable[[], View]
    ) -> None:
        """Start watching the service interfaces `names`. `ask` is any socket, for ioctls; `view` gives the adopted
        view.
        """
        self.names = names
        """The interfaces that clients come by."""
        self._heard_ns = {0: now_ns}
        """When a peer was last heard, by the index of the heartbeat network. The service network is the first."""
        self._first_timing = config.timing
        self._ask = ask
        self._me, self._view = config.me.id, view
        self.host_serves = True
        """The daemon misses no VIP, no interface and no filter that it cannot bring back."""

    def heard(self, now_ns: int, network: int) -> None:
        """Record that a peer's datagram arrived on heartbeat network number `network`.

        A duplicate counts too, although it is not decrypted: no safety rests on this.
        """
        self._heard_ns[network] = now_ns

    def usable(self, now_ns: int) -> bool:
        """Return whether clients can reach this node, as far as it can tell. Always True on a witness."""
        if not self.names:
            return True
        return (
            self.host_serves
            and all(carrier_of(name, self._ask) == (True, True) for name in self.names)
            and not self._is_service_network_silent(now_ns)
        )

    @property
    def deaf(self) -> bool:
        """Whether the last heartbeat came by another network, and its copy on the service network did not."""
        service_ns, *others_ns = (at_ns for _, at_ns in sorted(self._heard_ns.items()))
        return bool(self.names) and any(at_ns - service_ns > self._timing.heartbeat_ns // 2 for at_ns in others_ns)

    @property
    def _timing(self) -> Timing:
        """The lease in force, which a view may change, and the longest heartbeat interval that it allows."""
        lease_ns = self._view().lease_ns or self._first_timing.lease_ns
        return Timing(lease_ns // BEATS_PER_LEASE[0], lease_ns)

    def _is_service_network_silent(self, now_ns: int) -> bool:
        """Return whether no peer is heard on the service network, while another network still carries heartbeats.

        Always False with fewer than two other members.
        """
        if len(self._view().members - {self._me}) < 2:  # Only members count: a server that is off tells nothing.
            return False
        service_ns, *others_ns = (at_ns for _, at_ns in sorted(self._heard_ns.items()))
        # If another host only steals this server's frames, the peers' broadcast frames have come within this time.
        is_long = now_ns - service_ns > self._timing.lease_ns * 3 // 4
        return is_long and any(now_ns - at_ns <= 2 * self._timing.heartbeat_ns for at_ns in others_ns)
