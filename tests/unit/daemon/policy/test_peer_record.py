# SPDX-License-Identifier: Apache-2.0
"""What a node concludes from the replies of its neighbours."""

import pytest

from farmd.daemon.policy.peer_record import PATIENCE_S, Obstacle, PeerRecord, PeerReply

WELL = PeerReply(ahead_s=0.1)


def findings(*rounds):
    """Code, severity and nodes of the findings of node1, after rounds that are `PATIENCE_S` apart."""
    record = PeerRecord("node1", 3600)
    for number, (second, third) in enumerate(rounds):
        record.record({"node2": second, "node3": third}, now_s := number * PATIENCE_S)
    return [(finding.kind.code, finding.kind.severity, *finding.subject.nodes) for finding in record.findings(now_s)]


@pytest.mark.parametrize("obstacle", sorted(set(Obstacle) - {Obstacle.LARGE_PACKETS}))
def test_a_node_is_a_problem_only_while_it_has_given_no_status_for_long(obstacle):
    failing = (WELL, PeerReply(obstacle))
    assert findings(failing) == findings(failing, (WELL, WELL), failing) == []
    assert findings((WELL, PeerReply(Obstacle.HANGS)), failing) == [("node-cannot-be-asked", "error", "node3")]
    assert findings(failing, failing, (WELL, WELL)) == []


@pytest.mark.parametrize(
    ("obstacle", "nodes"), [(Obstacle.SILENT, ["node1"]), (Obstacle.NOT_LISTENING, ["node2", "node3"])]
)
def test_a_node_that_can_ask_nobody_suspects_itself_unless_the_others_refuse(obstacle, nodes):
    failing = (PeerReply(obstacle), PeerReply(obstacle))
    assert findings(failing, failing) == [("node-cannot-be-asked", "error", node) for node in nodes]


def test_a_node_learns_from_the_others_that_it_cannot_be_asked():
    told = PeerReply(about_me={"obstacle": "of-a-later-release"})
    assert findings((told, told)) == [("node-cannot-be-asked", "error", "node1")]


def test_one_answer_in_small_segments_proves_no_loss():
    small = (WELL, PeerReply(Obstacle.LARGE_PACKETS))
    assert findings((WELL, PeerReply(Obstacle.HANGS)), small) == []
    assert findings(small, small) == [("large-packets-lost", "error", "node1", "node3")]


@pytest.mark.parametrize(
    ("second_s", "third_s", "expected"),
    [
        (-30, 50, []),
        (0, 600, [("warning", "node3")]),
        (-7200, 1, [("error", "node2")]),
        (-1e8, -1e8, [("error", "node1")]),
        (None, 600, [("warning", "node1", "node3")]),
        (-600, 7200, [("warning", "node1", "node2"), ("error", "node1", "node3")]),
    ],
)
def test_a_clock_is_blamed_only_if_two_others_agree(second_s, third_s, expected):
    replies = (PeerReply(ahead_s=second_s), PeerReply(ahead_s=third_s))
    assert findings(replies) == [("clock-wrong", *rest) for rest in expected]


def test_a_node_asks_its_neighbours_and_those_that_have_failed():
    record, ring = PeerRecord("a", 3600), list("bcdef")
    assert record.to_ask(ring, {"d", "gone"}) == ["b", "d", "f"]
    record.record({"b": WELL, "d": PeerReply(Obstacle.SILENT), "f": WELL}, 0)
    assert (record.to_ask(ring, ()), record.to_ask(["b"], ())) == (["b", "d", "f"], ["b"])
