# SPDX-License-Identifier: Apache-2.0
"""The filter's maps for delivery `directed`: which node takes each bucket, and at which MAC address."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path

from farmd.base.errors import KernelError
from farmd.cluster.filter._libbpf import lib
from farmd.cluster.filter.kernel import Map, open_pin
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.cluster.nodes import MAX_NODES, NodeId

_INTERFACES = int(lib.FARM_INTERFACES)
_GROUP_BYTES = 2 * BUCKETS
_READS_TTL = b"\1"
"""The byte behind a node's MAC address: READS_TTL of `ebpf/forward.h`."""


class KernelRoutes:
    """Access to the maps by which the filter forwards packets with delivery `directed`. The engine writes them."""

    def __init__(self, pin_dir: Path) -> None:
        """Open the forwarding maps of the filter pinned in `pin_dir`. Raises KernelError if none is pinned there."""
        with open_pin(Map, pin_dir / "routes") as routes, open_pin(Map, pin_dir / "macs") as macs:
            self._routes, self._macs = routes.memory(), macs.memory()

    def write(self, group: int, owners: bytes, following: bytes) -> None:
        """Write the nodes to which the filter forwards the packets of each bucket of `group`.

        `owners` has each bucket's owner, and `following` its next holder after this node. Both are owner maps as in
        `farmd.model.cluster.buckets`, with one byte a bucket.
        """
        if not 0 <= group < int(lib.FARM_GROUPS) or len(owners) != BUCKETS or len(following) != BUCKETS:
            raise ValueError(f"no routes of a group: number {group}, {len(owners)} and {len(following)} buckets")
        self._routes[group * _GROUP_BYTES : (group + 1) * _GROUP_BYTES] = owners + following

    def write_mac(self, place: int, node: NodeId, mac: bytes, *, reads_ttl: bool = False) -> None:
        """Write the MAC address of `node` on this node's interface number `place`. Six zeros mean unknown.

        `reads_ttl`: that node finds the hop count in the TTL, so frames for it need no marked source address. The entry
        is stored as one word, so that the filter never sees half of an address.
        """
        if not 0 <= place < _INTERFACES or not 0 <= node < MAX_NODES or len(mac) != 6:
            raise ValueError(f"no MAC address of a node: interface {place}, node {node}, {len(mac)} bytes")
        entry = mac + _READS_TTL if reads_ttl and any(mac) else mac
        with memoryview(self._macs).cast("Q") as words:
            words[place * MAX_NODES + node] = int.from_bytes(entry, "little")

    def macs_of(self, node: NodeId) -> set[bytes]:
        """Return the known MAC addresses of `node`, on all of this node's interfaces."""
        return {self.mac_at(place, node) for place in range(_INTERFACES)} - {bytes(6)}

    def mac_at(self, place: int, node: NodeId) -> bytes:
        """Return the MAC address of `node` on interface number `place`; six zeros if it is unknown."""
        offset = 8 * (place * MAX_NODES + node)
        return bytes(self._macs[offset : offset + 6])

    def reads_ttl(self, place: int, node: NodeId) -> bool:
        """Return whether `node`, on interface number `place`, finds the hop count of forwarded frames in the TTL."""
        offset = 8 * (place * MAX_NODES + node) + 6
        return self._macs[offset : offset + 1] == _READS_TTL

    def close(self) -> None:
        """Release this process's handles to the filter, which keeps running unchanged."""
        self._routes.close()
        self._macs.close()


def peer_macs(config: FarmConfig) -> set[bytes]:
    """Return the MAC addresses at which the other nodes answer for VIPs; empty unless delivery is `directed`.

    A node's own IP address may be at another one: that of a bridge above its service interface.
    """
    if config.delivery is Delivery.DIRECTED:
        with suppress(KernelError), closing(KernelRoutes(config.pin_dir)) as routes:  # Without a filter none is known.
            return {mac for node in config.nodes if node != config.me for mac in routes.macs_of(node.id)}
    return set()


def duplicate_macs(config: FarmConfig, own: Mapping[str, bytes]) -> dict[bytes, list[str]]:
    """Return each MAC address that several nodes have on one network, with the names of those nodes.

    Empty unless delivery is `directed`.

    `own` has this node's address for each interface.
    """
    names: dict[tuple[int, bytes], list[str]] = {}
    if config.delivery is Delivery.DIRECTED:
        with suppress(KernelError), closing(KernelRoutes(config.pin_dir)) as routes:
            for place, interface in enumerate(config.interfaces):
                for node in config.nodes:
                    mac = own.get(interface, b"") if node == config.me else routes.mac_at(place, node.id)
                    names.setdefault((place, mac), []).append(node.name)
    return {mac: nodes for (_, mac), nodes in names.items() if any(mac) and len(nodes) > 1}
