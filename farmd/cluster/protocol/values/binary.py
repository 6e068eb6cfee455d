# SPDX-License-Identifier: Apache-2.0
"""Numbers, nodes, ballots and voter sets as bytes, big-endian, and the reader that takes them off a message."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from typing import TypeVar

from farmd.model.cluster.nodes import MAX_NODES, BootId, NodeId
from farmd.model.cluster.view import Ballot, VoterSet

BYTE = struct.Struct(">B")
NUMBER = struct.Struct(">Q")
BALLOT = struct.Struct(">IBQ")
_MAX_LISTS = 70
"""A farm's first voter set has a list for each of up to 64 nodes."""

T = TypeVar("T")


class WireError(ValueError):
    """Bytes that are not a message of ours."""


class Reader:
    """Takes values off the front of a message; every method raises WireError when there is not enough, or nonsense."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def take(self, layout: struct.Struct) -> tuple[int, ...]:
        """Read the next bytes as the struct `layout`, and return its values."""
        end = self._at + layout.size
        if end > len(self._data):
            raise WireError(f"message ends at byte {len(self._data)}, {end} needed")
        values = layout.unpack_from(self._data, self._at)
        self._at = end
        return values

    def block(self, size: int) -> bytes:
        """Read and return the next `size` bytes."""
        if self._at + size > len(self._data):
            raise WireError(f"message ends at byte {len(self._data)}, {self._at + size} needed")
        self._at += size
        return self._data[self._at - size : self._at]

    def rest(self) -> bytes:
        """Read and return all remaining bytes of the message."""
        rest, self._at = self._data[self._at :], len(self._data)
        return rest

    def node(self) -> NodeId:
        """Read a node number of one byte."""
        return node_of(self.take(BYTE)[0])

    def flag(self) -> bool:
        """Read a boolean of one byte."""
        return flag_of(self.take(BYTE)[0])

    def ballot(self) -> Ballot:
        """Read a ballot. The inverse of `pack_ballot`."""
        counter, proposer, boot = self.take(BALLOT)
        return Ballot(counter, node_of(proposer), BootId(boot))

    def many(self, most: int, read_item: Callable[[], T]) -> tuple[T, ...]:
        """Read a count of one byte, which may not exceed `most`, and then that many items with `read_item`."""
        count = self.take(BYTE)[0]
        if count > most:
            raise WireError(f"{count} entries where at most {most} make sense")
        return tuple(read_item() for _ in range(count))

    def number(self) -> int:
        """Read an unsigned 64-bit number."""
        return self.take(NUMBER)[0]

    def voter_set(self) -> VoterSet:
        """Read a voter set. The inverse of `pack_voter_set`."""
        since, settled = self.ballot(), self.ballot()
        lists = self.many(_MAX_LISTS, lambda: nodes_of(self.number()))
        if not lists or not all(lists):
            raise WireError("a voter set with an empty list")
        return VoterSet(since, lists, settled)

    def end(self) -> None:
        """Raise WireError if any bytes of the message are left unread."""
        if self._at != len(self._data):
            raise WireError(f"{len(self._data) - self._at} bytes too many")


def node_of(value: int) -> NodeId:
    """Return `value` as a node id. Raises WireError if no node can have that number."""
    if value >= MAX_NODES:
        raise WireError(f"node number {value} is above {MAX_NODES - 1}")
    return NodeId(value)


def flag_of(value: int) -> bool:
    """Return the byte `value` as a boolean. Raises WireError unless it is 0 or 1."""
    if value > 1:
        raise WireError(f"{value} is neither yes nor no")
    return value == 1


def mask_of(nodes: Iterable[NodeId]) -> int:
    """Encode a set of nodes as a 64-bit mask, with one bit for each node number."""
    return sum(1 << node for node in nodes)


def nodes_of(mask: int) -> frozenset[NodeId]:
    """Decode a 64-bit `mask` to the set of node numbers. The inverse of `mask_of`."""
    return frozenset(NodeId(node) for node in range(MAX_NODES) if mask >> node & 1)


def pack_ballot(ballot: Ballot) -> bytes:
    """Serialize `ballot` as bytes: counter, proposer and boot id."""
    return BALLOT.pack(ballot.counter, ballot.proposer, ballot.boot)


def pack_voter_set(voter_set: VoterSet) -> bytes:
    """Serialize `voter_set` as bytes, with each list of voters as a 64-bit mask."""
    lists = (NUMBER.pack(mask_of(voters)) for voters in voter_set.lists)
    return b"".join(
        (pack_ballot(voter_set.since), pack_ballot(voter_set.settled), BYTE.pack(len(voter_set.lists)), *lists)
    )


def voter_set_text(voter_set: VoterSet) -> str:
    """Serialize `voter_set` as hex text, for calls between daemon and engine and for the disk."""
    return pack_voter_set(voter_set).hex()


def read_voter_set(text: str) -> VoterSet:
    """Parse the hex text that `voter_set_text` made. Raises ValueError."""
    reader = Reader(bytes.fromhex(text))
    voter_set = reader.voter_set()
    reader.end()
    return voter_set
