# SPDX-License-Identifier: Apache-2.0
"""An engine whose daemon does not come back gives its clients away, and leaves if the farm can do without its vote."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import MagicMock, Mock

import pytest

from farmd.base.clock import boot_ns
from farmd.base.findings.catalogue.traffic import FILTER_LOST
from farmd.cluster.engine import process as engine_room
from farmd.cluster.engine import unattended
from farmd.cluster.engine.config_store import EngineStart
from farmd.cluster.engine.filter_controls import FilterControls
from farmd.cluster.engine.kernel.announcer import Whereabouts
from farmd.cluster.engine.net.transport import Transport
from farmd.cluster.engine.process import Engine
from farmd.cluster.filter import waiting
from farmd.cluster.protocol.values.commands import NodeStatus
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.daemon.policy.traffic import traffic_findings
from farmd.host.net.routes import KernelWay
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import VoterSet
from farmd.model.network.rules import MAX_VIPS
from tests.support.cluster.process import Filter, alone, before, connected, engine_of, running, until
from tests.unit import farms

pytestmark = pytest.mark.timeout(60)


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine_room, "go_realtime", tuple)
    monkeypatch.setattr(engine_room, "service_interfaces", lambda _: ())
    monkeypatch.setattr(unattended, "DEPUTY_S", 0.1)
    monkeypatch.setattr(unattended, "HANG_S", 0.2)
    monkeypatch.setattr(unattended, "GRACE_S", 0.3)
    monkeypatch.setattr(unattended, "FAREWELL_S", 0.3)


def gives_away(engine: Engine) -> bool:
    """It says so of every group."""
    (me,) = engine._node.status(boot_ns()).peers
    return set(me.unavailable) == {Unavailability.UNATTENDED}


async def test_it_serves_on_if_nobody_else_can(tmp_path: Path) -> None:
    """Daemons may be gone on all servers, for example after an upgrade of Python."""
    filter_ = Filter()

    async with running(alone(tmp_path), filter_) as engine:
        assert await until(lambda: gives_away(engine))
        assert await until(filter_.accepts_everything)
        await asyncio.sleep(1)
        assert filter_.accepts_everything()


@pytest.mark.parametrize(
    ("orphans", "silent", "leaves"),
    [
        ((0,), (), True),
        ((0, 1), (), False),  # The third one would have no majority left.
        ((0, 1, 2), (), False),
        ((0,), (1,), False),
    ],
)
def test_it_leaves_only_if_the_others_are_a_majority(
    orphans: tuple[int, ...], silent: tuple[int, ...], leaves: bool
) -> None:
    peers = [
        SimpleNamespace(
            node=NodeId(node),
            state=MemberState.FAILED if node in silent else MemberState.UP,
            unavailable=bytes([Unavailability.UNATTENDED] * (node in orphans)),
        )
        for node in range(3)
    ]
    view = replace(farms.view(), voter_set=VoterSet(farms.view().ballot, (frozenset(farms.NODES),)))
    assert unattended.is_spared(cast(NodeStatus, SimpleNamespace(peers=peers, view=view))) is leaves


async def test_a_daemon_that_hangs_is_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unattended, "GRACE_S", 1000.0)
    filter_ = Filter()

    config = alone(tmp_path)
    engine = engine_of(config, filter_, Transport(config))
    task = asyncio.create_task(engine.run())
    assert await until(config.engine_socket.exists)
    link, listener = await connected(config)
    await link.ask("pulse")
    assert not gives_away(engine)
    assert await until(lambda: gives_away(engine)), "its line is open, and it asks nothing"
    task.cancel()
    await asyncio.gather(task, listener, return_exceptions=True)


async def test_a_daemon_that_begins_again_and_again_and_fails_is_none(tmp_path: Path) -> None:
    filter_ = Filter()

    async with running(config := alone(tmp_path), filter_) as engine:
        assert await until(config.engine_socket.exists)
        for _ in range(100):
            link, listener = await connected(config)
            await link.ask("withdraw")
            link.close()
            await listener
            if gives_away(engine):
                break
            await asyncio.sleep(0.1)
        assert gives_away(engine)


async def test_it_serves_on_when_a_daemon_comes_back(tmp_path: Path) -> None:
    filter_ = Filter()

    config = alone(tmp_path)
    engine = engine_of(config, filter_, Transport(config))
    task = asyncio.create_task(engine.run())
    assert await until(lambda: gives_away(engine))
    link, listener = await connected(config)
    for _ in range(10):
        await link.ask("pulse")
        assert not gives_away(engine)
        await asyncio.sleep(0.1)
    assert not task.done()
    task.cancel()
    await asyncio.gather(task, listener, return_exceptions=True)


@pytest.mark.parametrize("comes_late", [True, False])
@pytest.mark.parametrize("is_lost", [True, False], ids=["pins are gone", "upgrade"])
async def test_only_the_successor_takes_clients_if_the_filter_was_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_lost: bool, comes_late: bool
) -> None:
    monkeypatch.setattr(unattended, "DEPUTY_S", 1000.0)
    waiting.folder(tmp_path).mkdir()
    if not is_lost:
        (tmp_path / "planes").touch()

    config, ring, filter_ = alone(tmp_path), KeyRing.new(), Filter()
    controls = FilterControls(filter_, is_displaced=lambda: waiting.is_displaced(tmp_path))
    start = EngineStart(voter_set=before(config))
    engine = Engine(config, ring, controls, Transport(config), start)
    task = asyncio.create_task(engine.run())
    assert await until(filter_.accepts_everything)
    if comes_late:
        engine._unattended._drain_unattended()
    engine._dispatch_call("pulse", {})
    assert gives_away(engine) is is_lost
    assert any(map(FILTER_LOST.matches, traffic_findings(config, engine._report(boot_ns())))) is is_lost
    handover = engine._node.export_state()
    assert handover is not None
    assert handover["hindrances"] == [], "the successor would never lift them"
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@pytest.mark.parametrize("has_database", [True, False])
async def test_it_stays_where_a_database_runs(
    tmp_path: Path, has_database: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No daemon could hand it over, so nobody would serve it."""
    monkeypatch.setattr(unattended, "is_spared", lambda _: True)
    monkeypatch.setattr(FarmConfig, "replicas", {1: frozenset({1, 2})} if has_database else {})
    filter_ = Filter()

    config = alone(tmp_path)
    engine = engine_of(config, filter_, Transport(config))
    task = asyncio.create_task(engine.run())
    assert await until(lambda: gives_away(engine))
    await asyncio.sleep(1)
    assert task.done() is not has_database
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@pytest.mark.parametrize(
    ("had", "is_urgent"),
    [(farms.VIP4, True), (farms.VIP6, False), (ip_address("192.0.2.1"), False)],
    ids=["a VIP has vanished", "a VIP is newer than the last daemon", "a VIP is retired"],
)
async def test_it_waits_for_no_daemon_once_a_vip_has_vanished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, had: object, is_urgent: bool
) -> None:
    for name, seconds in (("HANG_S", 1000.0), ("GRACE_S", 1000.0), ("_POLL_S", 0.05)):
        monkeypatch.setattr(unattended, name, seconds)
    there = {farms.VIP4, farms.VIP6, had}
    monkeypatch.setattr(unattended, "way", lambda vip: KernelWay.LOCAL if vip in there else KernelWay.NEIGHBOUR)
    filter_ = Filter()

    async with running(alone(tmp_path), filter_) as engine:
        assert await until(filter_.accepts_everything)
        engine._dispatch_call("service", {"vips": [str(had)], "interfaces": [], "mac": ""})
        await asyncio.sleep(0.3)
        assert not gives_away(engine)
        there.intersection_update({farms.VIP6})
        await asyncio.sleep(0.3)
        assert gives_away(engine) is is_urgent


