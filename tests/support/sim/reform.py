# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/sim/test_reform.py` shares with other tests."""

from __future__ import annotations

import random
from dataclasses import dataclass
from functools import cache

from farmd.model.cluster.buckets import BUCKETS
from farmd.model.cluster.nodes import NodeId
from tests.sim.world import MS, World


@cache
def bucket(way: int, client: int) -> int:
    """Where a client is placed."""
    return random.Random(way * 1_000_003 + client).randrange(BUCKETS)


@dataclass
class Watch:
    """Connections to the first service that are there at the beginning, looked at with the eyes of their clients."""

    world: World
    homes: dict[int, NodeId]
    cut: set[int]
    reset: set[int]
    dark_ns: int = 0
    darkest_ns: int = 0

    @classmethod
    def begin(cls, world: World, clients: int = 50) -> Watch:
        homes = {}
        for client in range(clients):
            for host in world.hosts.values():
                if (
                    host.services
                    and host.bitmaps[host.services[0].group].own >> bucket(host.services[0].way, client) & 1
                ):
                    homes[client] = host.id
        assert len(homes) == clients
        return cls(world, homes, set(), set())

    def run(self, for_ns: int, step_ns: int = MS) -> None:
        """Look again and again: segments must reach the socket, nobody else may answer them, new clients be served."""
        end_ns = self.world.now_ns + for_ns
        while self.world.now_ns < end_ns:
            self.world.run(self.world.now_ns + step_ns)
            self.poll(step_ns)

    def poll(self, step_ns: int) -> None:
        new = 0
        for host in self.world.hosts.values():
            if not host.services or host.deadline_ns <= self.world.now_ns:
                self.cut |= {client for client, home in self.homes.items() if home == host.id}
                continue
            group, way = host.services[0]
            bitmaps = host.bitmaps[group]
            for client, home in self.homes.items():
                bit = 1 << bucket(way, client)
                new += bool(bitmaps.own & bit)
                if home == host.id and not bitmaps.claims & bit:
                    self.cut.add(client)
                elif home != host.id and bitmaps.own & ~bitmaps.fresh & bit:
                    self.reset.add(client)
        self.dark_ns = 0 if new == len(self.homes) else self.dark_ns + step_ns
        self.darkest_ns = max(self.darkest_ns, self.dark_ns)
