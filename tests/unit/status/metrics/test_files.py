# SPDX-License-Identifier: Apache-2.0
"""The dashboard, alerts and rules as files: current, and about metrics, codes and pages that exist."""

import json
import re
import runpy
import subprocess

import pytest

from farmd.base.findings.catalogue import kinds_by_code
from farmd.model.cluster.nodes import MemberState
from farmd.status.metrics.catalogue import CATALOGUE
from tests.metrics.running import FILES

ROOT = FILES.parents[3]
DASHBOARD = (FILES / "farm-overview.json").read_text()
ALERTS = (FILES / "farm-alerts.yml").read_text()
PANELS = json.loads(DASHBOARD)["panels"]


@pytest.mark.filterwarnings("ignore:Prefer using dashboardv2")  # Older Grafanas do not read that schema.
def test_the_dashboard_is_what_its_generator_writes():
    assert runpy.run_path(ROOT / "packaging/dashboard.py")["text"]() == DASHBOARD, "run `make docs`"


def test_eight_panels_are_open_and_none_overlaps_another():
    assert [one.get("collapsed", False) for one in PANELS] == [False] * 8 + [True] * (len(PANELS) - 8)
    places = [one["gridPos"] for top in PANELS for one in (top, *top.get("panels", ()))]
    cells = [(one["x"] + x, one["y"] + y) for one in places for x in range(one["w"]) for y in range(one["h"])]
    assert (len(cells), max(cells)[0]) == (len(set(cells)), 23)


def test_each_state_of_a_member_has_a_colour_and_only_up_is_green():
    (nodes,) = (one for one in PANELS if one["title"] == "Nodes")
    words = nodes["fieldConfig"]["defaults"]["mappings"][0]["options"].values()
    assert {one["text"]: one["color"] == "green" for one in words} == {one: one == "up" for one in MemberState}


@pytest.mark.parametrize("name", ["farm-overview.json", "farm-alerts.yml", "farm-rules.yml"])
def test_only_metrics_that_exist_are_asked_for(name):
    named = re.findall(r"\b(farm_\w+?)(?:_bucket|_sum|_count)?(?![\w:])", (FILES / name).read_text())
    assert set(named) - set(CATALOGUE) == set()


def test_the_lists_of_codes_are_what_their_generator_writes():
    assert runpy.run_path(ROOT / "packaging/alerts.py")["text"]() == ALERTS, "run `make docs`"


def test_alerts_name_only_codes_that_exist():
    named = "|".join(re.findall(r'code[=!]~?"([^"]+)"', ALERTS)).split("|")
    assert [one for one in named if not any(re.fullmatch(one, code) for code in kinds_by_code())] == []


def test_each_alert_has_a_runbook():
    pages = re.findall(r"/user/farmd/(.+)\.html", ALERTS)
    assert len(pages) == ALERTS.count("- alert: ")
    assert {page for page in pages if not (ROOT / f"docs/{page}.md").exists()} == {"{{ $labels.runbook }}"}


def test_a_failure_between_two_steps_of_a_week_is_annotated(tmp_path):
    """Grafana asks for at most one point a pixel, so over seven days its step is about 5 min."""
    query = json.loads(DASHBOARD)["annotations"]["list"][0]["expr"]
    query = re.sub(r"\$(job|farm)", ".*", query).replace("$__rate_interval", "315s")
    series = [
        {
            "series": f'farm_membership_changes_total{{job="j",farm="f{number}",reason="failure"}}',
            "values": f"0x{31 + 3 * number} 1x90",
        }
        for number in range(10)
    ]
    expected = [{"labels": "{}", "value": len(series)}]
    test = {"expr": f"count(max_over_time(({query})[15m:5m]))", "eval_time": "15m", "exp_samples": expected}
    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"tests": [{"interval": "10s", "input_series": series, "promql_expr_test": [test]}]}))

    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_table_has_no_footer():
    """Grafana's current schema has no such option."""
    assert ["footer" in panel["options"] for panel in PANELS if panel["type"] == "table"] == [False]