@pytest.mark.parametrize("case", ["vanishes", "never came", "is retired", "loses its route", "cannot be looked for"])
async def test_it_is_unfit_while_a_daemon_talks_and_does_not_put_a_vip_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    for name, seconds in (("DEPUTY_S", 1000.0), ("_POLL_S", 0.02)):
        monkeypatch.setattr(unattended, name, seconds)
    vip = ip_address("192.0.2.1") if case == "is retired" else farms.VIP4
    there = set() if case == "never came" else {vip}

    def way(to: object) -> KernelWay:
        if not there and case == "cannot be looked for":
            raise OSError(24, "Too many open files")
        return KernelWay.LOCAL if to in there else KernelWay.NEIGHBOUR

    monkeypatch.setattr(unattended, "way", way)
    monkeypatch.setattr(unattended, "places", lambda: dict.fromkeys({vip} if case == "loses its route" else there))

    config, filter_ = alone(tmp_path), Filter()
    engine = engine_of(config, filter_, Transport(config))
    task = asyncio.create_task(engine.run())

    def is_unfit() -> bool:
        return engine._node.status(boot_ns()).peers[0].state is MemberState.UNFIT

    assert await until(filter_.accepts_everything)
    engine._dispatch_call("service", {"vips": [str(vip)], "interfaces": [], "mac": ""})
    there.clear()
    if case == "vanishes":
        assert await until(is_unfit)
        there.add(vip)
        assert await until(lambda: not is_unfit())
    else:
        await asyncio.sleep(1)
        assert not is_unfit()
    assert not task.done()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_it_asks_for_many_vips_by_turns_and_misses_none(monkeypatch: pytest.MonkeyPatch) -> None:
    vips = [ip_address("10.9.0.0") + number for number in range(MAX_VIPS)]
    there = set(vips)
    way = Mock(side_effect=lambda vip: KernelWay.LOCAL if vip in there else KernelWay.NEIGHBOUR)
    monkeypatch.setattr(unattended, "way", way)
    monkeypatch.setattr(unattended, "places", lambda: dict.fromkeys(there))
    node, config = Mock(), Mock(rules=[Mock(vip=vip) for vip in vips])
    config.settings.timing.slack = 1

    watch = unattended.Unattended(Mock(), node, NodeId(0), {node.view.config_id: config}, Mock(), Mock(), Mock())

    def lacks_after(looks: int) -> bool:
        for _ in range(looks):
            way.reset_mock()
            watch._poll_again()
            assert way.call_count <= 64
        return watch.lacks_vip

    watch.expected = Whereabouts(tuple(vips), (), None)
    assert not lacks_after(3)
    there.remove(vips[-1])
    assert lacks_after(8)
    there.add(vips[-1])
    assert not lacks_after(1)


