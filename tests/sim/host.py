# SPDX-License-Identifier: Apache-2.0
"""One simulated server: a clock that runs a little wrong, a kernel that outlives its engine, and the engine's core."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from farmd.cluster.protocol.core import Node
from farmd.cluster.protocol.values.messages import ClusterMessage
from farmd.cluster.protocol.values.settings import Overrides, Settings
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import NO_CONFIG, ConfigId, VoterSet

MILLION = 1_000_000


@dataclass(slots=True)
class Clock:
    """Local time = offset + true time, running `ppm` millionths too fast."""

    offset_ns: int
    ppm: int

    def local(self, true_ns: int) -> int:
        return self.offset_ns + true_ns + true_ns * self.ppm // MILLION

    def true(self, local_ns: int) -> int:
        """The first true time at which this clock shows `local_ns` or more."""
        return -(-(local_ns - self.offset_ns) * MILLION // (MILLION + self.ppm))


class Service(NamedTuple):
    """How clients of one port are placed: by the buckets of `group`, counted in one of many ways; 0: not served."""

    group: int
    way: int


@dataclass(slots=True)
class Host:
    """What is left when the engine crashes is the kernel: `bitmaps` and `deadline_ns` (true time)."""

    id: NodeId
    clock: Clock
    bitmaps: tuple[Bitmaps, ...]
    deadline_ns: int = 0
    node: Node | None = None
    boots: int = 0
    wake_ns: int = 0
    """True time of the wake-up that counts; others in the queue are stale."""
    stalled_until_ns: int = 0
    stalled_since_ns: int = 0
    backlog: list[tuple[NodeId, ClusterMessage | bytes]] = field(default_factory=list)
    dozed: list[tuple[NodeId, ClusterMessage | bytes, int]] = field(default_factory=list)
    """Routine datagrams that have not woken the engine, with the true times of their arrival."""
    postponed: list[object] = field(default_factory=list)
    """Commands that a stall cut off."""
    halted: bool = False
    files: dict[ConfigId, Settings] = field(default_factory=dict)
    """On disk: farm.toml as it was and as it is."""
    writing: VoterSet | None = None
    voter_set: VoterSet | None = None
    """On disk: the last `Remember`."""
    overrides: Overrides = field(default_factory=Overrides)
    """On disk: what the last started view said of nodes. Few tests have it."""
    active: ConfigId = NO_CONFIG
    """In the kernel: by which tables the filter goes."""
    tables: set[ConfigId] = field(default_factory=set)
    """In the kernel: the tables that it has."""
    services: tuple[Service, ...] = ()
    """In the kernel: how its tables place the clients of each group."""

    def own(self, group: int) -> int:
        """Buckets that the filter accepts while the lease lasts. A group that the engine did not write is closed."""
        return self.bitmaps[group].own if group < len(self.bitmaps) else 0

    def claims(self, group: int) -> int:
        """Buckets whose clients may get an answer while the lease lasts."""
        return self.bitmaps[group].claims if group < len(self.bitmaps) else 0

    def open_bitmaps(self, true_ns: int) -> tuple[int, ...] | None:
        """What the filter accepts at this instant."""
        if self.deadline_ns <= true_ns:
            return None
        return tuple(bitmaps.own for bitmaps in self.bitmaps)
