# SPDX-License-Identifier: Apache-2.0
"""Whether clients can reach this node."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from farmd.cluster.engine.kernel.reachability import ServiceWatch
from farmd.config.farm.values import TIMINGS
from tests.unit import farms

MS = 1_000_000


Make = Callable[..., ServiceWatch]


@pytest.fixture
def watch() -> Iterator[Make]:
    with socket.socket(type=socket.SOCK_DGRAM) as ask:
        yield lambda *names, members=3: ServiceWatch(
            names, ask, farms.config(), 0, lambda: farms.view(frozenset(farms.NODES[:members]))
        )


def test_a_service_network_that_falls_silent_alone_is_lost(watch: Make) -> None:
    service = watch("lo")
    for at_ms in range(0, 400, 100):
        service.heard(at_ms * MS, 1)
    assert service.deaf, "others should try broadcast frames first"
    assert service.usable(300 * MS)
    assert not service.usable(400 * MS)
    service.heard(300 * MS, 0)
    assert service.usable(410 * MS)
    assert not service.deaf


def test_the_silence_is_measured_by_the_timing_in_force() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as ask:
        view = replace(farms.view(frozenset(farms.NODES[:3])), lease_ns=500 * MS)
        service = ServiceWatch(("lo",), ask, replace(farms.config(), timing=TIMINGS["fast"]), 0, lambda: view)
        service.heard(300 * MS, 1)
        assert service.usable(300 * MS)


def test_of_two_servers_nobody_knows_whose_network_is_lost(watch: Make) -> None:
    """The interface without a carrier does."""
    service = watch("lo", members=2)
    service.heard(10_000 * MS, 1)
    assert service.usable(10_000 * MS)
    assert not watch("no-such-if", members=2).usable(10_000 * MS)


def test_silence_everywhere_says_nothing_about_the_service_network(watch: Make) -> None:
    assert watch("lo").usable(10_000 * MS)


def test_one_network_has_nothing_to_compare_with(watch: Make) -> None:
    service = watch("lo")
    service.heard(0, 0)
    assert service.usable(10_000 * MS)


def test_an_interface_that_is_gone_serves_nobody(watch: Make) -> None:
    assert not watch("no-such-if").usable(0)
    assert not watch("lo", "no-such-if").usable(0), "those who come by the other one get nothing"


def test_a_witness_has_no_clients(watch: Make) -> None:
    assert watch().usable(10_000 * MS)
