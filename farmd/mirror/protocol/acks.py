# SPDX-License-Identifier: Apache-2.0
"""Two settings decide when an operation returns to the application.

The `AckGate`, set by the core, says whether the peer is needed at all. The `AckMode`, set by the administrator, says
what the peer must have done. The agent turns the gate into the data path's `mirror_state`. In `cext/mirror/stream.c`,
`stream_change_locked` acts on that state, and `must_wait` on the mode.
"""

from __future__ import annotations

from enum import StrEnum


class AckMode(StrEnum):
    """What must have happened before an operation returns, while the peer is in sync.

    The strongest mode comes first. `farmd.mirror.node.arbitration.readiness` relies on that order, and
    cext/mirror/api.h has it too.
    """

    STRICT = "strict"
    """A write or rename returns when the peer has applied it and all before it; an fsync when both disks have them."""
    BARRIER = "barrier"
    """A write returns when it is queued for the peer, unless the peer is too far behind. A rename returns when the peer
    has it; an fsync when both disks do."""
    ASYNC = "async"
    """Nothing waits, unless the peer is too far behind. A failover may lose what the peer had not received."""


class AckGate(StrEnum):
    """Whether this node may acknowledge operations, and whether it needs the peer for that."""

    CLOSED = "closed"
    """The node is not primary and acknowledges nothing."""
    PEER = "peer"
    """The node acknowledges only together with the peer. Without a connection no change returns, in any mode."""
    ALONE = "alone"
    """The node needs no peer: the arbiter has granted its generation.

    A shared arbiter then denies the peer's promotion without `--accept stale`.
    """
