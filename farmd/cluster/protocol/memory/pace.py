# SPDX-License-Identifier: Apache-2.0
"""The state that a node keeps from one heartbeat to the next, so that a heartbeat without news costs little."""

from __future__ import annotations

from dataclasses import dataclass

from farmd.cluster.protocol.memory.peers import Peer
from farmd.cluster.protocol.values.messages import Heartbeat
from farmd.cluster.protocol.values.settings import FAR_NS, NEVER_NS
from farmd.model.cluster.nodes import NodeId


@dataclass(frozen=True, slots=True)
class NodeRest:
    """The heartbeat and peers that a resting node, which has nothing to decide, keeps repeating (`resting`)."""

    heartbeat: Heartbeat
    heard: tuple[Peer, ...]
    """The peers that `heartbeat` names, in its order."""
    direct: tuple[Peer, ...]
    """The peers in `heard` that send this node every heartbeat."""


@dataclass(slots=True)
class BeatPace:
    """The state of this node's heartbeat sending: repeats, spared peers, extra heartbeats. See `beating`."""

    last_full: Heartbeat | None = None
    """The last heartbeat that was sent in full at its regular time."""
    repeats: int = 0
    """How often it has been repeated since."""
    spared: frozenset[NodeId] = frozenset()
    """The peers with which this node exchanges heartbeats only now and then."""
    astray: frozenset[NodeId] = frozenset()
    """The peers that get broadcast frames."""
    starved_until_ns: int = NEVER_NS
    extra_ns: int = FAR_NS
    """When the next extra heartbeat is due (`hurrying`)."""
    is_overloaded: bool = False
    rest: NodeRest | None = None
