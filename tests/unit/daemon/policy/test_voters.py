# SPDX-License-Identifier: Apache-2.0
"""While the voters in force are not those of farm.toml, `status`, `apply` and `remove` say so."""

from __future__ import annotations

import json
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from farmd.base.findings.catalogue.operations import VOTERS_LATE
from farmd.base.net.codec import from_json, to_json
from farmd.cluster.engine.report import EngineReport
from farmd.cluster.protocol.values.commands import VoterSetStatus
from farmd.daemon.policy.status import LocalFacts, farm_status
from farmd.interfaces.cli.cluster import configuration
from farmd.interfaces.cli.report.status_text import node_facts
from farmd.interfaces.cli.session import Session
from farmd.model.answers import FarmStatus
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.cluster.view import VoterSet
from tests.health import unhealthy
from tests.raising import raises_variant
from tests.unit import farms

NOW_NS = 10**12 - 4 * 10**8


def report(*lists: set[int], late: tuple[int, ...] = (), for_s: int = 6, away: tuple[int, ...] = ()) -> EngineReport:
    """Of a farm whose farm.toml wants the voters 0, 1 and 2."""
    told = farms.report(farms.view())
    voter_set = VoterSet(farms.view().ballot, tuple(frozenset(map(NodeId, voters)) for voters in lists))
    peers = tuple(replace(peer, state=MemberState.FAILED) if peer.id in away else peer for peer in told.peers)
    return replace(
        told, peers=peers, voters=VoterSetStatus(voter_set, NOW_NS - for_s * 10**9, frozenset(map(NodeId, late)))
    )


def shown(told: EngineReport) -> FarmStatus:
    """The status, after the report has gone from the engine to the daemon."""
    told = from_json(EngineReport, json.loads(json.dumps(to_json(told))))
    return farm_status(farms.config(), told, NOW_NS, LocalFacts(()))


def test_status_shows_the_voters_in_force_at_once_and_the_late_server_after_some_seconds() -> None:
    early, late = (shown(report({0}, late=(2,), for_s=for_s)) for for_s in (1, 6))

    assert [member["voter"] for member in early["members"]] == [True, False, False]
    assert (
        dict(node_facts(early, "2026-12-24T12:00:00.000Z"))["voters"] == "node1 (a change of the voters has not ended)"
    )
    assert unhealthy(early) == []
    assert unhealthy(late) == [
        "the voters of farm.toml are not in force: the cluster still needs a majority of node1, "
        "because the new list has not been written on node3"
    ]
    assert late["problems"][0]["next_step"].startswith("Fix what `farmctl status` and `farmctl events` say on node3")


@pytest.mark.parametrize("late", [(), (2,)])
def test_a_slow_change_alone_blames_no_disk(late: tuple[int, ...]) -> None:
    (problem,) = shown(report({0}, late=late))["problems"]

    assert "disk" not in problem["text"] + problem["next_step"]


def test_a_removed_server_that_still_votes_is_a_problem() -> None:
    (reason,) = unhealthy(shown(report({0, 1, 2, 3}, {0, 1, 2})))

    assert "(node1, node2, node3 and the former node number 3; node1, node2 and node3)" in reason


def test_the_voters_of_farm_toml_are_no_problem() -> None:
    status = shown(report({0, 1, 2}))

    assert (status["problems"], "voter_change" in status) == ([], False)


def test_a_node_without_a_lease_names_the_old_voter_that_it_needs() -> None:
    status = shown(replace(report({1}, away=(1,)), deadline_ns=0))

    assert status["problems"][0]["next_step"].startswith("Start node2")


def apply(monkeypatch: pytest.MonkeyPatch, *statuses: FarmStatus) -> None:
    """`farmctl apply`, while farmd answers with one status after the other and stays with the last."""
    waiting = list(statuses)
    client: Any = SimpleNamespace(
        change_configuration=lambda **_: SimpleNamespace(
            raw={}, warnings=(), data={"revision": 2, "text": "revision 2 is on all nodes", "difference": "- voters"}
        ),
        configuration=lambda: SimpleNamespace(data={"is_in_force": True, "revision": {"number": 2}}),
        status=lambda: SimpleNamespace(data=waiting.pop(0) if waiting[1:] else waiting[0]),
    )
    monkeypatch.setattr(Session, "client", lambda _: client)
    monkeypatch.setattr("farmd.control.operations.change._VOTERS_S", 60 if statuses[1:] else 0)
    configuration.apply(Session.from_environment())
    assert waiting == [statuses[-1]]


def test_apply_says_in_force_only_when_the_voters_are(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    stuck = shown(report({0}, late=(2,), for_s=0))
    with raises_variant(VOTERS_LATE, achieved="the nodes use revision 2") as caught:
        apply(monkeypatch, stuck)
    assert all("on node3" in caught.value.values[part] for part in ("cause", "remedy"))
    assert "in force" not in capsys.readouterr().out

    apply(monkeypatch, stuck, stuck, shown(report({0, 1, 2})))
    assert capsys.readouterr().out.endswith("in force\n")


def test_apply_does_not_wait_for_voters_that_are_away(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    apply(monkeypatch, shown(report({0}, away=(1, 2))))

    assert "Bring node2 and node3 back" in capsys.readouterr().err
