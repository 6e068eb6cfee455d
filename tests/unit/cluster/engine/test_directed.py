# SPDX-License-Identifier: Apache-2.0
"""The engine's part in delivery `directed`: what the core orders, what nodes tell each other, what neighbours hear."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Iterator, Mapping
from dataclasses import replace
from ipaddress import IPv4Address
from types import SimpleNamespace
from typing import Any, cast

import pytest

from farmd.base.net.rpc import Line
from farmd.cluster.engine.kernel import announcer, directed
from farmd.cluster.engine.kernel.announcer import Announcer, Whereabouts
from farmd.cluster.engine.kernel.directed import Directed
from farmd.cluster.filter.routes import KernelRoutes
from farmd.cluster.protocol.core import Node
from farmd.cluster.protocol.serving import start_of
from farmd.cluster.protocol.values.binary import WireError
from farmd.cluster.protocol.values.commands import Announce, WriteRoutes
from farmd.cluster.protocol.values.messages import ClusterMessage, Macs, Promise, Propose, Start, decode, encode
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.host.launch import PlainProcesses
from farmd.model.cluster.buckets import ALL_BUCKETS, BUCKETS, NO_OWNERS, NOBODY
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.routes import following, holders
from farmd.model.cluster.view import ConfigId, View
from tests.support.cluster.process import Filter
from tests.unit import farms
from tests.unit.cluster.protocol.playbook import ALL, BOOTS, N0, N1, N2, VOTER_SET_FILE, Playbook, ballot, view

MAC1, MAC2 = bytes((2, 0, 0, 0, 0, 1)), bytes((2, 0, 0, 0, 0, 2))


class DirectedPlaybook(Playbook):
    """A node of a directed farm."""

    def __init__(self, me: NodeId = N2) -> None:
        super().__init__(me)
        settings = replace(self.node._state.settings, directed=True)
        self.node = Node(settings, BOOTS[me], self.now_ns, voter_set=VOTER_SET_FILE)

    def routes(self) -> list[WriteRoutes]:
        return [one for one in self.did if isinstance(one, WriteRoutes)]

    def announces(self) -> bool:
        return any(isinstance(one, Announce) for one in self.did)


def lose(play: Playbook, lost: NodeId, before: View) -> View:
    """The next view, without `lost`, is proposed by node 0."""
    after = view(2, ALL - {lost}, before)
    play.receive(N0, Propose(after, False, ()))
    play.receive(N0, Start(after.ballot, (0,)))
    return after


def test_routes_are_written_when_a_view_starts_and_not_before() -> None:
    play = DirectedPlaybook()
    play.serving()
    (written,) = play.routes()
    assert written == WriteRoutes(view(1).owners, (NO_OWNERS,))
    after = view(2, ALL - {N1}, view(1))
    play.receive(N0, Propose(after, False, ()))
    assert not play.routes()
    layers = holders(after.owners[0], {N0: view(1).share(0, N0) | after.share(0, N2)})
    play.receive(N0, Start(after.ballot, (0,), (layers,)))
    (written,) = play.routes()
    assert written == WriteRoutes(after.owners, (following(N2, after.owners[0], layers),))
    assert set(written.following[0]) == {0, 255}


def test_a_node_that_was_left_out_of_the_view_is_no_holder() -> None:
    """It answers the proposal over a second network, but the frames of clients do not reach it."""
    play = DirectedPlaybook()
    play.serving()
    after = view(2, ALL - {N1}, view(1))
    play.receive(N0, Propose(after, False, ()))
    promises = {node: Promise(after.ballot, True, (ALL_BUCKETS,)) for node in (N0, N1)}
    (layers,) = start_of(play.node._state, promises).holders
    assert {node for layer in layers for node in layer} == {N0, NOBODY}


def test_an_unfit_node_that_is_left_out_claims_no_connections() -> None:
    """Otherwise the new owners would drop the segments of its clients instead of resetting them."""
    play = Playbook()
    play.serving()
    play.node._state.unfit = True
    play.receive(N0, Propose(view(2, ALL - {N2}, view(1)), False, ()))
    assert [bitmaps.claims for bitmaps in play.node._state.bitmaps] == [0]


def test_other_farms_have_routes_for_a_delivery_that_comes() -> None:
    play = Playbook()
    play.serving()
    after = lose(play, N1, view(1))
    assert [one for one in play.did if isinstance(one, WriteRoutes)] == [WriteRoutes(after.owners, (NO_OWNERS,))]


def test_the_lowest_node_announces_another_delivery_once() -> None:
    for me, proposer in ((N0, N1), (N1, N0)):
        for before, now in ((False, True), (True, False)):
            play = DirectedPlaybook(me) if before else Playbook(me)
            play.serving()
            old = play.node._state.settings
            play.node.offer(play.now_ns, replace(old, config_id=ConfigId(8), directed=now), old)
            last = replace(view(2, previous=view(1, proposer=proposer), proposer=proposer), config_id=ConfigId(8))
            play.receive(proposer, Propose(last, False, ()))
            play.receive(proposer, Start(last.ballot, (0,)))
            assert any(isinstance(one, Announce) for one in play.did) == (me == N0)
            if now:
                play.receive(proposer, Propose(view(3, previous=last, proposer=proposer), False, ()))
                play.receive(proposer, Start(ballot(3, proposer), (0,)))
                assert not any(isinstance(one, Announce) for one in play.did)


def test_the_lowest_node_announces_the_first_view_of_any_farm() -> None:
    for me in (N0, N1):
        for play in (Playbook(me), DirectedPlaybook(me)):
            play.serving()
            assert any(isinstance(one, Announce) for one in play.did) == (me == N0)


def test_the_next_node_announces_a_loss() -> None:
    for lost, speaks in ((N1, True), (N0, False)):
        play = DirectedPlaybook()
        play.serving()
        assert not play.announces()
        lose(play, lost, view(1))
        assert play.announces() == (speaks and lost == N1)


def test_a_start_with_holders_comes_back_as_it_was() -> None:
    rng = random.Random(1)
    owners = bytes(rng.choice((0, 1, 2)) for _ in range(BUCKETS))
    layers = holders(owners, {N0: rng.getrandbits(BUCKETS), N1: rng.getrandbits(BUCKETS)})
    for groups in (1, 8, 9, 16):
        start = Start(ballot(7), (5,) * groups, (layers, (), layers[:1], *[()] * 13)[:groups])
        assert decode(encode(start)) == start
    plain = Start(ballot(7), (5,))
    assert encode(plain)[0] == 7, "other farms go on to speak as they did"
    assert encode(start)[0] == 10


def test_a_start_always_fits_into_a_datagram() -> None:
    rng = random.Random(4)
    noise = tuple(tuple(bytes(rng.choices(range(64), k=BUCKETS)) for _ in range(7)) for _ in range(16))
    encoded = encode(Start(ballot(7), (1,) * 16, noise))
    assert len(encoded) < 65_000
    shorter = decode(encoded)
    assert isinstance(shorter, Start)
    assert shorter.holders == tuple(layers[:1] for layers in noise)


@pytest.mark.parametrize("body", [b"", b"\x00", b"\x01\x08", b"\x11" + bytes(17), b"\x01\x01garbage"])
def test_a_damaged_start_with_holders_is_refused(body: bytes) -> None:
    head = encode(Start(ballot(7), (1,), ((bytes(BUCKETS),),)))[:14]
    with pytest.raises(WireError):
        decode(head + body)


def test_holders_must_be_nodes() -> None:
    with pytest.raises(WireError, match="cannot be"):
        decode(encode(Start(ballot(7), (1,), ((bytes([64]) * BUCKETS,),))))


def test_macs_come_back_as_they_were() -> None:
    for macs in ((), (MAC1,), (MAC1, MAC2) * 4):
        assert decode(encode(Macs(macs))) == Macs(macs)
    for damaged in (b"\x0b12345", b"\x0b" + bytes(54)):
        with pytest.raises(WireError):
            decode(damaged)


class Routes(KernelRoutes):
    """Stands in for the kernel's maps."""

    def __init__(self) -> None:
        self.macs: dict[tuple[int, NodeId], bytes] = {}
        self.reading_ttl: dict[NodeId, bool] = {}
        self.groups: dict[int, tuple[bytes, bytes]] = {}

    def write(self, group: int, owners: bytes, following: bytes) -> None:
        self.groups[group] = owners, following

    def write_mac(self, place: int, node: NodeId, mac: bytes, *, reads_ttl: bool = False) -> None:
        self.macs[place, node] = mac
        self.reading_ttl[node] = reads_ttl


