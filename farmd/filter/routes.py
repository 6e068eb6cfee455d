# SPDX-License-Identifier: Apache-2.0
"""What delivery `directed` needs in the filter beside the bitmaps: which node takes a bucket, and at which address."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path

from farmd.base.errors import KernelError
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.filter._libbpf import lib
from farmd.filter.kernel import Map, open_pin
from farmd.model.buckets import BUCKETS
from farmd.model.nodes import MAX_NODES, NodeId

_INTERFACES = int(lib.FARM_INTERFACES)
_GROUP_BYTES = 2 * BUCKETS
_READS_TTL = b"\1"
"""The byte behind a node's MAC address: READS_TTL of `ebpf/forward.h`."""


class KernelRoutes:
    """What the engine of a directed farm tells the filter."""

    def __init__(self, pin_dir: Path) -> None:
        """Raises KernelError if no filter is pinned there."""
        with open_pin(Map, pin_dir / "routes") as routes, open_pin(Map, pin_dir / "macs") as macs:
            self._routes, self._macs = routes.memory(), macs.memory()

    def write(self, group: int, owners: bytes, following: bytes) -> None:
        """Write two maps of `group` (`farmd.model.buckets`): each bucket's owner, and the holder after this node."""
        if not 0 <= group < int(lib.FARM_GROUPS) or len(owners) != BUCKETS or len(following) != BUCKETS:
            raise ValueError(f"no routes of a group: number {group}, {len(owners)} and {len(following)} buckets")
        self._routes[group * _GROUP_BYTES : (group + 1) * _GROUP_BYTES] = owners + following

    def write_mac(self, place: int, node: NodeId, mac: bytes, *, reads_ttl: bool = False) -> None:
        """Where `node` is on our interface number `place`; six zeros: unknown.

        `reads_ttl`: it finds the hop count in the TTL, so frames for it need no marked source address.
        One store of a whole word, so that the filter never sees half of an address.
        """
        if not 0 <= place < _INTERFACES or not 0 <= node < MAX_NODES or len(mac) != 6:
            raise ValueError(f"no MAC address of a node: interface {place}, node {node}, {len(mac)} bytes")
        entry = mac + _READS_TTL if reads_ttl and any(mac) else mac
        with memoryview(self._macs).cast("Q") as words:
            words[place * MAX_NODES + node] = int.from_bytes(entry, "little")

    def macs_of(self, node: NodeId) -> set[bytes]:
        """Where `node` is known to be, on any of our interfaces."""
        return {self.mac_at(place, node) for place in range(_INTERFACES)} - {bytes(6)}

    def mac_at(self, place: int, node: NodeId) -> bytes:
        """What `write_mac` has written."""
        at = 8 * (place * MAX_NODES + node)
        return bytes(self._macs[at : at + 6])

    def reads_ttl(self, place: int, node: NodeId) -> bool:
        """What `write_mac` has written of that."""
        at = 8 * (place * MAX_NODES + node) + 6
        return self._macs[at : at + 1] == _READS_TTL

    def close(self) -> None:
        """Let go of the filter, which goes on as it is."""
        self._routes.close()
        self._macs.close()


def peer_macs(config: FarmConfig) -> set[bytes]:
    """The MAC addresses at which the other nodes of a directed farm answer for VIPs, as they have told this node.

    A node's own IP address may be at another one: that of a bridge above its service interface.
    """
    if config.delivery is Delivery.DIRECTED:
        with suppress(KernelError), closing(KernelRoutes(config.pin_dir)) as routes:  # Without a filter none is known.
            return {mac for node in config.nodes if node != config.me for mac in routes.macs_of(node.id)}
    return set()


def duplicate_macs(config: FarmConfig, own: Mapping[str, bytes]) -> dict[bytes, list[str]]:
    """The MAC addresses that several nodes of a directed farm have on one network, with those nodes' names.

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
