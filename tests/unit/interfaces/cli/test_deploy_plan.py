# SPDX-License-Identifier: Apache-2.0
"""`farmctl deploy --dry-run` lists the files above farmd's plan, and begins nothing."""

import json

import pytest

from farmd.base.envelope import envelope
from farmd.base.net.codec import to_json
from farmd.client import Client, read_answer
from farmd.model.plans import ChangePlan, PlanStep

PLAN = ChangePlan("Deploy /srv/www", (PlanStep("switch", "node1 switches", "node1"),))
CHANGES = {"path": "/srv/www", "is_first": False, "count": 1, "changes": [{"kind": "changed", "name": "index.html"}]}
JOB = {"job": "1", "is_over": True, "steps": [{"step": "changes", "node": "node1", "values": CHANGES}]}
ANSWERS = {
    "GET /v1/sync": {"paths": [{"directory": "/srv/www", "is_certbots": False}]},
    "POST /v1/sync": JOB,
    "GET /v1/sync/jobs/1?after=0": JOB,
    "POST /v1/plans/operations": to_json(PLAN),
}


@pytest.fixture(autouse=True)
def farmd(monkeypatch):
    def call(_, method, target, kind, body=None, **__):
        assert (body or {}).get("action", "compare") == "compare"
        return read_answer(200, json.dumps(envelope(kind, ANSWERS[f"{method} {target}"], node="node1")).encode(), "")

    monkeypatch.setattr(Client, "_call", call)


def test_it_lists_the_files_and_keeps_the_ident_that_farmd_will_check(ctl, tmp_path):
    words = "deploy", str(tmp_path), "--to", "/srv/www", "--dry-run"
    text, plan = ctl(*words).out, json.loads(ctl(*words, "--json").out)["data"]
    assert text.index("index.html") < text.index("node1 switches")
    assert (plan["ident"], "index.html" in plan["details"]) == (PLAN.ident, True)


@pytest.mark.parametrize("command", ["deploy", "patch", "node remove node3"])
def test_a_dry_run_aborts_nothing(ctl, command):
    error = json.loads(ctl(*command.split(), "--abort", "--dry-run", "--json", code=2).err.splitlines()[-1])
    assert error["data"]["finding"] == "steering-usage"
