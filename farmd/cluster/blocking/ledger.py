# SPDX-License-Identifier: Apache-2.0
"""The record of which sources block which networks. Pure.

For each source and network the newest change counts, and a network is blocked while any source holds it. So nodes that
have merged the same changes agree, in whatever order those came, and no change needs a quorum.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Set
from dataclasses import dataclass, field

from farmd.cluster.blocking.changes import ALLOWED, EVERY_SOURCE, FOR_GOOD, BlockChange, BlockSource
from farmd.model.network.networks import PackedNetwork, networks_around
from farmd.model.refusals import MAX_BLOCKED

REMEMBERED_NS = 90 * 86400 * 10**9
"""How long the end of a block is kept, to overrule a node that was away."""


@dataclass(slots=True)
class _SourceRecord:
    """The statements of one source about networks."""

    newest: dict[PackedNetwork, BlockChange] = field(default_factory=dict)
    held: set[PackedNetwork] = field(default_factory=set)
    """The networks whose newest change has not ended."""


@dataclass(slots=True)
class BlockLedger:
    """All changes that still count. Its owner empties `changed` and `unsaved`."""

    changes: dict[int, BlockChange] = field(default_factory=dict)
    """By serial, in that order."""
    blocked: set[PackedNetwork] = field(default_factory=set)
    changed: set[PackedNetwork] = field(default_factory=set)
    """The networks that have entered or left `blocked`."""
    unsaved: set[int] = field(default_factory=set)
    last_serial: int = 0
    _last_at_ns: int = 0
    _records: dict[BlockSource, _SourceRecord] = field(default_factory=lambda: defaultdict(_SourceRecord))
    _running: list[tuple[int, int]] = field(default_factory=list)
    _ended: list[tuple[int, int]] = field(default_factory=list)
    """Both are heaps of the time at which a change ends, and its serial."""

    def order(self, change: BlockChange) -> None:
        """Add a `change` that was made on this node just now, so that it wins over all known changes.

        Its `at_ns` is raised if a known change comes from a clock that is ahead.
        """
        now_ns = change.at_ns
        change.at_ns = max(now_ns, self._last_at_ns + 1)
        self.merge(change, now_ns)

    def merge(self, change: BlockChange, now_ns: int) -> None:
        """Merge a `change` from a peer or from the disk into the ledger. For each network, the newest change wins.

        The ledger keeps `change` itself: it removes the outdated networks from it, and gives it a serial if it has
        none. A block that has run out by `now_ns` is recorded as ended.
        """
        self._last_at_ns = max(self._last_at_ns, change.at_ns)
        record = self._records[change.source]
        if change.source not in (ALLOWED, EVERY_SOURCE):
            removals = self._records[EVERY_SOURCE].newest
            for network in removals.keys() & change.networks:
                if not change.is_newer_than(removals[network]):
                    change.networks.remove(network)
        change.networks -= self._overrule(record, change)
        if not change.networks:
            return
        if not change.serial:
            change.serial = max(now_ns, self.last_serial + 1)  # By the clock, so it also rises after a lost disk.
            self.unsaved.add(change.serial)
        self.last_serial = change.serial
        self.changes[change.serial] = change
        record.newest.update(dict.fromkeys(change.networks, change))
        if change.source == EVERY_SOURCE:
            self._remove_from_all_sources(change)
        if change.until_ns <= now_ns:
            self._end(change)
            return
        record.held |= change.networks
        if change.source != ALLOWED:
            self.changed |= change.networks - self.blocked
            self.blocked |= change.networks
        if change.until_ns != FOR_GOOD:
            heapq.heappush(self._running, (change.until_ns, change.serial))

    def expire(self, now_ns: int) -> int:
        """End the blocks whose time is over, and forget those that ended long ago.

        Returns when the next block ends, in nanoseconds since 1970; `FOR_GOOD` if no block has an end.
        """
        while self._running and self._running[0][0] <= now_ns:
            if change := self.changes.get(heapq.heappop(self._running)[1]):
                self._end(change)
        ended_count = sum(len(record.newest) - len(record.held) for record in self._records.values())
        while self._ended:
            ended_ns, serial = self._ended[0]
            if now_ns - ended_ns < REMEMBERED_NS and ended_count <= MAX_BLOCKED:
                break
            heapq.heappop(self._ended)
            if change := self.changes.pop(serial, None):
                self.unsaved.add(serial)
                ended_count -= len(change.networks)
                newest = self._records[change.source].newest
                for network in change.networks:
                    del newest[network]
        return self._running[0][0] if self._running else FOR_GOOD

    def as_of(self, now_ns: int) -> BlockLedger:
        """Return a ledger of the same changes, in which those run again that end after the earlier time `now_ns`."""
        ledger = BlockLedger(unsaved=set(self.unsaved))
        for change in self.changes.values():
            ledger.merge(change, now_ns)
        ledger.last_serial = self.last_serial
        ledger.changed = self.changed | (self.blocked ^ ledger.blocked)
        return ledger

    def since(self, serial: int) -> list[BlockChange]:
        """Return the changes after `serial`, the oldest first."""
        later = []
        for change in reversed(self.changes.values()):
            if change.serial <= serial:
                break
            later.append(change)
        return later[::-1]

    def held_by(self, source: BlockSource) -> Set[PackedNetwork]:
        """Return the networks that `source` holds now. The returned set changes with the ledger."""
        return self._records[source].held if source in self._records else frozenset()

    def held_only_by(self, source: BlockSource, networks: Set[PackedNetwork]) -> Set[PackedNetwork]:
        """Return those of `networks` that no source but `source` blocks."""
        for other, record in self._records.items():
            if other not in (source, ALLOWED) and not record.held.isdisjoint(networks):
                networks = networks - record.held
        return networks

    def latest_of(self, source: BlockSource) -> BlockChange | None:
        """Return the newest change of `source` that still blocks or allows a network; None if there is none."""
        held = self.held_by(source)
        running = [
            change
            for change in self.changes.values()
            if change.source == source and not held.isdisjoint(change.networks)
        ]
        return max(running, key=lambda change: change.at_ns, default=None)

    def holds_on(self, client: PackedNetwork) -> list[tuple[PackedNetwork, BlockChange]]:
        """Return each blocked or allowed network that contains `client`, paired with each change that holds it.

        The narrowest network comes first, and for each network the change that lasts longest.
        """
        holds = []
        allowed = self.held_by(ALLOWED)
        for network in networks_around(client):
            if network in self.blocked or network in allowed:
                changes = [record.newest[network] for record in self._records.values() if network in record.held]
                changes.sort(key=lambda change: change.until_ns, reverse=True)
                holds += [(network, change) for change in changes]
        return holds

    def _overrule(self, record: _SourceRecord, change: BlockChange) -> set[PackedNetwork]:
        """Remove the networks of `change` from the older changes in `record`.

        Return the networks for which `record` has a newer change, so that `change` is outdated.
        """
        networks_by_change = defaultdict(list)
        for network in record.newest.keys() & change.networks:
            networks_by_change[record.newest[network]].append(network)
        outdated: set[PackedNetwork] = set()
        for previous, networks in networks_by_change.items():
            if not change.is_newer_than(previous):
                outdated.update(networks)
                continue
            previous.networks.difference_update(networks)
            self.unsaved.add(previous.serial)
            if not previous.networks:
                del self.changes[previous.serial]
        return outdated

    def _remove_from_all_sources(self, removal: BlockChange) -> None:
        """Release the networks of `removal` in each blocking source whose hold on them is older."""
        for source, record in self._records.items():
            if source in (ALLOWED, EVERY_SOURCE):
                continue
            removed = (record.newest.keys() & removal.networks) - self._overrule(record, removal)
            record.held -= removed
            for network in removed:
                del record.newest[network]

    def _end(self, change: BlockChange) -> None:
        """Release the networks of an expired `change`, and unblock those that no other source holds."""
        self._records[change.source].held -= change.networks
        if change.source != ALLOWED:
            freed = self.held_only_by(change.source, change.networks & self.blocked)
            self.changed |= freed
            self.blocked -= freed
        heapq.heappush(self._ended, (max(change.at_ns, change.until_ns), change.serial))
