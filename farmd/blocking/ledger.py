# SPDX-License-Identifier: Apache-2.0
"""Which networks are blocked. Pure.

For each network the newest change counts. So nodes that have merged the same changes agree, in whatever order those
came, and no change needs a quorum.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from dataclasses import dataclass, field

from farmd.model.networks import PackedNetwork, networks_around
from farmd.model.refusals import MAX_BLOCKED

REMEMBERED_NS = 90 * 86400 * 10**9
"""How long the end of a block is kept, to overrule a node that was away."""
FOR_GOOD = 2**63 - 1


@dataclass(eq=False, slots=True)
class BlockChange:
    """One command. Times count from 1970."""

    at_ns: int
    node: str
    by: str
    until_ns: int
    """0 for a removal."""
    networks: set[PackedNetwork]
    """Those for which no newer change is known."""
    serial: int = 0
    """The order in which this node has learned of changes. A peer asks for those after the last that it got."""


@dataclass(slots=True)
class BlockLedger:
    """All changes that still count. Its owner empties `changed` and `unsaved`."""

    changes: dict[int, BlockChange] = field(default_factory=dict)
    """By serial, in that order."""
    blocked: set[PackedNetwork] = field(default_factory=set)
    changed: set[PackedNetwork] = field(default_factory=set)
    unsaved: set[int] = field(default_factory=set)
    last_serial: int = 0
    _last_at_ns: int = 0
    _newest: dict[PackedNetwork, BlockChange] = field(default_factory=dict)
    _running: list[tuple[int, int]] = field(default_factory=list)
    _ended: list[tuple[int, int]] = field(default_factory=list)
    """Both are heaps of the time at which a change ends, and its serial."""

    def order(self, networks: Iterable[PackedNetwork], node: str, by: str, until_ns: int, now_ns: int) -> None:
        """Make a change that overrules all known ones, even those from a clock that is ahead."""
        self.merge(BlockChange(max(now_ns, self._last_at_ns + 1), node, by, until_ns, set(networks)), now_ns)

    def merge(self, change: BlockChange, now_ns: int) -> None:
        """Take a change from a peer, or with its serial from the disk."""
        self._last_at_ns = max(self._last_at_ns, change.at_ns)
        for network in self._newest.keys() & change.networks:
            known = self._newest[network]
            if (known.at_ns, known.node) >= (change.at_ns, change.node):
                change.networks.remove(network)
                continue
            known.networks.remove(network)
            self.unsaved.add(known.serial)
            if not known.networks:
                del self.changes[known.serial]
        if not change.networks:
            return
        if not change.serial:
            change.serial = max(now_ns, self.last_serial + 1)  # By the clock, so it also rises after a lost disk.
            self.unsaved.add(change.serial)
        self.last_serial = change.serial
        self.changes[change.serial] = change
        self._newest.update(dict.fromkeys(change.networks, change))
        if change.until_ns <= now_ns:
            self._end(change)
            return
        self.changed |= change.networks
        self.blocked |= change.networks
        if change.until_ns != FOR_GOOD:
            heapq.heappush(self._running, (change.until_ns, change.serial))

    def expire(self, now_ns: int) -> int:
        """End the blocks whose time is over, and forget old ends. Returns when the next block ends."""
        while self._running and self._running[0][0] <= now_ns:
            if change := self.changes.get(heapq.heappop(self._running)[1]):
                self._end(change)
        while self._ended:
            ended_ns, serial = self._ended[0]
            if now_ns - ended_ns < REMEMBERED_NS and len(self._newest) <= len(self.blocked) + MAX_BLOCKED:
                break
            heapq.heappop(self._ended)
            if change := self.changes.pop(serial, None):
                self.unsaved.add(serial)
                for network in change.networks:
                    del self._newest[network]
        return self._running[0][0] if self._running else FOR_GOOD

    def since(self, serial: int) -> list[BlockChange]:
        """Return the changes after `serial`, the oldest first."""
        found = []
        for change in reversed(self.changes.values()):
            if change.serial <= serial:
                break
            found.append(change)
        return found[::-1]

    def block_of(self, client: PackedNetwork) -> tuple[PackedNetwork, BlockChange] | None:
        """Return the narrowest blocked network that contains `client`, with the change that has blocked it."""
        for network in networks_around(client):
            if network in self.blocked:
                return network, self._newest[network]
        return None

    def _end(self, change: BlockChange) -> None:
        self.changed |= change.networks & self.blocked
        self.blocked -= change.networks
        heapq.heappush(self._ended, (max(change.at_ns, change.until_ns), change.serial))
