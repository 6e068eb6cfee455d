# SPDX-License-Identifier: Apache-2.0
"""A problem is hidden only by what the links name as its cause."""

import ast
from graphlib import TopologicalSorter
from itertools import combinations

import pytest

from farmd.base.findings.catalogue import (
    configuration,
    kinds_by_code,
    members,
    mirrors,
    modules,
    network,
    sync,
    traffic,
)
from farmd.base.findings.catalogue.admin import NOTIFICATION_FAILED
from farmd.base.findings.finding import Severity
from farmd.status.diagnosis import diagnose, links
from farmd.status.diagnosis.causes import without_repetitions
from tests.support.diagnosing import causes, judge, report
from tests.unit.interfaces.console.stage import Cluster
from tests.unit.sources import NODES, ROOT

PROBLEMS = [kinds[0] for kinds in kinds_by_code().values() if kinds[0].severity is not Severity.REFUSAL]
UNRELATED = (
    members.NODE_DRAINED(node="node2"),
    sync.SYNC_AGENT_DOWN(me="node2"),
    sync.SYNC_LOCAL_DELETION(me="node2", path="/var/www"),
    network.VIP_CLAIMED(address="192.0.2.100"),
    configuration.CONSOLE_CERTIFICATE_EXPIRES(),
    NOTIFICATION_FAILED(),
    modules.STANDBY_TEST_FAILED(module="shopdb"),
    mirrors.MIRROR_DISK_FULL(mirror="nfs"),
)


def explainers(code):
    return {cause for link in links.links_to(code) for cause in link.causes}


def test_no_link_leads_back_to_its_effect():
    TopologicalSorter({kind.code: explainers(kind.code) for kind in PROBLEMS}).prepare()  # Its error names the circle.


def test_of_any_two_problems_of_a_node_both_are_causes_unless_a_link_joins_them():
    status = Cluster().said["node2"] | {"pairs": {}, "modules": [], "mirrors": [], "rules": []}
    status["members"] = [status["members"][1] | {"groups": []}]
    problems = [kind(module="website").as_problem() for kind in PROBLEMS if not kind.explains_all]
    wrong = []
    for first, second in combinations(problems, 2):
        codes = {first["code"], second["code"]}
        if not (first["code"] in explainers(second["code"]) or second["code"] in explainers(first["code"])):
            shown = {cause.code for cause in diagnose(status | {"problems": [first, second]}).causes}
            wrong += [codes] * (not codes <= shown)
    assert (len(problems) > 200, wrong) == (True, [])


def test_faults_that_have_nothing_to_do_with_each_other_are_all_causes():
    report(cluster := Cluster(), "node2", *UNRELATED)
    assert {cause[1] for cause in causes(cluster)} == {finding.kind.code for finding in UNRELATED}


@pytest.mark.parametrize("other", [*UNRELATED[1:], configuration.KEYS_DIFFER(), sync.SYNC_BEHIND(path="/var/www")])
def test_a_dead_web_server_is_a_cause_beside_another_fault(other):
    report(cluster := Cluster(), "node2", traffic.NO_LISTENER(group="website"), other)
    assert {cause[1] for cause in causes(cluster)} == {"no-listener", other.kind.code}


def test_the_same_fault_of_two_services_or_paths_is_told_for_each():
    changed = [sync.SYNC_LOCAL_DELETION(me="node2", path=path) for path in ("/etc/nginx", "/var/www")]
    failed = [modules.MODULE_FAILED(module=name) for name in ("report-job", "website")]
    report(cluster := Cluster(), "node2", *failed, *changed)
    assert [cause.text for cause in judge(cluster)[0].causes] == [
        f"{'node2 says: ' * (finding in failed)}{finding.text}" for finding in (*failed, *changed)
    ]


def test_nothing_hides_a_code_of_a_later_release():
    report(cluster := Cluster(), "node2", members.NODE_DRAINED(node="node2"), traffic.NO_LISTENER(group="website"))
    cluster.said["node2"]["problems"][1]["code"] = "of-a-later-release"
    assert causes(cluster) == [("at-risk", "of-a-later-release", "node2"), ("planned", "node-drained", "node2")]


def test_a_status_leaves_out_what_repeats_another_problem_but_a_warning_hides_no_error():
    found = [members.NODE_FAILED(node="node2"), members.NODE_LEFT(node="node3")]
    found += [traffic.PEER_CANNOT_SERVE(peer=node, group="web") for node in ("node2", "node3", "node4")]
    assert without_repetitions(found, "node1") == [*found[:2], *found[3:]]
    assert without_repetitions([*found, members.NODE_REMOVED()], "node1") == [members.NODE_REMOVED()]


def test_the_diagnosis_spells_no_code():
    spelt = [
        f"{path.name}:{node.lineno}"
        for path, nodes in NODES.items()
        for node in (nodes if path.is_relative_to(ROOT / "farmd/status/diagnosis") else ())
        if isinstance(node, ast.Constant) and node.value in kinds_by_code() and "-" in node.value
    ]
    assert spelt == []
