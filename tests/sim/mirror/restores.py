# SPDX-License-Identifier: Apache-2.0
"""The fault that a server is restored from a snapshot: its disks, or its disks and its memory."""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING

from farmd.mirror.protocol.events import PeerLost
from farmd.mirror.protocol.state import MirrorPhase
from tests.sim.mirror.agent import BOUNDS
from tests.sim.mirror.datapath import SimDataPath
from tests.sim.mirror.world import Host

if TYPE_CHECKING:
    from tests.sim.mirror.storm import History

_ON_DISK = ("disk", "record", "journal", "marks", "register", "before", "half_synced", "repairing")


class Snapshot:
    """All that a server has at one moment. `with_memory` needs a moment in which its agent has no work."""

    def __init__(self, host: Host, *, with_memory: bool = False) -> None:
        self._host = host
        self._files = copy.deepcopy({name: getattr(host, name) for name in _ON_DISK})
        self._core = copy.deepcopy(host.core) if with_memory else None
        self._server_boot = host.server_boot

    def restore(self) -> None:
        """Put the server back. With its memory it runs on at once, and finds its connection dead."""
        host, world = self._host, self._host.world
        world.crash(host, power=True)
        for name, value in self._files.items():
            setattr(host, name, value)
        host.was_restored = True
        world.counts["restores"] += 1
        if self._core is None:
            host.disk.power_loss(world.random)
            host.server_boot += 1
            return
        host.core, host.server_boot, host.boot = self._core, self._server_boot, host.boot + 1
        host.data_path, host.connects = SimDataPath(host), True
        host.data_path.gate = self._core.status().gate
        if self._core.phase is MirrorPhase.PRIMARY:
            host.data_path.mount(BOUNDS[0])
        if (session := self._core._state.session) is not None:
            host.tell(PeerLost(session))


def is_idle(host: Host) -> bool:
    return not (host.commands or host.inbox) and host.core is not None and host.core.record.claim is None


def let_seconds_pass(history: History) -> None:
    """Applications write, and the nodes then run for as long as a mark needs to reach the peer and the register."""
    world = history.world
    before, world.busy = world.counts["acknowledged"], True
    history.run(lambda: world.counts["acknowledged"] > before + 5, "nothing is written")
    world.busy = False
    history.run(history.is_resting, "the nodes do not come to rest")


def restore_between_storms(history: History) -> None:
    """Take a snapshot at any moment of a storm, and restore it before the next. The other node may lose power then."""
    world, rng = history.world, history.random
    host = rng.choice(history.hosts)
    # Without a shared register, nothing can stop a node that still remembers being primary.
    with_memory = not world.operator and rng.random() < 0.3
    if with_memory:
        history.run(lambda: is_idle(host), "the agent has work")
    else:
        history.storm(rng.randrange(200))
    snapshot = Snapshot(host, with_memory=with_memory)
    history.storm(rng.randrange(60))
    history.settle()
    let_seconds_pass(history)
    history.settle()
    history.run(history.is_resting, "the nodes do not come to rest")
    if rng.random() < 0.6:
        world.crash(world.other(host), power=True)
    snapshot.restore()
    world.power_on(host)
