# SPDX-License-Identifier: Apache-2.0
"""The engine's shell around the core: what a suspend does to the filter. A farm of one node, on loopback."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from farmd.base.clock import boot_ns
from farmd.cluster.engine import process as engine_room
from farmd.cluster.engine.calls import OfferConfigs
from farmd.cluster.engine.net.transport import Transport
from farmd.cluster.engine.process import Engine
from farmd.cluster.engine.settings.engine_config import EngineConfig
from farmd.cluster.protocol.values.commands import Event
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import Member
from farmd.model.cluster.bitmaps import CLOSED
from farmd.model.cluster.nodes import NodeId, Role
from tests.support.cluster.process import (
    Filter,
    alone,
    engine_of,
    running,
    until,
)

pytestmark = pytest.mark.timeout(60)


@pytest.mark.parametrize("slept_ms", [60, 400])
def test_a_node_that_slept_for_less_than_a_lease_serves_on(
    slept_ms: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept_ns = 0
    monkeypatch.setattr(engine_room, "go_realtime", tuple)
    monkeypatch.setattr(engine_room, "service_interfaces", lambda _: ())
    monkeypatch.setattr(engine_room, "suspended_ns", lambda: slept_ns)
    filter_ = Filter()

    async def scene() -> None:
        nonlocal slept_ns
        async with running(alone(tmp_path), filter_):
            assert await until(filter_.accepts_everything)
            filter_.closings = 0
            slept_ns = slept_ms * 1_000_000
            assert await until(lambda: filter_.closings > 0), "jiffies stood still: the lease in the kernel is too long"
            assert await until(filter_.accepts_everything), "the core never closed, so it never opens again"

    asyncio.run(scene())
    assert filter_.deadline_ns == 0
    assert set(filter_.bitmaps.values()) == {CLOSED}


async def test_a_pause_that_the_clock_has_missed_ends_the_lease(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses_ns: list[int] = []
    monkeypatch.setattr(engine_room, "go_realtime", tuple)
    monkeypatch.setattr(engine_room, "service_interfaces", lambda _: ())
    monkeypatch.setattr(engine_room, "watch_pauses", lambda: lambda: pauses_ns.pop() if pauses_ns else 0)
    filter_ = Filter()

    async with running(alone(tmp_path), filter_):
        assert await until(filter_.accepts_everything)
        filter_.closings = 0
        pauses_ns.append(5 * 10**9)
        assert await until(lambda: filter_.closings > 0)
        assert await until(filter_.accepts_everything), "a majority of one grants the next lease"


def test_an_engine_can_name_a_member_that_came_after_its_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It shall warn of frames for that member that go astray. KeyError used to end the engines of all servers."""
    monkeypatch.setattr(engine_room, "service_interfaces", lambda _: ())
    config = alone(tmp_path)
    ring = KeyRing.new()
    newcomer = Member(NodeId(5), "node6", Role.NODE, (ip_address("127.0.0.6"),), 100)
    grown = EngineConfig.of(replace(config, members=(config.me, newcomer)), ring.hash_key)
    transport = Transport(config)

    async def scene() -> None:
        engine = engine_of(config, Filter(), transport)
        engine._offer(1, OfferConfigs([grown], ring.render()))
        assert (engine._receiver._name(newcomer.id), engine._receiver._name(NodeId(9))) == ("node6", "node 9")

    asyncio.run(scene())
    transport.close()


def test_a_slow_start_is_no_stall_but_a_pause_after_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    late_ns = 0
    stalls_ms: list[int] = []

    def pause(seconds: int = 1000) -> tuple[str, ...]:
        nonlocal late_ns
        late_ns += seconds * 10**9
        return ()

    def tell(_: Engine, event: Event) -> None:
        if event.type == "engine.stalled" and (milliseconds := int(str(event.data["milliseconds"]))) >= 100_000:
            stalls_ms.append(milliseconds)  # A busy machine makes shorter ones.

    monkeypatch.setattr(engine_room, "go_realtime", pause)
    monkeypatch.setattr(engine_room, "service_interfaces", lambda _: ())
    monkeypatch.setattr(engine_room, "boot_ns", lambda: boot_ns() + late_ns)
    monkeypatch.setattr(Engine, "_emit", tell)

    async def scene() -> None:
        async with running(alone(tmp_path), Filter()) as engine:
            assert await until(lambda: late_ns > 0)
            pause(100)
            engine._wake()

    asyncio.run(scene())
    assert [milliseconds // 100_000 for milliseconds in stalls_ms] == [1]
