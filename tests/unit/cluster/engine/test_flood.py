# SPDX-License-Identifier: Apache-2.0
"""Rubbish on the membership's port: what comes from no member costs the engine nothing, the rest a bounded time."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from farmd.base.net.codec import from_json
from farmd.base.net.rpc import Line
from farmd.cluster.engine.net.receiver import Budget, Receiver
from farmd.cluster.engine.net.source_filter import accept_numbered
from farmd.cluster.engine.net.transport import Transport
from farmd.cluster.engine.net.wire import HEADER, MAGIC, DropReason, Frame, cluster_id
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.engine.settings.engine_config import Endpoints
from farmd.cluster.protocol.values.messages import Fetch
from farmd.config.farm import reader
from tests.support.cluster.wire import A, B, channel, meet, opened
from tests.unit.alone import write_farm
from tests.unit.namespaces import Namespace

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]

NODE, PEER, STRANGER = "10.77.0.11", "10.77.0.12", "10.77.0.99"
FLOOD = """
import socket, sys, time
source, port, datagram, seconds = sys.argv[1], int(sys.argv[2]), bytes.fromhex(sys.argv[3]), float(sys.argv[4])
own = socket.socket(type=socket.SOCK_DGRAM)
own.bind((source, port))
own.connect(("10.77.0.11", port))
end = time.monotonic() + seconds
while time.monotonic() < end:
    for _ in range(1000):
        try:
            own.send(datagram)
        except OSError:
            pass
"""


class Target:
    """An engine whose one peer is somebody else's toy."""

    def __init__(self, folder: Path, node: Namespace, wire: Namespace) -> None:
        path = write_farm(folder, peers=[PEER])
        self.config = reader.load(path)
        self._wire = wire
        command = [sys.executable, "-P", "-m", "farmd.cluster.engine.process", "--config", str(path)]
        self.process = node.run(subprocess.Popen, command)

    def report(self) -> EngineReport:
        async def ask() -> EngineReport:
            async with asyncio.timeout(30):
                while (link := await Line.connect(self.config.engine_socket, "the engine")) is None:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            listener = asyncio.create_task(link.listen(lambda _: None))
            answer = await link.ask("report", within_s=20)
            link.close()
            await listener
            return from_json(EngineReport, answer["report"])

        return asyncio.run(ask())

    def flood(self, source: str, seconds: float) -> float:
        """Send as much as goes, for some other incarnation each time; the share of a CPU that the engine took."""
        header = HEADER.pack(MAGIC, 1, Frame.MESSAGE, 1, cluster_id(self.config.farm), 4711, 1)
        datagram = (header + bytes(200)).hex()
        command = [sys.executable, "-c", FLOOD, source, str(self.config.port), datagram, str(seconds)]
        began_s, cpu_s = time.monotonic(), self._cpu_s()
        self._wire.run(subprocess.run, command, check=True)
        return (self._cpu_s() - cpu_s) / (time.monotonic() - began_s)

    def _cpu_s(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Target]:
    with Namespace() as node, Namespace() as wire:
        wire.wire("eth0", node, "eth0")
        node.ip(f"address add {NODE}/24 dev eth0")
        for address in (PEER, STRANGER):
            wire.ip(f"address add {address}/24 dev eth0")
        made = Target(tmp_path, node, wire)
        try:
            made.report()
            yield made
        finally:
            made.process.kill()
            made.process.wait()


def test_what_comes_from_no_member_never_reaches_the_engine(target: Target) -> None:
    before = target.report().dropped
    assert target.flood(STRANGER, 2) < 0.2
    assert target.report().dropped == before


def test_rubbish_from_a_members_address_takes_a_bounded_time(target: Target) -> None:
    assert target.flood(PEER, 3) < 0.5
    report = target.report()
    assert report.dropped["forged"] > 0
    assert any(warning.kind.code == "heartbeat-flood" and PEER in warning.text for warning in report.warnings)


async def warnings_after(folder: Path, *, copies: int, strange_before: bool = False) -> tuple[str, ...]:
    """A peer's datagrams come in a rush, each of them for the second time."""
    config = reader.load(write_farm(folder))
    transport = Transport(config)
    places = [Endpoints(config.port, {A: ("127.0.0.1",), B: ("127.0.0.2",)})]
    transport.bind(places)
    transport.set_peers(places, (), frozenset())
    ours, theirs = channel(A, 11), channel(B, 22)
    meet(ours, theirs)
    waiting: list[bytes] = []
    with closing(transport), socket.socket(type=socket.SOCK_DGRAM) as peer:
        peer.bind(("127.0.0.2", 0))
        peer.connect(("127.0.0.1", config.port))

        def send_more() -> None:
            """After each read, so that the socket neither runs dry nor overflows."""
            for datagram in waiting[:64]:
                peer.send(datagram)
            del waiting[:64]

        receiver = Receiver(transport, ours, str, lambda: None, lambda *_: None, lambda *_: None, end=send_more)
        receiver.listen()
        if strange_before:
            peer.send(b"rubbish")
            async with asyncio.timeout(30):  # The quiet time begins when the rubbish is read, which may be late.
                while not ours.counters[DropReason.SHORT]:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            await asyncio.sleep(2.2)
            assert ours.counters[DropReason.SHORT] == 1
        waiting += [theirs.seal(Fetch())[0] for _ in range(copies)]
        opened(ours, waiting[-1])
        send_more()
        async with asyncio.timeout(30):
            while ours.counters[DropReason.DUPLICATE] < copies and not receiver.warnings():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        return receiver.warnings()


@pytest.mark.parametrize("strange_before", [False, True])
def test_what_peers_kept_while_a_cable_was_out_is_no_flood(tmp_path: Path, strange_before: bool) -> None:
    assert asyncio.run(warnings_after(tmp_path, copies=2000, strange_before=strange_before)) == ()


def test_copies_that_do_not_end_are_a_flood(tmp_path: Path) -> None:
    (warning,) = asyncio.run(warnings_after(tmp_path, copies=6000))
    assert "floods this node from the address 127.0.0.2" in warning.text


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_in_a_flood_only_the_numbers_that_come_next_are_heard(address: str) -> None:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as own, socket.socket(family, socket.SOCK_DGRAM) as peer:
        own.bind((address, 0))
        accept_numbered(own, {7 << 40 | 5, 9 << 40 | 0xFF000005})
        for number in (7 << 40 | 6, 9 << 40, 9 << 40 | 0xFF000005):
            peer.sendto(HEADER.pack(MAGIC, 1, Frame.MESSAGE, 1, 0, 4711, number), own.getsockname())
        own.settimeout(10)
        assert HEADER.unpack(own.recv(100))[6] == 9 << 40 | 0xFF000005


@pytest.mark.parametrize("waiting", [1, 8, 64])
def test_the_budget_gives_rubbish_a_quarter_of_the_time(waiting: int) -> None:
    budget, now_ns, busy_ns = Budget(0), 0, 0
    while now_ns < 10**9:
        took_ns = waiting * 8_500
        now_ns += took_ns + 30_000
        busy_ns += took_ns + 30_000
        now_ns += budget.rest_ns(now_ns, took_ns, 1.0)
    assert 0.2 < busy_ns / now_ns < 0.26


def test_second_copies_of_63_peers_heartbeats_make_nobody_rest() -> None:
    budget = Budget(0)
    assert not any(budget.rest_ns(beat * 100_000_000, 63 * 4_000, 1.0) for beat in range(1, 100))
