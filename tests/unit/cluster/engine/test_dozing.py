# SPDX-License-Identifier: Apache-2.0
"""Routine datagrams wait without a wake, and are handed on with a time that is never before their arrival."""

from __future__ import annotations

import asyncio
import socket
import struct
import time
from contextlib import closing
from pathlib import Path

import pytest

from farmd.base.clock import boot_ns
from farmd.base.errors import KernelError
from farmd.cluster.engine.net.arrival_clock import ArrivalClock, ClockSteps
from farmd.cluster.engine.net.receiver import Receiver
from farmd.cluster.engine.net.transport import Transport, is_taken
from farmd.cluster.engine.net.wire import DropReason
from farmd.cluster.engine.settings.engine_config import Endpoints
from farmd.cluster.protocol.values.binary import WireError
from farmd.cluster.protocol.values.messages import Fetch, Repeat, decode, encode
from farmd.config.farm import reader
from tests.support.cluster.formats import HEARTBEAT
from tests.support.cluster.wire import A, B, channel, dropped, meet, opened
from tests.support.readable import readable
from tests.unit.alone import write_farm

MS, S = 10**6, 10**9
REPEAT = Repeat(HEARTBEAT, 4, (77,))
SO_TIMESTAMPNS = 35


def test_a_repeat_shares_the_heartbeat_that_was_read() -> None:
    first, again = decode(encode(HEARTBEAT)), decode(encode(REPEAT))
    assert again == REPEAT
    assert again.of is first
    assert decode(encode(REPEAT) + b"what comes later") == REPEAT


def test_a_repeat_that_is_cut_or_miscounted_is_no_message() -> None:
    whole = encode(REPEAT)
    for data in (*(whole[:size] for size in range(len(whole))), encode(Repeat(HEARTBEAT, 4, ())), b"\x0c\xff"):
        with pytest.raises(WireError):
            decode(data)


def test_the_short_way_through_the_channel_refuses_what_the_long_way_does() -> None:
    ours, theirs = channel(A, 11), channel(B, 22)
    meet(ours, theirs)
    first, second, third = (theirs.seal(REPEAT, is_routine=True)[0] for _ in range(3))
    assert opened(ours, first) == REPEAT
    assert dropped(ours.open(second[:-1] + bytes([second[-1] ^ 1]), 0)) is DropReason.FORGED
    assert opened(ours, second) == REPEAT
    assert [dropped(ours.open(copy, 0)) for copy in (first, second)] == [DropReason.DUPLICATE] * 2
    assert dropped(ours.open(third, 0, frozenset({A}))) is DropReason.MISNUMBERED
    meet(ours, channel(B, 23))
    assert dropped(ours.open(theirs.seal(REPEAT, is_routine=True)[0], 0)) is DropReason.NEW_BOOT


