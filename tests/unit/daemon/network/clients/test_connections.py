# SPDX-License-Identifier: Apache-2.0
"""How often farmd counts, and when it lets the engine give up a held bucket."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from ipaddress import ip_address
from itertools import count
from unittest.mock import AsyncMock, Mock, patch

import pytest

from farmd.cluster.engine.nat import NatWatch
from farmd.cluster.engine.socket_counter import SocketCount, SocketCounter
from farmd.cluster.filter.hash import bucket_of
from farmd.daemon.network.clients.connections import Census, SocketCensus, take_census
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.network.rules import Affinity, ClientConnection
from farmd.model.runtime.events import EventType
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine
from tests.unit.hurried_loop import HurriedLoop

CLIENT = ip_address("203.0.113.7")


async def test_a_bucket_is_not_given_up_because_one_count_has_skipped_its_socket() -> None:
    """The kernel goes on with a dump at a place in a hash chain. If an earlier socket closes, it skips one."""
    engine = FakeEngine()
    census = SocketCensus(farms.config(), bytes(16), engine, Mock())
    counts = [Census(1, 1, (empty, 0), is_complete=True) for empty in (0b11, 0b01, 0b01)]
    with patch.object(census, "take", AsyncMock(side_effect=counts)):
        await census._count_and_report(Mock(at_ns=0, view_since_ns=0, bitmaps=(), view=None))
    assert [call.kwargs["planes"] for call in engine.ask.call_args_list if call.args == ("forget-held",)] == [
        ["1", "0"]
    ]


def test_sockets_and_sessions_keep_their_buckets() -> None:
    found = SocketCount(own=5, held=1, unclaimed=2, used=(0b10011,))
    census = take_census(found, [], [Bitmaps(own=1, held=0b1110)], [(0, 2), (0, 2), (0, 0), (0, 9)])
    assert census == Census(9, 3, (0b1000,), unclaimed=2)


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Stands in for what a census reads: one socket in bucket 0, whose count takes 50 ms. No thread is used."""
    kernel = Mock()
    kernel.count.return_value = SocketCount(0, 1, 0, (1, 0))
    monkeypatch.setattr(SocketCounter, "count", kernel.count)
    monkeypatch.setattr(NatWatch, "poll", kernel.poll)
    monkeypatch.setattr(NatWatch, "count", lambda _: [])
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock(side_effect=lambda work, *given: work(*given)))
    monkeypatch.setattr("farmd.daemon.network.clients.connections.sessions_since", lambda *_: [])
    monkeypatch.setattr("farmd.daemon.network.clients.connections.thread_time", lambda: 0.05 * kernel.count.call_count)
    monkeypatch.setattr("farmd.daemon.network.clients.connections.to_next", float)
    return kernel


def run_for_20_s(bitmaps: Bitmaps, *, is_drained: bool = False, moves: bool = False) -> Mock:
    """Returns the events. With `moves`, views come twice a second."""
    report = farms.report(farms.view(drained=frozenset(farms.NODES[:is_drained])))
    engine = FakeEngine(replace(report, bitmaps=(bitmaps, Bitmaps())))
    census = SocketCensus(farms.config(), farms.KEY, engine, emit := Mock())

    async def run() -> None:
        task = asyncio.create_task(census.run())
        for _ in range(40):
            await asyncio.sleep(0.5)
            if moves:
                census.on_event(EventType.VIEW_STARTED, {})
        assert task.cancel()

    with asyncio.Runner(loop_factory=HurriedLoop) as runner:
        runner.run(run())
    return emit


@pytest.mark.parametrize("moves", [False, True])
@pytest.mark.parametrize(("is_drained", "counts"), [(False, range(4, 6)), (True, range(16, 22))])
def test_the_pace_follows_what_a_count_costs(kernel: Mock, moves: bool, is_drained: bool, counts: range) -> None:
    run_for_20_s(Bitmaps(held=1), is_drained=is_drained, moves=moves)
    assert kernel.count.call_count in counts


def test_sockets_are_listed_only_until_a_drain_has_left_none_to_end(kernel: Mock) -> None:
    kernel.count.return_value = SocketCount(0, 0, 3, (1, 0))
    with (
        patch("farmd.host.net.sockets.connections", return_value=[]) as listing,
        patch("farmd.daemon.network.clients.connections.OldConnections._reset", side_effect=[2, 0]),
    ):
        emit = run_for_20_s(Bitmaps(), is_drained=True)
    assert [call.args[2] for call in emit.call_args_list] == [{"count": 2}]
    assert listing.call_count == 2