async def test_new_clients_go_elsewhere_if_the_mac_address_changes_while_no_daemon_runs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The filter hands their frames to the old address, so the kernel drops them."""
    macs, server, tell = {"eth0": b"first!"}, Mock(is_called=True), Mock()
    monkeypatch.setattr(unattended, "own_macs", lambda _: dict(macs))

    watch = unattended.Unattended(server, MagicMock(), NodeId(0), {}, Mock(), Mock(), tell)
    watch.expected = Whereabouts((), ("eth0",), None)
    macs["eth0"] = b"second"
    watch._poll_again()
    server.is_called = False
    watch._deputize()
    tell.assert_not_called()
    macs["eth0"] = b"third!"
    watch._poll_again()
    assert "eth0 has a different MAC address" in tell.call_args.args[0].text


@pytest.mark.parametrize("hangs", [True, False])
def test_a_daemon_that_was_stopped_makes_no_later_wait_longer(*, hangs: bool) -> None:
    node, mark_unavailable = Mock(), Mock()
    node.status.return_value.bitmaps = [Mock()]
    unattended.Unattended(
        Mock(is_called=hangs), node, NodeId(0), {}, mark_unavailable, Mock(), Mock()
    )._mark_all_groups(True)
    mark_unavailable.assert_called_once_with(0, Unavailability.UNATTENDED, True, is_commanded=not hangs)


def test_a_signal_makes_the_deputy_write_nothing() -> None:
    """At a shutdown systemd sends SIGTERM to the engine and to its deputy, which has closed the loop's descriptors."""
    code = """
import asyncio, os, signal
from farmd.cluster.engine.deputy import Deputy

def work():
    signal.raise_signal(signal.SIGTERM)
    print("it goes on", flush=True)

async def engine():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print)
    Deputy(work).begin()
    os.wait()

asyncio.run(engine())
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    assert (done.stdout, done.stderr) == ("it goes on\n", "")
