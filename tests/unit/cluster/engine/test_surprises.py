# SPDX-License-Identifier: Apache-2.0
"""What may go wrong in the engine ends the engine, or nothing: it never goes on behind what its peers were told."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.engine import RESTORED_FROM_SNAPSHOT
from farmd.base.net.codec import from_json
from farmd.base.net.rpc import Line, LineServer
from farmd.cluster.engine import process as engine_room
from farmd.cluster.engine.net.transport import Transport
from farmd.cluster.engine.net.wire import HEADER, MAX_DATAGRAM, Channel, Dropped
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.core import Node
from farmd.cluster.protocol.values.messages import Fetch
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import Member
from farmd.model.cluster.bitmaps import CLOSED
from farmd.model.cluster.nodes import BootId, NodeId, Role
from tests.raising import raises_kind
from tests.support.cluster.process import Filter, alone, connected, engine_of, until
from tests.support.cluster.surprises import (
    engine,
)
from tests.support.cluster.wire import RING, SECOND, meet, opened
from tests.unit.alone import write_farm

pytestmark = pytest.mark.timeout(60)


async def serves(path: Path) -> bool:
    """Whether the engine that listens at `path` comes to serve every bucket, and goes on."""
    link = None
    async with asyncio.timeout(30):
        while link is None:
            await asyncio.sleep(0.05)
            link = await Line.connect(path, "the engine")
        listener = asyncio.create_task(link.listen(lambda _: None))
        await asyncio.sleep(3)  # longer than the restart wait and a lease
        report = from_json(EngineReport, (await link.ask("report"))["report"])
        link.close()
        await listener
    return report.deadline_ns > report.at_ns and all(bitmaps.own for bitmaps in report.bitmaps)


def full_pipe() -> int:
    """The end that takes no byte more; nobody reads the other one."""
    _, end = os.pipe()
    os.set_blocking(end, False)
    try:
        while True:
            os.write(end, bytes(4096))
    except BlockingIOError:
        os.set_blocking(end, True)
    return end


@pytest.mark.parametrize("output", ["a full disk", "a reader that hangs"])
def test_an_engine_that_cannot_log_serves(output: str, tmp_path: Path) -> None:
    end = os.open("/dev/full", os.O_WRONLY) if output == "a full disk" else full_pipe()
    with engine(write_farm(tmp_path), end):
        os.close(end)
        assert asyncio.run(serves(tmp_path / "engine.sock"))


class Breaks:
    """Fails once, at the call that `left` counts down to."""

    def __init__(self, call: Callable[..., None]) -> None:
        self._call = call
        self.left = 0

    def __call__(self, *arguments: Any, **how: Any) -> None:
        self.left -= 1
        if self.left == 0:
            raise RuntimeError("a surprise")
        self._call(*arguments, **how)


@pytest.mark.parametrize("what", ["planes", "lease", "send", "events", "request"])
def test_a_command_that_fails_closes_the_filter_and_ends_the_engine(
    what: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine_room, "go_realtime", tuple)
    monkeypatch.setattr(engine_room, "service_interfaces", lambda _: ())
    filter_ = Filter()
    config = alone(tmp_path)
    transport = Transport(config)
    place, name = {
        "planes": (filter_, "write"),
        "lease": (filter_, "renew"),
        "send": (transport, "send"),
        "events": (LineServer, "publish"),
        "request": (Node, "request"),
    }[what]
    breaks = Breaks(getattr(place, name))
    monkeypatch.setattr(place, name, lambda *arguments, **how: breaks(*arguments, **how))

    async def scene() -> None:
        running = asyncio.create_task(engine_of(config, filter_, transport).run())
        assert await until(filter_.accepts_everything)
        link, listener = await connected(config)
        breaks.left = 1
        with suppress(FarmError):
            await link.ask("request", kind="weight", member=0, weight=50, group=None)
            await link.ask("request", kind="leave")
        with pytest.raises(RuntimeError, match="a surprise"):
            await asyncio.wait_for(running, 10)
        await listener

    asyncio.run(scene())
    assert filter_.deadline_ns == 0
    assert set(filter_.bitmaps.values()) == {CLOSED}


def test_an_engine_that_was_restored_from_a_snapshot_closes_the_filter_and_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its peer has heard what it said between the snapshot and the restore."""
    monkeypatch.setattr(engine_room, "go_realtime", tuple)
    monkeypatch.setattr(engine_room, "service_interfaces", lambda _: ())
    monkeypatch.setattr(KeyRing, "new", lambda: RING)
    filter_, config = Filter(), alone(tmp_path)
    other = Member(NodeId(1), "node2", Role.NODE, (ip_address("127.0.0.2"),), 100)
    config = replace(config, members=(config.me, other))
    both = frozenset({config.me.id, other.id})

    async def scene(wire: socket.socket) -> None:
        running = asyncio.create_task(engine_of(config, filter_, Transport(config)).run())
        assert await until(filter_.accepts_everything)
        old, source = wire.recvfrom(MAX_DATAGRAM)
        later = Channel(RING, config.farm, config.me.id, BootId(HEADER.unpack_from(old)[5]), both)
        peer = Channel(RING, config.farm, other.id, BootId(22), both)
        meet(peer, later)
        for _ in range(2000):
            opened(peer, later.seal(Fetch())[0])
        told = peer.open(old, SECOND)
        assert isinstance(told, Dropped)
        assert told.reply is not None
        while not running.done():  # After a stall the engine throws away what waits in its sockets.
            wire.sendto(told.reply, source)
            await asyncio.sleep(0.1)
        await running

    with socket.socket(type=socket.SOCK_DGRAM) as wire:
        wire.bind(("127.0.0.2", config.port))
        wire.settimeout(10)
        with raises_kind(RESTORED_FROM_SNAPSHOT):
            asyncio.run(asyncio.wait_for(scene(wire), 30))
    assert filter_.deadline_ns == 0
    assert set(filter_.bitmaps.values()) == {CLOSED}