@pytest.fixture
def ask() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as made:
        yield made


def test_nodes_learn_where_the_others_are(ask: socket.socket, monkeypatch: pytest.MonkeyPatch) -> None:
    bitmaps, routes, sent = Filter(), Routes(), list[tuple[ClusterMessage, NodeId | None]]()
    monkeypatch.setattr(directed, "mac_of", lambda name, _: {"eth0": MAC1, "eth1": MAC2}[name])

    def send(message: ClusterMessage, to: NodeId | None) -> None:
        sent.append((message, to))

    one = Directed(farms.config(), bitmaps, routes, ("eth0", "eth1"), ask, send)
    one.forget_routes()
    assert routes.groups == dict.fromkeys((0, 1), (NO_OWNERS, NO_OWNERS))
    one.learn(N1, Macs((MAC2, MAC1, MAC1)))
    assert routes.macs == {(0, N1): MAC2, (1, N1): MAC1}, "no more than there are interfaces"
    assert sent == [(Macs((MAC1, MAC2, directed.READS_TTL)), N1)], "who is new does not know about us"
    one.learn(N1, Macs((MAC2, MAC1, MAC1)))
    assert len(sent) == 1
    one.learn(N1, Macs((MAC1,)))
    assert routes.macs[0, N1] == MAC1
    assert len(sent) == 2
    one.configure(("eth1",))
    routes.macs.clear()
    one.learn(N1, Macs((MAC1,)))
    assert routes.macs == {(0, N1): MAC1}, "it was written for another interface"


