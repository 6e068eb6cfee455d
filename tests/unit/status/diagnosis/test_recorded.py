# SPDX-License-Identifier: Apache-2.0
"""Each fault that a lab has recorded has one cause, whatever the nodes are called and however they word it."""

import json
import re

import pytest

from farmd.control.operations.recover.plan import RecoveryChoices, plan_recovery
from farmd.status.diagnosis import diagnose
from tests.support.diagnosing import recorded

FAULTS = {  # Whether the cluster is healthy, and each cause: impact, code, nodes and services.
    "port-closed-everywhere": (False, ["down port-closed node1 node2 node3 pool"]),
    "ports-closed-on-one-node": (False, ["at-risk port-closed node2 default", "at-risk port-closed node2 pool"]),
    "dead-application": (False, ["at-risk no-listener node3 default"]),
    "node-cut-off": (False, ["at-risk node-failed node3"]),
    "lost-quorum": (False, ["down no-lease node1 default pool pool-tls web"]),
    "errors-everywhere": (False, ["down clients-get-errors node1 node2 node3 pool-tls"]),
    "errors-on-one-node": (False, ["at-risk node-fails-clients node2 pool-tls"]),
    "slow-node": (True, ["warning node-slow node3 pool"]),
    "check-fails-everywhere": (False, ["at-risk module-not-serving node1 node2 node3 web"]),
    "mirror-cut": (False, ["at-risk mirror-peer-lost node2 db"]),
    "mirror-port-blocked": (False, ["at-risk mirror-port-blocked node2 db"]),
    "takeover": (False, ["down node-failed node2 db", "at-risk module-waits node1 db"]),
    "dead-primary": (False, ["at-risk node-failed node2"]),
    "only-third-node-left": (False, ["down no-lease node3 db website"]),
    "stale-replica": (False, ["down no-current-replica node2 db"]),
    "rolling-restart": (True, ["planned roll-under-way node2 web"]),
    "deployment": (True, ["planned roll-under-way node2 website"]),
    "module-stopped": (False, ["planned module-stopped node2 web"]),
    "drain-and-dead-application": (True, ["planned node-drained node3"]),
    "standby-drained": (True, ["planned node-drained node1"]),
    "node-left": (False, ["planned node-left node3"]),
}


def outcome(status, others):
    diagnosis = diagnose(status, others)
    causes = [" ".join((cause.impact, cause.code, *cause.nodes, *cause.services)) for cause in diagnosis.causes]
    return diagnosis.is_healthy, causes


@pytest.mark.parametrize("fault", FAULTS)
def test_the_causes(fault):
    assert outcome(*recorded(fault)) == FAULTS[fault]


@pytest.mark.parametrize(("new_module", "is_excused"), [("web", True), ("shop", False)])
def test_a_module_that_a_deployment_is_setting_up_is_no_fault(new_module, is_excused):
    status, others = recorded("check-fails-everywhere")
    status["operations"] = [{"kind": "application", "new_modules": [new_module]}]
    assert outcome(status, others) == ((True, []) if is_excused else FAULTS["check-fails-everywhere"])


@pytest.mark.parametrize(("applications", "is_blamed"), [(["shop"], True), (["shop", "blog"], False)])
def test_errors_at_a_proxy_that_several_sites_share_are_not_its_outage(applications, is_blamed):
    status, others = recorded("errors-everywhere")
    for node_status in (status, *others.values()):
        node_status["proxies"] = [
            {"module": "pool-tls", "application": name, "seconds": 10, "nodes": []} for name in applications
        ]
    assert outcome(status, others) == (FAULTS["errors-everywhere"] if is_blamed else (True, []))


@pytest.mark.parametrize("fault", FAULTS)
def test_names_that_are_words_and_other_sentences_change_nothing(fault):
    def renamed(text):
        return re.sub(r"\bnode([123])\b", lambda found: ("is", "no", "on")[int(found[1]) - 1], text)

    status, others = json.loads(renamed(json.dumps(recorded(fault))))
    for said in (status, *others.values()):
        for problem in said["problems"] if isinstance(said, dict) else ():
            problem |= {"text": "something is wrong on this node", "next_step": "Look"}
    is_healthy, causes = FAULTS[fault]
    assert outcome(status, others) == (is_healthy, list(map(renamed, causes)))


@pytest.mark.parametrize(
    ("fault", "actions", "must_be_off"),
    [
        ("lost-quorum", [("alone", "node1", "")], ("node2", "node3")),
        ("only-third-node-left", [("alone", "node3", "")], ("node1", "node2")),
        ("stale-replica", [("promote", "node2", "stale")], ("node1",)),
        ("takeover", [], ()),
        ("dead-primary", [], ()),
    ],
)
def test_the_plan_of_recover(fault, actions, must_be_off):
    plan = plan_recovery(diagnose(*recorded(fault)), RecoveryChoices())
    assert ([(step.verb, step.node, step.accept) for step in plan.actions], plan.must_be_off) == (actions, must_be_off)


def test_a_cause_keeps_what_follows_from_it():
    (cause,) = diagnose(*recorded("dead-application")).causes
    assert {problem["code"] for problem in cause.consequences} == {"peer-cannot-serve"}
