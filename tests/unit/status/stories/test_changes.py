# SPDX-License-Identifier: Apache-2.0
"""Which changes of the cluster's verdict people are told, and when."""

import json

import pytest

from farmd.base.clock import utc_text
from farmd.base.findings.catalogue.members import NO_LEASE, NODE_DRAINED, NODE_FAILED
from farmd.base.findings.catalogue.sync import SYNC_AGENT_DOWN
from farmd.base.findings.catalogue.traffic import ROLL_ELSEWHERE
from farmd.base.net.codec import from_json, to_json
from farmd.status.diagnosis import diagnose
from farmd.status.stories.changes import ToldFaults, VerdictWatch
from farmd.status.stories.moments import utc_of_ms
from tests.support.diagnosing import recorded
from tests.unit.interfaces.console.stage import NODES, Cluster, close_website, visit_website

START_S = 1_800_000_000


class Reporter:
    """Looks at a cluster every two seconds. `sent` has the texts of its messages."""

    def __init__(self):
        self.watch, self.told, self.now_s, self.sent = VerdictWatch(), ToldFaults(), START_S, []

    def sees(self, seconds, *faults):
        cluster = Cluster()
        for fault in faults:
            fault(cluster)
        self.judges(seconds, diagnose(next(iter(cluster.said.values())), cluster.said))

    def judges(self, seconds, diagnosis):
        for _ in range(seconds // 2):
            self.now_s += 2
            if change := self.watch.observe(diagnosis, self.told, self.now_s):
                self.told = from_json(ToldFaults, json.loads(json.dumps(to_json(change.told))))
                self.sent += [". ".join(change.sentences)] * change.is_news


@pytest.fixture
def reporter():
    return Reporter()


def errors(cluster):
    visit_website(cluster, failing=NODES)


def no_sync_agent(cluster):
    cluster.said["node2"]["problems"].append(SYNC_AGENT_DOWN(me="node2", cause="it has ended").as_problem())


def closed_port(cluster):
    close_website(cluster, "node3")


def lost(cluster, *nodes):
    cluster.lose(*(nodes := nodes or ("node4",)))
    for status in cluster.said.values():
        status["problems"] = [NODE_FAILED(node=node, port=4804).as_problem() for node in nodes]


def story(about, node, **more):
    def add(cluster):
        told = {"id": "node1-1", "at": utc_text(utc_of_ms(1000 * START_S)), "about": about, "nodes": [node]}
        cluster.said["node1"]["stories"] = [told | {"is_over": True, "needs_help": False} | more]

    return add


def test_an_outage_is_told_once_and_so_is_its_end(reporter):
    reporter.sees(14, errors)
    assert [text[:50] for text in reporter.sent] == ["website is down. website answers with server error"]

    reporter.sees(3600, errors)
    reporter.sees(600)
    assert [text.split(". ")[:2] for text in reporter.sent[1:]] == [
        ["website is served again", "The cluster is healthy again"]
    ]
    assert (reporter.told.faults, reporter.watch.is_settled) == (frozenset(), True)


def test_a_second_fault_is_told_with_the_first_and_each_end_with_what_is_left(reporter):
    reporter.sees(100, closed_port)
    reporter.sees(100, closed_port, no_sync_agent)
    reporter.sees(100, no_sync_agent)

    first, both, left = reporter.sent
    assert ("node3" in first, "sync agent" in first) == (True, False)
    assert both.index("sync agent") < both.index("Also wrong") < both.index("node3")
    assert left.index("Over now") < left.index("node3") < left.index("Still wrong") < left.index("sync agent")


def test_two_faults_that_begin_together_have_one_message(reporter):
    reporter.sees(600, errors, no_sync_agent)

    (text,) = reporter.sent
    assert "server errors" in text
    assert "sync agent" in text


def test_short_faults_are_not_told(reporter):
    for _ in range(20):
        reporter.sees(40, no_sync_agent)
        reporter.sees(20)

    assert reporter.sent == []


def test_a_fault_with_short_breaks_is_told(reporter):
    for _ in range(20):
        reporter.sees(10, no_sync_agent)
        reporter.sees(4)

    assert len(reporter.sent) == 1


@pytest.mark.parametrize(("good_s", "most"), [(20, 1), (60, 3), (300, 9)])
def test_a_fault_that_comes_and_goes_for_hours_makes_few_messages_and_the_last_is_true(reporter, good_s, most):
    while reporter.now_s < START_S + 7000:
        reporter.sees(good_s)
        reporter.sees(20, errors)
    assert len(reporter.sent) <= most
    assert reporter.sent[-1].startswith("website is down")

    reporter.sees(1900)
    assert "healthy again" in reporter.sent[-1]


def test_the_next_reporter_repeats_nothing_and_tells_the_end(reporter):
    reporter.sees(100, errors)
    reporter.watch = VerdictWatch()
    reporter.sees(100, errors)
    reporter.watch = VerdictWatch()
    reporter.sees(100)

    assert [text[:14] for text in reporter.sent] == ["website is dow", "website is ser"]


def test_a_node_that_does_not_answer_has_not_recovered(reporter):
    reporter.sees(100, no_sync_agent)
    reporter.sees(600, lambda cluster: cluster.said.pop("node2"))
    reporter.sees(100, no_sync_agent)

    assert len(reporter.sent) == 1


@pytest.mark.parametrize(
    "work",
    [NODE_DRAINED(node="node2"), ROLL_ELSEWHERE(what="a deployment", by="ada", server="node2", groups=["website"])],
)
def test_planned_work_is_not_told(reporter, work):
    reporter.sees(3600, lambda cluster: cluster.said["node2"]["problems"].append(work.as_problem()))

    assert reporter.sent == []


def test_a_lost_node_with_a_story_is_not_told_again_but_its_return_is(reporter):
    def lost_with_story(cluster):
        lost(cluster)
        story("node4", "node4")(cluster)

    reporter.sees(4, lost)
    reporter.sees(600, lost_with_story)
    assert reporter.sent == []

    reporter.sees(100)
    assert reporter.sent == ["The cluster is healthy again. Over now: node-failed on node4"]


def test_a_lost_node_without_a_story_is_told(reporter):
    reporter.sees(100, lost, story("node4", "node4", at="2020-01-01T00:00:00Z"))

    assert reporter.sent == ["node4 is failed"]


def test_a_story_that_goes_on_tells_the_end_itself(reporter):
    reporter.sees(100, closed_port, story("website", "node3", is_over=False))
    reporter.sees(100)

    assert (reporter.sent, reporter.told.faults) == ([], frozenset())


@pytest.mark.parametrize("about", ["node2", "website"])
def test_a_story_does_not_stand_for_another_fault_of_its_node(reporter, about):
    reporter.sees(100, no_sync_agent, story(about, "node2"))

    assert len(reporter.sent) == 1


def test_a_node_without_a_quorum_waits_longer_says_so_and_never_outranks_the_others(reporter):
    def alone(cluster):
        lost(cluster, *NODES[1:])
        cluster.said["node1"]["lease"]["valid"] = False
        cluster.said["node1"]["problems"].append(NO_LEASE(me="node1", filters=True, balanced=False).as_problem())

    majority = Reporter()
    majority.sees(70, lambda cluster: lost(cluster, "node1"))
    reporter.sees(100, alone)
    assert reporter.sent == []

    reporter.sees(100, alone)
    assert [text.rpartition(". ")[2] for text in reporter.sent] == ["This is the view of node1, without a quorum"]
    assert not any(" is down" in text or " are down" in text for text in reporter.sent)
    assert reporter.told.rank < majority.told.rank


@pytest.mark.parametrize(
    ("fault", "messages"),
    [
        *((fault, 1) for fault in ("port-closed-everywhere", "ports-closed-on-one-node", "errors-everywhere")),
        *((fault, 1) for fault in ("check-fails-everywhere", "mirror-cut", "lost-quorum", "stale-replica")),
        *((work, 0) for work in ("rolling-restart", "deployment", "module-stopped", "drain-and-dead-application")),
        *((work, 0) for work in ("standby-drained", "node-left", "slow-node")),
    ],
)
def test_a_recorded_fault_without_its_story_makes_one_message_and_planned_work_none(reporter, fault, messages):
    status, others = recorded(fault)
    for said in (status, *others.values()):
        if isinstance(said, dict):
            said["stories"] = []
    reporter.judges(600, diagnose(status, others))

    assert len(reporter.sent) == messages
