# SPDX-License-Identifier: Apache-2.0
"""One node's copy of the block list: in memory, in its filter and on its disk."""

from __future__ import annotations

import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Collection, Iterator, Set
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TypedDict

from farmd.base.clock import utc_of_s
from farmd.blocking import store
from farmd.blocking.ledger import FOR_GOOD, BlockChange, BlockLedger
from farmd.blocking.store import BlockPeer
from farmd.config.farm.values import FarmConfig
from farmd.filter.lists import KernelBlocks
from farmd.findings.catalogue.blocking import TOO_MANY_BLOCKS
from farmd.model.networks import PackedNetwork, host_network, network_text, split_networks
from farmd.model.refusals import MAX_BLOCKED, BlockData

_PAGE_CHANGES = 5000
_PAGE_NETWORKS = 100_000


class ChangesPage(TypedDict):
    """What one node tells another. Networks are joined, in base64."""

    changes: list[tuple[int, str, str, int, str]]
    serial: int
    has_more: bool
    addresses: str


class BlockReplica:
    """Its methods block, and any thread may call them. They raise KernelError if the filter cannot be written."""

    def __init__(self, config: FarmConfig) -> None:
        self._config = config
        self._path = config.state_dir / "blocks.sqlite"
        self._kernel = KernelBlocks(config.pin_dir)
        self._lock = threading.Lock()
        self._saving = threading.Lock()
        self._ledger = BlockLedger()
        self._peers: dict[str, BlockPeer] = {}
        self._saved_peers: dict[str, BlockPeer] = {}
        self._members = {host_network(address) for member in config.members for address in member.addresses}
        self._is_loaded = False
        self.own_addresses: frozenset[PackedNetwork] = frozenset()
        self.has_new_blocks = False
        """Its owner clears this."""

    @property
    def count(self) -> int:
        """How many networks are blocked."""
        return len(self._ledger.blocked)

    @property
    def has_changes(self) -> bool:
        """Whether there is anything that a peer may lack."""
        return bool(self._ledger.changes)

    def block(self, networks: Set[PackedNetwork], by: str, for_s: int | None) -> None:
        """Block networks, in place of what was said of them before. Raises Refused if there would be too many."""
        with self._current() as ledger:
            total = len(ledger.blocked) + len(networks) - len(networks & ledger.blocked)
            if total > MAX_BLOCKED:
                raise TOO_MANY_BLOCKS.error(count=f"{total:,}", most=f"{MAX_BLOCKED:,}")
            now_ns = time.time_ns()
            until_ns = FOR_GOOD if for_s is None else now_ns + for_s * 10**9
            ledger.order(networks, self._config.me.name, by, until_ns, now_ns)

    def unblock(self, networks: Set[PackedNetwork], by: str) -> int:
        """End the blocks of networks, also those that only other nodes know of. Returns how many were blocked."""
        with self._current() as ledger:
            count = len(networks & ledger.blocked)
            ledger.order(networks, self._config.me.name, by, 0, time.time_ns())
        return count

    def expire(self) -> float:
        """End the blocks whose time is over. Returns the seconds until the next one ends."""
        with self._current() as ledger:
            return (ledger.expire(time.time_ns()) - time.time_ns()) / 1e9

    def blocks(self) -> list[BlockData]:
        """Return all blocks, the oldest first."""
        with self._current() as ledger:
            running = [change for change in ledger.changes.values() if change.until_ns > time.time_ns()]
            running.sort(key=lambda change: change.at_ns)
            return [_block_data(change, change.networks) for change in running]

    def block_of(self, client: PackedNetwork) -> BlockData | None:
        """Return the block for which the filter refuses this address or network."""
        with self._lock:
            found = None if client in self._node_addresses() else self._ledger.block_of(client)
        return found and _block_data(found[1], [found[0]])

    def serial_of(self, peer: str) -> int:
        """Return up to which serial this node has a peer's changes."""
        with self._current():
            return self._peers.get(peer, BlockPeer()).serial

    def page_after(self, serial: int) -> ChangesPage:
        """Return the next changes for a peer."""
        with self._current() as ledger:
            if serial > ledger.last_serial:  # This node has lost changes, and its clock may have gone back.
                serial = 0
            page = ChangesPage(changes=[], serial=serial, has_more=False, addresses=_encoded(self.own_addresses))
            network_count = 0
            for change in ledger.since(serial):
                if len(page["changes"]) >= _PAGE_CHANGES or network_count >= _PAGE_NETWORKS:
                    page["has_more"] = True
                    break
                networks = _encoded(change.networks)
                page["changes"].append((change.at_ns, change.node, change.by, change.until_ns, networks))
                page["serial"] = change.serial
                network_count += len(change.networks)
        return page

    def merge(self, peer: str, page: ChangesPage) -> None:
        """Take a peer's answer to `page_after`."""
        with self._current() as ledger:
            for at_ns, node, by, until_ns, networks in page["changes"]:
                ledger.merge(BlockChange(at_ns, node, by, until_ns, _decoded(networks)), time.time_ns())
            self._peers[peer] = BlockPeer(page["serial"], frozenset(_decoded(page["addresses"])))

    def save(self) -> None:
        """Write what the disk lacks. A disk that hangs holds up no other method. Raises OSError."""
        with self._saving:
            is_stored = self._path.exists()
            with self._lock:
                ledger = self._ledger
                serials = ledger.unsaved if is_stored else set(ledger.changes)
                ledger.unsaved = set()
                peers = dict(self._peers)
                changes = {}
                for serial in serials:
                    change = ledger.changes.get(serial)
                    changes[serial] = change and replace(change, networks=set(change.networks))
            try:
                if changes or (is_stored and peers != self._saved_peers):
                    store.save(self._path, changes, peers)
                    self._saved_peers = peers
            except OSError:
                with self._lock:
                    ledger.unsaved |= serials
                raise

    @contextmanager
    def _current(self) -> Iterator[BlockLedger]:
        """Lend the ledger, and afterwards bring the filter up to it."""
        with self._lock:
            if not self._is_loaded:
                self._load()
            yield self._ledger
            changed, self._ledger.changed = self._ledger.changed, set()
            if self._config.filters:
                self._kernel.follow(self._ledger.blocked, changed, self._node_addresses())
                self.has_new_blocks |= not changed.isdisjoint(self._ledger.blocked)

    def _node_addresses(self) -> set[PackedNetwork]:
        return self._members.union(self.own_addresses, *(peer.addresses for peer in self._peers.values()))

    def _load(self) -> None:
        self._is_loaded = True
        with suppress(OSError):  # The peers have the list, too.
            changes, self._saved_peers = store.load(self._path)
            for change in changes:
                self._ledger.merge(change, time.time_ns())
            self._peers = {name: peer for name, peer in self._saved_peers.items() if self._config.member(name)}


def _block_data(change: BlockChange, networks: Collection[PackedNetwork]) -> BlockData:
    return BlockData(
        networks=list(map(network_text, sorted(networks))),
        by=change.by,
        at=utc_of_s(change.at_ns / 1e9, "seconds"),
        until=None if change.until_ns == FOR_GOOD else utc_of_s(change.until_ns / 1e9, "seconds"),
    )


def _encoded(networks: Collection[PackedNetwork]) -> str:
    return b64encode(b"".join(networks)).decode()


def _decoded(text: str) -> set[PackedNetwork]:
    return set(split_networks(b64decode(text)))
