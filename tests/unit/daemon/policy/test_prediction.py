# SPDX-License-Identifier: Apache-2.0
"""Who would serve after a command, a failure or a change."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from farmd.cluster.protocol.values.requests import Drain, Ready
from farmd.daemon.policy.prediction import Prediction, if_each_fails
from farmd.daemon.policy.snapshot import Snapshot
from farmd.model.cluster.nodes import MemberChange
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import NO_BALLOT, Departures, VoterSet, weights_table
from tests.support.daemon.commands import backend_of
from tests.unit import farms

ONE, TWO, THREE = farms.NODES
FARM = farms.config()


def test_a_node_that_is_drained_to_leave_is_not_counted_on() -> None:
    leaving = frozenset({TWO})
    view = replace(farms.view(drained=leaving | {THREE}), departures=Departures(leaving, leaving))
    assert Prediction(FARM, view).after(Drain(ONE)).weights(0) == {}


def test_an_undrained_node_gets_no_clients_that_it_could_not_answer() -> None:
    report = farms.report(farms.view(drained=frozenset({TWO})))
    peers = tuple(replace(one, unavailable=(Unavailability.NOT_WELL,) * (one.id == TWO)) for one in report.peers)
    then = Snapshot(FARM, replace(report, peers=peers)).predict(Ready(TWO))
    assert (set(then.weights(0)), set(then.weights(1))) == ({ONE, THREE}, {ONE, TWO, THREE})


def test_a_weight_that_a_person_has_set_outlasts_a_new_name_but_not_a_new_number() -> None:
    now = Prediction(FARM, replace(farms.view(), weights=(weights_table({ONE: 100, TWO: 100, THREE: 7}),) * 2))
    renamed = replace(FARM, members=(*FARM.members[:2], replace(FARM.members[2], name="web")))
    members, weights = (*FARM.members[:2], replace(FARM.members[2], id=9)), {ONE: 100, TWO: 100, 9: 100}
    assert now.under(renamed).weights(0) == {ONE: 100, TWO: 100, THREE: 7}
    assert now.under(replace(FARM, members=members, weights=(weights,) * 2)).weights(0) == weights


@pytest.mark.parametrize(
    ("member", "change", "weights"),
    [
        ("node1", MemberChange.DRAIN, {}),
        ("node2", MemberChange.UNDRAIN, {"node1": 100, "node2": 100}),
        ("node1", MemberChange.WEIGHT, {"node1": 50}),
        ("node1", MemberChange.FAILURE, {"node2": 100, "node3": 100}),
    ],
)
async def test_the_api_predicts_and_orders_nothing(member, change, weights) -> None:
    backend, orders = backend_of(farms.report(farms.view(drained=frozenset({TWO, THREE}))), AsyncMock())
    assert (await backend.predict(member, change, 50))["weights"] == {"default": weights, "heavy": weights}
    orders.assert_not_called()


def test_a_drained_node_counts_for_the_failure_of_the_last_serving_one() -> None:
    voter_set, everybody = VoterSet(NO_BALLOT, (FARM.voters,)), frozenset({ONE, TWO, THREE})
    now = Prediction(FARM, farms.view(drained=frozenset({TWO, THREE})))
    assert if_each_fails(FARM, voter_set, everybody, now)["node1"] == {"quorum": "majority", "unserved": []}

    alone = if_each_fails(FARM, voter_set, {ONE, TWO}, now.without(TWO, THREE))
    assert alone["node1"] == {"quorum": "lost", "unserved": ["default", "heavy"]}
    assert alone["node3"] == {"quorum": "majority", "unserved": []}