def wait_for_timestamps() -> None:
    """The kernel turns them on a moment after the first socket has asked. Until then it gives the time of reading."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        probe.bind(("127.0.0.1", 0))
        while True:
            probe.sendto(b"x", probe.getsockname())
            time.sleep(0.001)
            read_ns = time.time_ns()
            seconds, nanoseconds = struct.unpack("qq", probe.recvmsg(1, 64)[1][0][2])
            if seconds * 10**9 + nanoseconds < read_ns:
                return


def test_only_other_datagrams_wake_an_engine_that_dozes_and_then_all_come_in_order(tmp_path: Path) -> None:
    config = reader.load(write_farm(tmp_path))
    ours, theirs = channel(A, 11), channel(B, 22)
    meet(ours, theirs)
    got = []

    async def scene(transport: Transport, peer: socket.socket) -> None:
        woken = asyncio.Event()
        receiver = Receiver(transport, ours, str, woken.set, lambda *one: got.append(one), lambda *_: None)
        receiver.listen()
        receiver.doze(boot_ns(), may=True)
        before_ns = boot_ns()
        peer.send(theirs.seal(REPEAT, is_routine=True)[0])
        assert readable([transport.twin(transport.sockets[0])], 10)
        await asyncio.sleep(0.02)
        assert not woken.is_set()
        peer.send(theirs.seal(Fetch())[0])
        peer.send(theirs.seal(REPEAT, is_routine=True)[0])
        await asyncio.wait_for(woken.wait(), 10)
        receiver.close()
        assert [one.message for _, _, one in got] == [REPEAT, Fetch(), REPEAT]
        assert all(before_ns <= arrived_ns <= now_ns for now_ns, arrived_ns, _ in got)

    with closing(Transport(config)) as transport, socket.socket(type=socket.SOCK_DGRAM) as peer:
        transport.bind(places := [Endpoints(config.port, {A: ("127.0.0.1",), B: ("127.0.0.2",)})])
        transport.set_peers(places, (), frozenset())
        peer.bind(("127.0.0.2", 0))
        peer.connect(("127.0.0.1", config.port))
        wait_for_timestamps()
        asyncio.run(scene(transport, peer))


def test_two_sockets_on_one_port_let_no_second_engine_in(tmp_path: Path) -> None:
    config = reader.load(write_farm(tmp_path))
    with closing(Transport(config)) as transport:
        assert transport.twin(transport.sockets[0]) is not None
        assert is_taken(config.me.addresses, config.port)
        with pytest.raises(KernelError):
            Transport(config)
    assert not is_taken(config.me.addresses, config.port)


class Clocks:
    """A machine whose CLOCK_REALTIME can be set."""

    def __init__(self) -> None:
        self.now_ns, self.lead_ns, self.is_told = 100 * S, 1_700_000_000 * S, False
        self.clock = ArrivalClock(self._has_stepped, self.stamp_ns, lambda: self.now_ns)

    def _has_stepped(self) -> bool:
        is_told, self.is_told = self.is_told, False
        return is_told

    def stamp_ns(self) -> int:
        return self.now_ns + self.lead_ns

    def error_ns(self, before_ns: int = 0, after_ns: int = 0, *, is_told: bool = False) -> int:
        """How late the answer is for a datagram that waits 80 ms. The clock steps before and after its arrival."""
        self.lead_ns += before_ns
        arrived_ns, stamp_ns = self.now_ns, self.stamp_ns()
        self.now_ns, self.lead_ns, self.is_told = self.now_ns + 80 * MS, self.lead_ns + after_ns, is_told
        self.clock.poll()
        return self.clock.arrived_ns(stamp_ns, self.now_ns) - arrived_ns


def test_an_arrival_is_known_within_a_tenth_of_a_millisecond() -> None:
    assert 0 <= Clocks().error_ns() <= MS // 10


@pytest.mark.parametrize("step_ns", [1, 90_000, 110_000, 50 * MS, 3600 * S, -50 * MS, -3600 * S])
@pytest.mark.parametrize("is_told", [True, False], ids=["told", "not yet told"])
def test_no_step_of_the_clock_after_an_arrival_makes_it_early(step_ns: int, is_told: bool) -> None:
    assert 0 <= Clocks().error_ns(after_ns=step_ns, is_told=is_told) <= 80 * MS


@pytest.mark.parametrize("step_ns", [1, 90_000, 110_000, 50 * MS, 3600 * S, -90_000, -110_000, -50 * MS, -3600 * S])
@pytest.mark.parametrize("is_told", [True, False], ids=["told", "not yet told"])
def test_no_step_of_the_clock_before_an_arrival_makes_it_early(step_ns: int, is_told: bool) -> None:
    assert 0 <= Clocks().error_ns(before_ns=step_ns, is_told=is_told) <= 80 * MS


def test_a_step_that_was_undone_spoils_stamps_for_ten_seconds() -> None:
    clocks = Clocks()
    assert clocks.error_ns(-50 * MS, 50 * MS, is_told=True) == clocks.error_ns() == 80 * MS
    clocks.now_ns += 10 * S
    assert clocks.error_ns() <= MS // 10


def test_without_its_timer_the_clock_may_always_have_been_set() -> None:
    steps = ClockSteps()
    assert not steps.has_stepped()
    steps.close()
    assert steps.has_stepped()
