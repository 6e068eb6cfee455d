# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/cluster/engine/test_process.py` shares with other tests."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

from farmd.base.net.rpc import Line
from farmd.cluster.engine.config_store import EngineStart
from farmd.cluster.engine.filter_controls import FilterControls
from farmd.cluster.engine.net.transport import Transport
from farmd.cluster.engine.process import Engine
from farmd.cluster.filter.bitmaps import KernelBitmaps
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.buckets import ALL_BUCKETS
from farmd.model.cluster.nodes import BootId
from farmd.model.cluster.view import Ballot, VoterSet
from tests.unit import farms


class Filter(KernelBitmaps):
    """The maps as a filter would read them, and whether the lease was ever closed since `watch()`."""

    def __init__(self) -> None:
        self.bitmaps: dict[int, Bitmaps] = {}
        self.deadline_ns = 0
        self.closings = 0

    def write(self, group: int, bitmaps: Bitmaps) -> None:
        self.bitmaps[group] = bitmaps

    def enable_forwarding(self) -> None:
        raise AssertionError("no farm.toml here is of delivery directed")

    def renew(self, deadline_boot_ns: int) -> None:
        self.closings += deadline_boot_ns == 0
        self.deadline_ns = deadline_boot_ns

    def accepts_everything(self) -> bool:
        return self.deadline_ns > 0 and all(self.bitmaps[group].own == ALL_BUCKETS for group in (0, 1))


def alone(folder: Path) -> FarmConfig:
    farm = farms.config(folder)
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    me = replace(farm.me, addresses=(ip_address("127.0.0.1"),))
    return replace(farm, me=me, members=(me,), voters=frozenset({me.id}), port=port, interfaces=())


def before(config: FarmConfig) -> VoterSet:
    """That of a farm that has been before: there is no daemon here that would write the first list of voters."""
    return VoterSet(Ballot(1, config.me.id, BootId(1)), (config.voters,))


def engine_of(config: FarmConfig, filter_: Filter, transport: Transport) -> Engine:
    return Engine(config, KeyRing.new(), FilterControls(filter_), transport, EngineStart(voter_set=before(config)))


@asynccontextmanager
async def running(config: FarmConfig, filter_: Filter) -> AsyncIterator[Engine]:
    engine = engine_of(config, filter_, Transport(config))
    task = asyncio.create_task(engine.run())
    try:
        yield engine
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def connected(config: FarmConfig) -> tuple[Line, asyncio.Task[None]]:
    """A daemon's line to the engine, and the task that reads it."""
    link = await Line.connect(config.engine_socket, "the engine")
    assert link is not None
    return link, asyncio.create_task(link.listen(lambda _: None))


async def until(condition: Callable[[], bool], timeout_s: float = 20) -> bool:
    for _ in range(int(timeout_s * 100)):
        if condition():
            return True
        await asyncio.sleep(0.01)
    return False
