# SPDX-License-Identifier: Apache-2.0
"""Prometheus's own tool on what we ship and what we say."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.metrics_core import Metric

from farmd.status.diagnosis import diagnose
from farmd.status.diagnosis.links import STANDBY_BEHIND
from farmd.status.metrics.families import _cause_labels, families
from tests.metrics.running import FILES, promtool
from tests.servers.documents import recipe
from tests.support.diagnosing import recorded
from tests.support.metrics.families import NODE, everything

HERE = Path(__file__).parent


class Fixed:
    """A collector of metrics that are always the same."""

    def collect(self) -> list[Metric]:
        return list(families(everything(), NODE))


def test_the_exposition_has_no_flaw() -> None:
    registry = CollectorRegistry()
    registry.register(Fixed())
    assert promtool("check", "metrics", stdin=generate_latest(registry)) == ""


@pytest.mark.parametrize("name", ["farm-rules.yml", "farm-alerts.yml"])
def test_rules_are_valid(name: str) -> None:
    promtool("check", "rules", str(FILES / name))


def test_recording_rules_do_what_their_cases_say() -> None:
    promtool("test", "rules", str(HERE / "farm-rules.test.yml"))


def series(name, values="1x200", node="node1", **labels):
    """One sample a minute."""
    labels = {"job": "farm", "instance": node} | ({} if name == "up" else {"farm": "web", "node": node}) | labels
    return {"series": name + "{" + ",".join(f'{key}="{one}"' for key, one in labels.items()) + "}", "values": values}


def cause(impact, code, values="1x300", **labels):
    return series("farm_cause", values, impact=impact, code=code, **{"member": "node2", "service": "db"} | labels)


def scraped(node="node1", sources=2):
    serves = series("farm_up", f"{min(sources, 1)}x300", node, role="node")
    return [series("up", "1x300", node), serves, series("farm_verdict_sources", f"{sources}x300", node)]


def lost(node):
    return [series("up", "1 0x300", node), series("farm_up", "1 stale", node, role="node")]


ONE = scraped()
ALONE = [series("farm_exclusive", "0x9", node) for node in ("node1", "node2")]
CASES = [  # The only alert that fires, after how many seconds, and on what.
    ("FarmAbsent", 300, []),
    ("FarmServiceDown", 30, [*ONE, cause("down", "no-listener", "1 stale"), cause("down", "module-failed", "_ 1x9")]),
    ("FarmServiceDown", 30, [*ONE, cause("down", "module-failed"), cause("at-risk", "no-listener", member="node1")]),
    ("FarmNoMemberServing", 30, [*scraped(sources=0), cause("down", "no-lease")]),
    ("FarmNoMemberServing", 90, [*lost("node1"), *lost("node2")]),
    ("FarmMemberDown", 30, [*ONE, *lost("node2"), cause("at-risk", "node-failed")]),
    (
        "FarmMemberDown",
        30,
        [*ONE, *scraped("node2", 0), cause("at-risk", "node-failed"), cause("down", "no-lease", node="node2")],
    ),
    ("FarmNotExclusive", 30, [*ONE, *ALONE, cause("at-risk", "node-failed")]),
    ("FarmVipConflict", 15, [*ONE, cause("at-risk", "vip-claimed")]),
    ("FarmApplicationGone", 60, [*ONE, cause("at-risk", "no-listener")]),
    ("FarmModuleSick", 60, [*ONE, cause("at-risk", "module-waits")]),
    *(("FarmMirrorNotInSync", 60, [*ONE, cause("at-risk", code)]) for code in sorted(STANDBY_BEHIND)),
    ("FarmMirrorNotInSync", 660, [*ONE, cause("planned", "not-in-sync")]),
    ("FarmBackupOverdue", 60, [*ONE, cause("at-risk", "backup-overdue")]),
    ("FarmStandbyBroken", 60, [*ONE, cause("at-risk", "standby-test-failed")]),
    ("FarmOverloaded", 60, [*ONE, cause("at-risk", "overloaded")]),
    (
        "FarmGreedyClient",
        30,
        [*ONE, cause("at-risk", "greedy-client"), series("farm_greedy_client", client="192.0.2.7")],
    ),
    ("FarmServiceAtRisk", 60, [*ONE, cause("at-risk", "of-a-later-release"), cause("warning", "no-tiebreaker")]),
    (
        "FarmNodeSlow",
        60,
        [*ONE, cause("warning", "node-slow", "1 stale"), cause("warning", "share-returning", "_ 1x9")],
    ),
    ("FarmCheckFails", 600, [*ONE, cause("warning", "check-fails")]),
    ("FarmConfigDrift", 600, [*ONE, cause("warning", "config-pending"), cause("warning", "config-differs")]),
    ("FarmDatagramsRejected", 300, [*ONE, cause("warning", "heartbeat-flood")]),
    ("FarmHeartbeatLoss", 300, [*ONE, cause("warning", "node-unheard")]),
    ("FarmNeedsAttention", 300, [*ONE, cause("warning", "authority-expires")]),
    ("FarmNeedsAttention", 300, [*ONE, cause("warning", "of-a-later-release"), cause("planned", "node-drained")]),
    ("FarmNodeNotServing", 900, [*ONE, *lost("node2"), cause("planned", "node-left")]),
    ("FarmExporterDown", 180, [*ONE, *lost("node2")]),
    ("FarmCollectorFailing", 300, [*ONE, series("farm_collector_success", "0x20", collector="events")]),
    ("FarmFlapping", 120, [*ONE, series("farm_membership_changes_total", "0 4x9", reason="failure")]),
    ("FarmModuleRestarts", 1980, [*ONE, series("farm_module_restarts", "0x30 2x9", module="db")]),
    ("FarmEngineRestarting", 120, [*ONE, series("farm_engines_lost_total", "0 3x9")]),
    ("FarmDrainForgotten", 14400, [*ONE, cause("planned", "node-drained")]),
]


@pytest.mark.parametrize(("alert", "after_s", "inputs"), CASES, ids=[case[0] for case in CASES])
def test_one_alert_fires_at_its_time_and_stays_the_only_one(alert, after_s, inputs, tmp_path) -> None:
    step_s = 15 if after_s < 3600 else 120
    firing = 'count by (alertname, farm) (last_over_time(ALERTS{alertstate="firing"}[1d]))'
    it = [{"labels": f'{{alertname="{alert}"' + (', farm="web"}' if inputs else "}"), "value": 1}]
    questions = [
        {"expr": firing, "eval_time": f"{at_s}s", "exp_samples": expected}
        for at_s, expected in ((after_s - step_s, []), (after_s, it), (after_s + 240, it))
    ]
    ask(inputs, questions, step_s, tmp_path)


@pytest.mark.parametrize(
    ("fault", "alert"),
    [
        ("port-closed-everywhere", "FarmServiceDown"),
        ("ports-closed-on-one-node", "FarmServiceAtRisk"),
        ("dead-application", "FarmApplicationGone"),
        ("node-cut-off", "FarmMemberDown"),
        ("errors-everywhere", "FarmServiceDown"),
        ("errors-on-one-node", "FarmServiceAtRisk"),
        ("slow-node", "FarmNodeSlow"),
        ("check-fails-everywhere", "FarmModuleSick"),
        ("mirror-cut", "FarmMirrorNotInSync"),
        ("mirror-port-blocked", "FarmMirrorNotInSync"),
        ("takeover", "FarmServiceDown"),
        ("dead-primary", "FarmMemberDown"),
        ("stale-replica", "FarmServiceDown"),
        *((work, None) for work in ("rolling-restart", "deployment", "module-stopped", "standby-drained", "node-left")),
        ("drain-and-dead-application", None),
    ],
)
def test_a_recorded_fault_gives_one_alert_and_planned_work_none(fault, alert, tmp_path) -> None:
    names = ("impact", "code", "member", "service", "runbook")
    labels = set(_cause_labels(diagnose(*recorded(fault)).causes))
    inputs = [*ONE, *(series("farm_cause", **dict(zip(names, map(str, values), strict=True))) for values in labels)]
    fired = [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else []
    firing = 'count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[1d]))'
    ask(inputs, [{"expr": firing, "eval_time": "12m", "exp_samples": fired}], 15, tmp_path)


def ask(inputs, questions, step_s, tmp_path):
    """Fail unless the shipped alerts give the expected answers."""
    rules = tmp_path / "alerts.yml"  # promtool has one interval for all groups.
    rules.write_text((FILES / "farm-alerts.yml").read_text().replace("    interval: 5s\n", ""))
    tests = [{"interval": "1m", "input_series": inputs, "promql_expr_test": questions}]
    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(rules)], "evaluation_interval": f"{step_s}s", "tests": tests}))
    promtool("test", "rules", str(file))


def test_each_alert_has_a_case() -> None:
    assert {case[0] for case in CASES} == set(re.findall(r"- alert: (\w+)", (FILES / "farm-alerts.yml").read_text()))


def test_the_manual_shows_a_valid_configuration(tmp_path: Path) -> None:
    (tmp_path / "prometheus.yml").write_text(recipe("how-to/monitoring.md", "scrape_configs"))
    for rules in FILES.glob("*.yml"):
        (tmp_path / rules.name).write_bytes(rules.read_bytes())
    promtool("check", "config", str(tmp_path / "prometheus.yml"))
