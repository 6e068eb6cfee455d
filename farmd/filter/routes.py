# SPDX-License-Identifier: Apache-2.0
"""What delivery `directed` needs in the filter beside the planes: which node takes a bucket, and at which address."""

from __future__ import annotations

from pathlib import Path

from farmd.filter._libbpf import lib
from farmd.filter.kernel import Map, open_pin
from farmd.model.buckets import BUCKETS
from farmd.model.nodes import MAX_NODES, NodeId

_INTERFACES = int(lib.FARM_INTERFACES)
_GROUP_BYTES = 2 * BUCKETS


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

    def write_mac(self, place: int, node: NodeId, mac: bytes) -> None:
        """Where `node` is on our interface number `place`; six zeros: unknown.

        One store of a whole word, so that the filter never sees half of an address.
        """
        if not 0 <= place < _INTERFACES or not 0 <= node < MAX_NODES or len(mac) != 6:
            raise ValueError(f"no MAC address of a node: interface {place}, node {node}, {len(mac)} bytes")
        word = memoryview(self._macs).cast("Q")
        try:
            word[place * MAX_NODES + node] = int.from_bytes(mac, "little")
        finally:
            word.release()

    def close(self) -> None:
        """Let go of the filter, which goes on as it is."""
        self._routes.close()
        self._macs.close()
