# SPDX-License-Identifier: Apache-2.0
"""Decides from echoes of full size whether this node loses large frames on one interface, and whether it alone does.

Pure. An echo goes both ways, so a loss may be at either end. The node is at fault only if it loses the echoes of two
peers, of which one gets its own from a third node.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from math import inf

from farmd.model.cluster.nodes import NodeId

_ROUNDS_ALONE = 3
"""A peer's word may be one round old. So it counts neither when all nodes fail at once, nor when all are repaired."""
_ROUNDS_BETWEEN = 6
"""By then a peer that is at fault has said so."""
_HOLD_S = 20.0
"""A node stays at fault for this long without new evidence: its peers' farmd, or its own, may be restarting."""


class LargeFrames(StrEnum):
    """What a node tells its peers about the frames that all nodes on a link should carry."""

    UNKNOWN = ""
    PASS = "pass"
    LOST_ALONE = "lost"


@dataclass(frozen=True, slots=True)
class SizedPeer:
    """A node on the link that answers echoes."""

    node: NodeId
    mtu: int
    large_frames: LargeFrames


class SizeRecord:
    """The results of the echoes on one interface."""

    def __init__(self, now_s: float, *, was_alone: bool = False) -> None:
        """`was_alone`: the previous farmd has found this node at fault."""
        self._passes = False
        self._rounds_alone = 0
        self._alone_until_s = now_s + _HOLD_S if was_alone else -inf
        self._losses: dict[NodeId, tuple[int, int]] = {}
        """By peer: the rounds in a row with a loss, and the size that was lost."""

    def state(self, now_s: float) -> LargeFrames:
        """Return what this node knows about itself."""
        if now_s < self._alone_until_s:
            return LargeFrames.LOST_ALONE
        return LargeFrames.PASS if self._passes else LargeFrames.UNKNOWN

    @property
    def lost_with(self) -> dict[NodeId, int]:
        """The peers with which a size has been lost for long, with neither end known to be at fault, and the size."""
        return {node: size for node, (rounds, size) in self._losses.items() if rounds >= _ROUNDS_BETWEEN}

    def record(self, now_s: float, common_bytes: int, lost_bytes: Mapping[SizedPeer, int]) -> None:
        """Record a round. `lost_bytes` has for each peer that has answered the least size that was lost, or 0.

        Only `common_bytes`, the smallest MTU on the link, compares nodes: one with jumbo frames is no worse for them.
        """
        failed = [peer for peer, size in lost_bytes.items() if 0 < size <= common_bytes]
        self._passes = len(failed) < len(lost_bytes)
        is_worse = len(failed) > 1 and any(peer.large_frames is LargeFrames.PASS for peer in failed)
        losses = {}
        for peer, size in lost_bytes.items():
            # Else a loss that is explained would show as one between two nodes, for a moment after the repair.
            if size and not is_worse and peer.large_frames is not LargeFrames.LOST_ALONE:
                losses[peer.node] = (self._losses.get(peer.node, (0, 0))[0] + 1, size)
        self._losses = losses
        self._rounds_alone = self._rounds_alone + 1 if is_worse else 0
        if self._passes:
            self._alone_until_s = -inf
        elif self._rounds_alone >= _ROUNDS_ALONE:
            self._alone_until_s = now_s + _HOLD_S


def peers_to_echo(me: NodeId, peers: Sequence[SizedPeer]) -> list[SizedPeer]:
    """Return the next node, so that each is tried by one other, and a second one that is likely to pass."""
    ring = sorted(peers, key=lambda peer: (peer.node < me, peer.node))
    seconds = sorted(ring[1:], key=lambda peer: peer.large_frames is not LargeFrames.PASS)
    return [*ring[:1], *seconds[:1]]
