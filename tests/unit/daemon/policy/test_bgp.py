# SPDX-License-Identifier: Apache-2.0
"""Which VIPs a node announces by BGP, and what it says about its routing daemon."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from unittest.mock import Mock

import pytest

from farmd.config.farm.values import Delivery
from farmd.daemon.policy.bgp import routing_findings, to_announce
from farmd.host.net.listeners import Listener
from farmd.host.routing_daemons import RoutingDaemon, RoutingState
from farmd.model.cluster.view import weights_table
from farmd.model.network.rules import Protocol
from tests.unit import farms
from tests.unit.farms import VIP4, VIP6

ME, TWO, THREE = farms.NODES
DIRECTED = replace(farms.config(), delivery=Delivery.DIRECTED, bgp=True)
EXTERNAL = replace(DIRECTED, delivery=Delivery.EXTERNAL)
SERVED = [Listener(Protocol.TCP, ip_address("::"), port, both=True) for port in (80, 8080)]
VIEW = farms.view()


def unavailable(default=(), heavy=()):
    return replace(VIEW, unavailable=(frozenset(default), frozenset(heavy)))


def test_with_a_filter_a_node_announces_also_what_it_only_passes_on() -> None:
    assert to_announce(DIRECTED, unavailable([ME], [ME]), ()) == {VIP4: [], VIP6: []}


@pytest.mark.parametrize("config", [DIRECTED, EXTERNAL], ids=["directed", "external"])
def test_a_drained_node_announces_only_if_it_is_needed(config) -> None:
    drained = farms.view(drained=frozenset({ME}))
    assert not to_announce(config, drained, SERVED)
    needed = replace(drained, unavailable=(frozenset({TWO, THREE}),) * 2)
    assert set(to_announce(config, needed, SERVED)) == {VIP4, VIP6}


def test_connections_stay_reachable_when_all_nodes_are_drained() -> None:
    assert set(to_announce(DIRECTED, farms.view(drained=frozenset(farms.NODES)), ())) == {VIP4, VIP6}


def test_nothing_is_announced_while_flood_is_still_in_force() -> None:
    assert not to_announce(replace(DIRECTED, delivery=Delivery.FLOOD), VIEW, SERVED)


def test_without_a_filter_the_nodes_that_serve_most_of_a_vip_announce_it() -> None:
    assert to_announce(EXTERNAL, VIEW, SERVED) == {VIP4: ["default", "heavy"], VIP6: ["default"]}
    assert to_announce(EXTERNAL, unavailable(heavy=[ME]), SERVED) == {VIP6: ["default"]}
    assert to_announce(EXTERNAL, unavailable(heavy=farms.NODES), SERVED) == {VIP4: ["default"], VIP6: ["default"]}


def test_a_vip_without_any_listener_is_not_announced() -> None:
    assert set(to_announce(EXTERNAL, VIEW, SERVED[1:])) == {VIP4}


def test_a_vip_with_one_owner_is_announced_by_it_alone() -> None:
    module = Mock(has_one_owner=True)
    module.name = "heavy"
    config = replace(EXTERNAL, modules=(module,))
    mine, other = (
        replace(unavailable([ME]), weights=(VIEW.weights[0], weights_table({node: 100}))) for node in (ME, TWO)
    )
    assert to_announce(config, mine, SERVED) == {VIP4: ["heavy"]}
    assert VIP4 not in to_announce(config, replace(other, unavailable=()), SERVED)


@pytest.mark.parametrize(
    ("established", "down", "exported", "codes"),
    [
        (["a"], [], {VIP4}, []),
        ([], ["a"], set(), ["bgp-no-session"]),
        (["a"], ["b"], {VIP4}, ["bgp-session-down"]),
        (["a"], [], set(), ["bgp-not-exported"]),
        (["a"], [], {VIP4, VIP6}, ["bgp-not-withdrawn"]),
    ],
)
def test_the_routing_daemon_must_export_what_is_announced_and_no_more(established, down, exported, codes) -> None:
    state = RoutingState(RoutingDaemon.BIRD, established, down, frozenset(exported))
    found = list(routing_findings(DIRECTED, {VIP4}, state))
    assert [one.kind.code for one in found] == codes
    assert all(one.text and one.remedy for one in found)


def test_a_node_that_loses_large_frames_forwards_nothing_if_another_can() -> None:
    assert not to_announce(DIRECTED, VIEW, (), {ME})
    assert set(to_announce(DIRECTED, farms.view(drained=frozenset({TWO, THREE})), (), {ME})) == {VIP4, VIP6}
