# SPDX-License-Identifier: Apache-2.0
"""The simulated network between the two nodes. Each session has two connections.

Messages travel over `CONTROL`, data and its answers over `STREAM`. Each connection keeps its order, but either may
overtake the other. Each may break alone, in one direction or both, and lose what was under way. Messages of an earlier
session may still arrive, under that session's number.
"""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass, field
from enum import IntEnum

from farmd.mirror.protocol.messages import MirrorMessage
from farmd.model.cluster.nodes import NodeId
from tests.sim.mirror.disk import Cell


class LinkBroken(Exception):
    """The peer is lost in the middle of a job."""


class Wire(IntEnum):
    """One of a session's two connections."""

    CONTROL = 0
    STREAM = 1


@dataclass(slots=True)
class Frame:
    """One frame. `seq` counts the sender's frames. The frames of a resync from the log have that of its `announce`."""

    kind: str
    seq: int = 0
    cells: dict[Cell, int] = field(default_factory=dict)
    message: MirrorMessage | None = None
    data: bytes = b""
    """A frame of a resync from the log, as the shipped code has encoded it."""

    @property
    def wire(self) -> Wire:
        return Wire.CONTROL if self.kind == "message" else Wire.STREAM


@dataclass(slots=True, eq=False)
class Way:
    """One direction of one connection."""

    queue: deque[Frame] = field(default_factory=deque)
    arrives: bool = True
    """Whether what is sent from now on arrives."""

    def cut(self, rng: random.Random, keep: float = 0.5) -> None:
        """Break this direction: frames under way are lost, the last first, until one is kept with the chance `keep`."""
        self.arrives = False
        while self.queue and rng.random() >= keep:
            self.queue.pop()


class Session:
    """The two connections between two nodes, until both nodes have given them up."""

    def __init__(self, number: int, names: tuple[NodeId, ...]) -> None:
        self.number = number
        self.ways = {name: (Way(), Way()) for name in names}
        """For each node, what travels to it, by `Wire`."""
        self.stream_over = False
        """The primary has ended its stream, as it does when it resigns. Messages still travel."""

    @property
    def whole(self) -> bool:
        """Whether everything that is sent arrives."""
        return all(way.arrives for ways in self.ways.values() for way in ways)

    @property
    def empty(self) -> bool:
        """Whether nothing is under way."""
        return not any(way.queue for ways in self.ways.values() for way in ways)
