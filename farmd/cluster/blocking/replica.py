# SPDX-License-Identifier: Apache-2.0
"""One node's copy of the block list: in memory, in its filter and on its disk."""

from __future__ import annotations

import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import NotRequired, TypedDict

from farmd.base.clock import utc_of_s
from farmd.cluster.blocking import orders, store
from farmd.cluster.blocking.changes import ALLOWED, FOR_GOOD, BlockChange, BlockSource, decode_change, encode_change
from farmd.cluster.blocking.ledger import BlockLedger
from farmd.cluster.blocking.orders import BlockOrder
from farmd.cluster.blocking.store import BlockPeer
from farmd.cluster.filter.lists import KernelBlocks
from farmd.config.farm.values import FarmConfig
from farmd.model.network.networks import PackedNetwork, host_network, network_text, split_networks
from farmd.model.refusals import BlockData, SourceKind

_PAGE_CHANGES = 5000
_PAGE_NETWORKS = 100_000
_SET_BACK_NS = 60 * 10**9


class ChangesPage(TypedDict):
    """What one node tells another. Networks are joined, in base64."""

    changes: list[tuple[int, str, str, int, str]]
    serial: int
    has_more: bool
    addresses: str
    networks: NotRequired[str]


class BlockReplica:
    """This node's copy of the block list. Its methods block, and any thread may call them. They raise KernelError if
    the filter cannot be written.
    """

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
        self._expired_ns = 0
        self.own_addresses: frozenset[PackedNetwork] = frozenset()
        self.own_networks: frozenset[PackedNetwork] = frozenset()
        self._passing: set[PackedNetwork] = set()
        self.has_new_blocks = False
        """The filter refuses more than before. The replica's owner clears this."""
        self.version = 0
        """A number that rises whenever `copy_networks` would return something else."""

    @property
    def count(self) -> int:
        """The number of blocked networks."""
        return len(self._ledger.blocked)

    @property
    def has_changes(self) -> bool:
        """Whether the ledger has any change that a peer may lack."""
        return bool(self._ledger.changes)

    def block(self, order: BlockOrder) -> int:
        """Block or allow the networks of `order`. Return how many networks a replaced list has dropped.

        Raises Refused: see `orders.hold`.
        """
        with self._locked_ledger() as ledger:
            return orders.hold(ledger, order, self._config.me.name, time.time_ns())

    def check_block(self, order: BlockOrder) -> None:
        """Raise what `block` would raise."""
        with self._locked_ledger() as ledger:
            orders.check_hold(ledger, order)

    def unblock(self, order: BlockOrder) -> int:
        """End the block or allowance that the source of `order` has on the order's networks.

        Returns how many of these networks the source held. A person's removal ends the blocks of all sources.
        """
        with self._locked_ledger() as ledger:
            return orders.release(ledger, order, self._config.me.name, time.time_ns())

    def held_by(self, source: BlockSource) -> set[PackedNetwork]:
        """Return a copy of the networks that `source` now blocks or allows."""
        with self._locked_ledger() as ledger:
            return set(ledger.held_by(source))

    def node_networks(self) -> set[PackedNetwork]:
        """Return the addresses of all nodes, and the networks of those addresses as far as the nodes have told them."""
        with self._locked_ledger():
            return self._node_addresses().union(self.own_networks, *(peer.networks for peer in self._peers.values()))

    def expire(self) -> float:
        """End the blocks whose time is over. Returns the seconds until the next one ends; a huge
        number if none will.
        """
        with self._locked_ledger():
            now_ns = time.time_ns()
            if now_ns < self._expired_ns - _SET_BACK_NS:  # A wrong clock has ended blocks, and forgotten old ones.
                self._ledger = self._ledger.as_of(now_ns)
                self._peers = {name: replace(peer, serial=0) for name, peer in self._peers.items()}
            self._expired_ns = now_ns
            return (self._ledger.expire(now_ns) - time.time_ns()) / 1e9

    def blocks(self) -> list[BlockData]:
        """Return all blocks and allowances, the oldest first."""
        with self._locked_ledger() as ledger:
            running = [change for change in ledger.changes.values() if change.until_ns > time.time_ns()]
            running.sort(key=lambda change: change.at_ns)
            return [_block_data(change, change.networks) for change in running]

    def holds_on(self, client: PackedNetwork) -> list[BlockData]:
        """Return the blocks and allowances that contain the address or network `client`, the narrowest first.

        A node's own address has none.
        """
        with self._lock:
            holds = [] if client in self._node_addresses() else self._ledger.holds_on(client)
        return [_block_data(change, [network]) for network, change in holds]

    def block_of(self, client: PackedNetwork) -> BlockData | None:
        """Return the narrowest block for which the filter refuses `client`, or None if the client passes."""
        holds = self.holds_on(client)
        return holds[0] if holds and all(hold["source"] is not SourceKind.ALLOWED for hold in holds) else None

    def copy_networks(self) -> tuple[frozenset[PackedNetwork], frozenset[PackedNetwork]]:
        """Return the networks that the filter refuses, and those that pass even so."""
        with self._locked_ledger() as ledger:
            return frozenset(ledger.blocked), frozenset(self._passing_networks())

    def serial_of(self, peer: str) -> int:
        """Return the serial up to which this node has merged the changes of `peer`."""
        with self._locked_ledger():
            return self._peers.get(peer, BlockPeer()).serial

    def page_after(self, serial: int) -> ChangesPage:
        """Return the next page of this node's changes after `serial`, for a peer that fetches them."""
        with self._locked_ledger() as ledger:
            if serial > ledger.last_serial:  # This node has lost changes, and its clock may have gone back.
                serial = 0
            page = ChangesPage(changes=[], serial=serial, has_more=False, addresses=_encoded(self.own_addresses))
            page["networks"] = _encoded(self.own_networks)
            network_count = 0
            for change in ledger.since(serial):
                if len(page["changes"]) >= _PAGE_CHANGES or network_count >= _PAGE_NETWORKS:
                    page["has_more"] = True
                    break
                at_ns, node, author, until_ns, joined = encode_change(change)
                page["changes"].append((at_ns, node, author, until_ns, b64encode(joined).decode()))
                page["serial"] = change.serial
                network_count += len(change.networks)
        return page

    def merge(self, peer: str, page: ChangesPage) -> None:
        """Merge the `page` of changes that `peer` has returned from `page_after`, and record the peer's addresses."""
        with self._locked_ledger() as ledger:
            for at_ns, node, author, until_ns, networks in page["changes"]:
                ledger.merge(decode_change((at_ns, node, author, until_ns, b64decode(networks))), time.time_ns())
            addresses, node_networks = _decoded(page["addresses"]), _decoded(page.get("networks", ""))
            self._peers[peer] = BlockPeer(page["serial"], addresses, node_networks)

    def save(self) -> None:
        """Write the unsaved changes and peers to disk. A hanging disk holds up no other method. Raises OSError."""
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
    def _locked_ledger(self) -> Iterator[BlockLedger]:
        """Yield the ledger under the lock, and afterwards write its changes to the filter, if this node has one.

        The first use loads the ledger from the disk. Also updates `version` and `has_new_blocks`.
        """
        with self._lock:
            if not self._is_loaded:
                self._load()
            yield self._ledger
            changed, self._ledger.changed = self._ledger.changed, set()
            passing = self._passing_networks()
            self.version += bool(changed) or passing != self._passing
            if self._config.filters:
                self._kernel.follow(self._ledger.blocked, changed, passing)
                self.has_new_blocks |= not changed.isdisjoint(self._ledger.blocked) or not self._passing <= passing
            self._passing = passing

    def _passing_networks(self) -> set[PackedNetwork]:
        """Return the networks that pass in spite of a block: the nodes' addresses and the allowed networks."""
        return self._node_addresses().union(self._ledger.held_by(ALLOWED))

    def _node_addresses(self) -> set[PackedNetwork]:
        """Return the addresses of all nodes: the configured ones, and those that the nodes have reported."""
        return self._members.union(self.own_addresses, *(peer.addresses for peer in self._peers.values()))

    def _load(self) -> None:
        """Load the ledger and the peers from disk. If that fails, start empty."""
        self._is_loaded = True
        with suppress(OSError):  # The peers have the list, too.
            changes, self._saved_peers = store.load(self._path)
            for change in changes:
                self._ledger.merge(change, time.time_ns())
            self._peers = {name: peer for name, peer in self._saved_peers.items() if self._config.member(name)}


def addresses_in(page: ChangesPage) -> list[str]:
    """Return the addresses that the sender of `page` has on the clients' networks."""
    return list(map(network_text, _decoded(page["addresses"])))


def _block_data(change: BlockChange, networks: Collection[PackedNetwork]) -> BlockData:
    return BlockData(
        networks=list(map(network_text, sorted(networks))),
        by=change.by,
        at=utc_of_s(change.at_ns / 1e9, "seconds"),
        until=None if change.until_ns == FOR_GOOD else utc_of_s(change.until_ns / 1e9, "seconds"),
        source=change.source.kind,
        name=change.source.name,
        node=change.node,
    )


def _encoded(networks: Collection[PackedNetwork]) -> str:
    return b64encode(b"".join(networks)).decode()


def _decoded(text: str) -> frozenset[PackedNetwork]:
    return frozenset(split_networks(b64decode(text)))
