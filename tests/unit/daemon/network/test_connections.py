# SPDX-License-Identifier: Apache-2.0
"""When farmd lets the engine give up a held bucket."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from ipaddress import ip_address
from unittest.mock import AsyncMock, Mock, patch

import pytest

from farmd.cluster.engine.nat import NatWatch
from farmd.daemon.network.connections import Census, SocketCensus
from farmd.filter.hash import bucket_of
from farmd.host.net.sockets import Connection, SocketState
from farmd.model.bitmaps import Bitmaps
from farmd.model.rules import Address, Affinity, ClientConnection
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine

CLIENT = ip_address("203.0.113.7")


async def test_a_bucket_is_not_given_up_because_one_count_has_skipped_its_socket() -> None:
    """The kernel goes on with a dump at a place in a hash chain. If an earlier socket closes, it skips one."""
    engine = FakeEngine()
    census = SocketCensus(farms.config(), bytes(16), engine, Mock())
    counts = [Census(1, 1, (empty, 0), is_complete=True) for empty in (0b11, 0b01, 0b01)]
    with (
        patch.object(census, "take", AsyncMock(side_effect=counts)),
        patch.object(census, "_old", Mock(end_overdue=lambda *_: 0)),
    ):
        await census._count(Mock(at_ns=0, view_since_ns=0, bitmaps=()))
    assert [call.kwargs["planes"] for call in engine.ask.call_args_list if call.args == ("forget-held",)] == [
        ["1", "0"]
    ]


def census_without_rule(client: Address, *, drops: bool = False, moved_s: int = 60) -> tuple[Census, int]:
    """The census of one socket at a port that no rule names, and the bitmap of its bucket, which is held."""
    held = 1 << bucket_of(farms.KEY, Affinity.CLIENT_IP, client, 0)
    census = SocketCensus(replace(farms.config(), drop_without_rule=drops), farms.KEY, Mock(), Mock())
    report = Mock(view=None, bitmaps=(Bitmaps(held=held), Bitmaps()), at_ns=moved_s * 10**9, view_since_ns=0)
    found = [Connection(farms.VIP4, 2222, client, 40000, SocketState.ESTABLISHED, bytes(8))]
    with (
        patch("farmd.host.net.sockets.connections", return_value=found),
        patch.object(NatWatch, "count", return_value=[]),
    ):
        return asyncio.run(census.take(report)), held


def test_a_connection_that_no_rule_names_keeps_its_bucket_if_the_filter_accepts_it() -> None:
    assert census_without_rule(CLIENT)[0] == Census(1, 1, (0, 0))
    census, held = census_without_rule(CLIENT, drops=True)
    assert census == Census(0, 0, (held, 0))


def test_the_socket_by_which_a_program_here_calls_a_vip_keeps_no_bucket() -> None:
    census, held = census_without_rule(farms.VIP4)
    assert census == Census(0, 0, (held, 0))


def test_udp_sessions_that_no_rule_names_get_time_to_be_heard() -> None:
    assert census_without_rule(farms.VIP4, moved_s=1)[0] == Census(0, 0, (0, 0), is_complete=False)


@pytest.mark.parametrize("drops", [False, True])
def test_what_nat_passes_on_without_a_rule_counts_if_the_filter_accepts_it(drops: bool) -> None:
    watch = NatWatch(replace(farms.config(), drop_without_rule=drops), farms.KEY)
    tracked = {ClientConnection(CLIENT, 40000, farms.VIP4, 2222): False}
    with patch("farmd.cluster.engine.nat.passed_on", return_value=tracked):
        assert watch.count() == ([] if drops else [(0, bucket_of(farms.KEY, Affinity.CLIENT_IP, CLIENT, 0))])


@pytest.mark.parametrize(("fresh", "looks"), [(1, 20), (0, 0)])
def test_a_first_client_behind_nat_does_not_wait_for_the_next_count(fresh: int, looks: int) -> None:
    reports = [Mock(bitmaps=(Bitmaps(own=1, fresh=fresh),)), asyncio.CancelledError]
    census = SocketCensus(farms.config(), farms.KEY, Mock(report=AsyncMock(side_effect=reports)), Mock())
    with (
        patch.object(census, "_count", AsyncMock(return_value=False)),
        patch("farmd.daemon.network.connections.to_next", return_value=0.001),
        patch.object(NatWatch, "poll") as look,
        pytest.raises(asyncio.CancelledError),
    ):
        asyncio.run(census.run())
    assert look.call_count == looks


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