@pytest.mark.parametrize(
    ("undrained_s", "cut_s", "cause"),
    [
        (0, 103, "had moved their service"),
        (0, 3700, "(drain_deadline_s = 3600)"),
        (3000, 3700, "had moved their service"),
        (None, 103, "at the end of its drain"),
        (None, 3700, "(drain_deadline_s = 3600)"),
    ],
)
async def test_a_cut_names_only_a_cause_that_is_certain(kernel, undrained_s, cut_s, cause):
    """The connections of a database are cut as soon as it has moved. None: farmd has restarted during the drain."""
    kernel.count.return_value = SocketCount(0, 0, 1, (1, 0))
    engine = FakeEngine()
    census = SocketCensus(farms.config(), farms.KEY, engine, emit := Mock())
    with (
        patch("farmd.host.net.sockets.connections", return_value=[]),
        patch("farmd.daemon.network.clients.connections.OldConnections._reset", return_value=1),
    ):
        for at_s in sorted({100, undrained_s, cut_s} - {None}):
            report = farms.report(farms.view(drained=frozenset(farms.NODES[: at_s != undrained_s])))
            bitmaps = (Bitmaps(held=int(at_s != cut_s)), Bitmaps())
            report = replace(report, at_ns=at_s * 10**9, view_since_ns=at_s * 10**9, bitmaps=bitmaps)
            engine.report.return_value = report = replace(report, deadline_ns=report.at_ns + 10**9)
            census._cost_s = 0.0
            await census._handle_report(report)
    assert [call.args[1].endswith(cause) for call in emit.call_args_list] == [True]


@pytest.mark.usefixtures("kernel")
async def test_udp_sessions_get_30_s_to_be_heard_which_later_views_do_not_prolong() -> None:
    census = SocketCensus(replace(farms.config(), drop_without_rule=False), farms.KEY, FakeEngine(), Mock())
    forgettable = []
    for at_s, held in ((100, 0b11), (120, 0b11), (131, 0b11), (132, 0b111)):
        report = replace(farms.report(farms.view()), at_ns=at_s * 10**9, view_since_ns=at_s * 10**9)
        report = replace(report, bitmaps=(Bitmaps(held=held), Bitmaps()))
        await census._handle_report(report)
        forgettable.append((await census.take(report)).forgettable[0])
    assert forgettable == [0, 0, 0b10, 0]


@pytest.mark.parametrize("drops", [False, True])
def test_what_nat_passes_on_without_a_rule_counts_if_the_filter_accepts_it(drops: bool) -> None:
    watch = NatWatch(replace(farms.config(), drop_without_rule=drops), farms.KEY)
    tracked = {ClientConnection(CLIENT, 40000, farms.VIP4, 2222): False}
    with patch("farmd.cluster.engine.nat.passed_on", return_value=tracked):
        assert watch.count() == ([] if drops else [(0, bucket_of(farms.KEY, Affinity.CLIENT_IP, CLIENT, 0))])


@pytest.mark.parametrize("fresh", [1, 0])
def test_a_first_client_behind_nat_does_not_wait_for_the_next_count(kernel: Mock, fresh: int) -> None:
    run_for_20_s(Bitmaps(own=1, fresh=fresh))
    assert kernel.poll.call_count >= 80 if fresh else not kernel.poll.called


def test_nat_is_read_at_once_after_a_move_and_then_seldom() -> None:
    watch = NatWatch(farms.config(), farms.KEY)
    clock = Mock()
    read_s = []
    ballot = farms.view().ballot
    with patch.multiple(
        "farmd.cluster.engine.nat",
        monotonic=clock,
        passed_on=lambda _: read_s.append(clock()) or {},
        thread_time=count(step=0.015).__next__,
    ):
        for quarter in range(11):
            clock.return_value = quarter / 4
            watch.poll(ballot._replace(counter=quarter // 10), 0)
    assert read_s == [0, 0.25, 1.25, 2.25, 2.5]


def test_a_look_that_had_to_wait_for_the_processor_does_not_delay_the_next() -> None:
    watch, clock = NatWatch(farms.config(), farms.KEY), Mock(return_value=0.0)

    def slowly(_: object) -> dict[ClientConnection, bool]:
        clock.return_value += 1.0
        return {}

    with patch.multiple("farmd.cluster.engine.nat", monotonic=clock, passed_on=slowly, thread_time=float):
        watch.poll(None, 0)
        clock.return_value += 0.25
        watch.poll(None, 0)
    assert clock.return_value == 2.25