def test_a_node_reads_the_ttl_only_while_it_says_so(ask: socket.socket) -> None:
    routes = Routes()
    one = Directed(farms.config(), Filter(), routes, ("lo", "lo"), ask, lambda *_: None)
    one.learn(N1, Macs((MAC1, directed.READS_TTL)))
    assert (routes.macs, routes.reading_ttl) == ({(0, N1): MAC1}, {N1: True}), "the sign is no interface's address"
    one.learn(N1, Macs((MAC1,)))
    assert routes.reading_ttl == {N1: False}, "it has gone back to an older release"


def test_a_node_with_eight_interfaces_sends_what_older_releases_read(ask: socket.socket) -> None:
    sent: list[ClusterMessage] = []
    Directed(farms.config(), Filter(), Routes(), (), ask, lambda message, _: sent.append(message)).configure(["lo"] * 8)
    assert [decode(encode(message)) for message in sent] == [Macs((bytes(6),) * 8)]


def test_the_engine_hears_of_interfaces_by_name_although_farm_toml_has_none() -> None:
    """A farmd that finds an engine at its start tells it. Without names nobody learns where the nodes are."""
    asked: list[Mapping[str, Any]] = []

    async def ask(_: str, **arguments: Any) -> None:
        asked.append(arguments)

    unnamed = replace(farms.config(), interfaces=())
    configs: Any = SimpleNamespace(current=SimpleNamespace(config=unnamed))
    found = replace(unnamed, interfaces=("eth7",))
    keeper = EngineSupervisor(configs, found, lambda _: None, lambda *_: None, PlainProcesses())
    asyncio.run(keeper._send_places(cast(Line, SimpleNamespace(ask=ask))))
    assert asked[0]["interfaces"] == ["eth7"]


