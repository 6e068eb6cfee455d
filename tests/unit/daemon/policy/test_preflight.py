# SPDX-License-Identifier: Apache-2.0
"""Which leave would darken the farm."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest

from farmd.base.errors import Refused
from farmd.base.findings.catalogue.changes import CHANGE_UNSERVES_GROUP
from farmd.base.findings.catalogue.member_commands import (
    LAST_NODE,
    LAST_NODE_AWAY,
    LAST_NODE_LEAVES,
    TIEBREAKER_NEEDED,
    WOULD_LOSE_QUORUM,
)
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import Member, Profile
from farmd.daemon.policy.preflight import check_drain, check_leave
from farmd.daemon.policy.snapshot import Snapshot
from farmd.model.cluster.nodes import MemberState, NodeId, Role
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import weights_table
from tests.raising import raises_kind, raises_variant
from tests.support.daemon.preflight import (
    FARM,
    ONE,
    THREE,
    TWO,
    check_served,
    seen,
)
from tests.unit import farms


def test_a_configuration_may_not_give_the_last_serving_node_the_weight_0() -> None:
    after = replace(FARM, weights=tuple({**weights, ONE: 0} for weights in FARM.weights))
    check_served(FARM, after, farms.view(drained=frozenset({TWO})))
    check_served(FARM, after, farms.view(drained=frozenset(farms.NODES)))  # Nobody serves before it, either.
    with raises_kind(CHANGE_UNSERVES_GROUP):
        check_served(FARM, after, farms.view(drained=frozenset({TWO, THREE})))


@pytest.mark.parametrize("first", [(), (replace(FARM.members[0], role=Role.WITNESS),)], ids=["deleted", "witness"])
def test_the_last_serving_node_stays_a_node(first: tuple[Member, ...]) -> None:
    others = {TWO: 100, THREE: 100}
    after = replace(FARM, members=(*first, *FARM.members[1:]), weights=(others, others))
    check_served(FARM, after, farms.view(drained=frozenset({TWO})))
    weightless = replace(farms.view(), weights=(weights_table({ONE: 100}),) * 2)
    for view in (farms.view(drained=frozenset({TWO, THREE})), weightless):
        with raises_kind(CHANGE_UNSERVES_GROUP):
            check_served(FARM, after, view)


def test_one_of_three_may_go() -> None:
    check_leave(Snapshot(FARM, seen({})))


@pytest.mark.parametrize("state", [MemberState.FAILED, MemberState.LEFT, MemberState.UNSEEN])
def test_the_second_of_three_voters_may_not(state: MemberState) -> None:
    with pytest.raises(Refused) as caught:
        check_leave(Snapshot(FARM, seen({THREE: state})))
    assert str(caught.value) == (
        "leave of node1: 1 of 3 voters would stay, but 2 must agree, so nobody would serve. "
        "Start node3 first, or use --force"
    ) + ". If node3 runs, `farmctl undrain node3` brings it back" * (state is MemberState.LEFT)


def test_a_voter_that_is_only_not_let_in_yet_votes() -> None:
    check_leave(Snapshot(FARM, seen({THREE: MemberState.JOINING})))
    check_leave(Snapshot(FARM, seen({THREE: MemberState.UNFIT})))


def test_who_has_no_vote_takes_none_away() -> None:
    farm = replace(FARM, voters=frozenset({TWO, THREE}))
    check_leave(Snapshot(farm, seen({})))


def test_the_last_server_may_not_go() -> None:
    report = seen({})
    assert report.view is not None
    only = replace(report.view, weights=(weights_table({ONE: 100}),) * 2)
    with raises_variant(LAST_NODE_LEAVES, group="default") as caught:
        check_leave(Snapshot(FARM, replace(report, view=only)))
    assert "weight NODE 100 --group default" in caught.value.values["remedy"]


def test_drained_servers_take_the_clients_of_the_last_one_that_leaves() -> None:
    """Without a drain: while that one drained, nobody would take new clients."""
    others_drained = seen({}, drained=frozenset({TWO, THREE}))
    check_leave(Snapshot(FARM, others_drained))


def test_two_of_the_profile_available_part_in_peace() -> None:
    farm = replace(FARM, profile=Profile.AVAILABLE, voters=frozenset({ONE, TWO}), members=FARM.members[:2])
    check_leave(Snapshot(farm, report := replace(seen({}), peers=seen({}).peers[:2])))
    with raises_variant(TIEBREAKER_NEEDED, unreachable="the gateway does not answer"):
        check_leave(Snapshot(farm, report), unreachable="the gateway does not answer")


def test_a_dark_farm_holds_nobody() -> None:
    alone = seen({TWO: MemberState.FAILED, THREE: MemberState.FAILED})
    check_leave(Snapshot(FARM, replace(alone, deadline_ns=0)))
    check_leave(Snapshot(FARM, replace(alone, view=None)))


def test_a_voter_without_a_lease_stays_while_another_node_serves_by_its_vote() -> None:
    """That is a witness, or a node that clients cannot reach."""

    def without_lease(states: Mapping[NodeId, MemberState], leased: NodeId) -> EngineReport:
        report = seen(states)
        peers = tuple(replace(peer, leased=peer.id == leased) for peer in report.peers)
        return replace(report, deadline_ns=0, peers=peers)

    with raises_variant(WOULD_LOSE_QUORUM, staying=1, voters=3):
        check_leave(Snapshot(FARM, without_lease({THREE: MemberState.FAILED}, leased=TWO)))
    check_leave(Snapshot(FARM, without_lease({}, leased=TWO)))
    check_leave(Snapshot(FARM, without_lease({THREE: MemberState.FAILED}, leased=THREE)))  # Its last word is old.


def test_who_serves_though_it_is_drained_may_not_drain_those_that_are_away() -> None:
    away = {TWO: MemberState.FAILED, THREE: MemberState.FAILED}
    last = seen(away, drained=frozenset({ONE, TWO}))
    with raises_variant(LAST_NODE_AWAY, group="default"):
        check_drain(Snapshot(FARM, last), FARM.members[2])
    check_drain(Snapshot(FARM, seen(away)), FARM.members[2])


@pytest.mark.parametrize(
    ("why", "step"),
    [
        (
            Unavailability.NO_LISTENER,
            "Nothing listens on a port of that group on node2 and node3: first start the service",
        ),
        (Unavailability.NOT_WELL, "The group's module is not healthy on node2 and node3"),
        (Unavailability.UNATTENDED, "farmd does not run on node2 and node3"),
        (Unavailability.RECOVERING, "The service has just come back on node2 and node3"),
    ],
)
def test_a_refusal_names_why_the_other_nodes_are_unavailable(why: Unavailability, step: str) -> None:
    report = farms.report(replace(farms.view(), unavailable=(frozenset({TWO, THREE}), frozenset())))
    peers = tuple(peer if peer.id == ONE else replace(peer, unavailable=(why,)) for peer in report.peers)
    with raises_variant(LAST_NODE) as drain:
        check_drain(Snapshot(FARM, replace(report, peers=peers)), FARM.me)
    with raises_variant(LAST_NODE_LEAVES) as leave:
        check_leave(Snapshot(FARM, replace(report, peers=peers)))
    assert all(step in caught.value.values["remedy"] for caught in (drain, leave))