class Wire:
    """Stands in for a packet socket: counts the frames that it takes between two looks of the loop."""

    def __init__(self) -> None:
        self.bursts: list[int] = []
        self.closed = False
        self._together = False

    def sendto(self, frame: bytes, to: tuple[str, int]) -> None:
        assert (to, frame[6:12]) == (("eth0", 0), MAC1)
        assert not self.closed
        if not self._together:
            self.bursts.append(0)
            self._together = True
            asyncio.get_running_loop().call_soon(self._part)
        self.bursts[-1] += 1

    def _part(self) -> None:
        self._together = False

    def close(self) -> None:
        self.closed = True


def test_announcements_come_in_rounds_of_small_bursts_and_end(monkeypatch: pytest.MonkeyPatch) -> None:
    vips = [IPv4Address(f"192.0.2.{number}") for number in range(1, 41)]
    wires: list[Wire] = []

    def open_wire() -> Wire:
        wires.append(Wire())
        return wires[-1]

    monkeypatch.setattr(announcer, "mac_of", lambda name, _: MAC1 if name == "eth0" else bytes(6))
    monkeypatch.setattr(announcer, "PacketSocket", open_wire)
    monkeypatch.setattr(announcer, "ROUNDS_S", (0.0, 0.4))  # On a busy machine a round takes its time.
    serves = [True]
    asked = 0

    def may() -> bool:
        nonlocal asked
        asked += 1
        return serves[0]

    async def run() -> None:
        one = Announcer(Whereabouts(tuple(vips), ("eth0", "gone0"), None), may, lambda: True)
        one.announce()
        await asyncio.sleep(0.9)
        before = asked
        await asyncio.sleep(0.2)
        assert asked == before == 6, "three bursts a round, and then it sleeps"
        serves[0] = False
        one.announce()
        await asyncio.sleep(0.2)
        one.stop()

    asyncio.run(run())
    assert [wire.bursts for wire in wires] == [[16, 16, 8, 16, 16, 8]], "none without a lease; one socket for all"
    assert wires[0].closed


def test_neighbours_are_reminded_of_the_virtual_mac_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    wire = Wire()
    monkeypatch.setattr(announcer, "mac_of", lambda *_: MAC1)
    monkeypatch.setattr(announcer, "PacketSocket", lambda: wire)
    monkeypatch.setattr(announcer, "REMIND_S", 0.05)
    places = Whereabouts((IPv4Address("192.0.2.1"),), ("eth0",), MAC2)

    async def run(one: Announcer) -> int:
        wire.bursts.clear()
        one.remind()
        await asyncio.sleep(0.3)
        one.stop()
        count = len(wire.bursts)
        await asyncio.sleep(0.1)
        assert len(wire.bursts) == count, "it sends after its end"
        return count

    assert asyncio.run(run(Announcer(places, lambda: True, lambda: True))) > 1
    assert asyncio.run(run(Announcer(places, lambda: True, lambda: False))) == 0
    assert asyncio.run(run(Announcer(replace(places, virtual_mac=None), lambda: True, lambda: True))) == 0


@pytest.mark.parametrize(
    ("virtual_mac", "spokesman_only", "answers"), [(MAC2, False, True), (MAC2, True, False), (None, False, False)]
)
def test_a_node_that_is_not_the_spokesman_answers_a_claim_only_with_a_virtual_mac(
    monkeypatch: pytest.MonkeyPatch, virtual_mac: bytes | None, spokesman_only: bool, answers: bool
) -> None:
    one = Announcer(Whereabouts((IPv4Address("192.0.2.1"),), ("eth0",), virtual_mac), lambda: True, lambda: False)
    announced: list[bool] = []
    monkeypatch.setattr(one, "announce", lambda: announced.append(True))
    one.contradict(spokesman_only=spokesman_only)
    assert bool(announced) == answers
