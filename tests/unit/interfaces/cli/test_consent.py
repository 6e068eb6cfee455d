# SPDX-License-Identifier: Apache-2.0
"""Plan, consent and run, through farmctl and the real API."""

import io
import json
from dataclasses import replace

import pytest

from farmd.base.findings.catalogue.api import WRONG_TYPE
from farmd.base.findings.catalogue.consent import CONSENT_NEEDED, PLAN_STALE, RISK_NOT_ACCEPTED
from farmd.client import Client
from farmd.control.operations import clock
from farmd.control.operations.clients import Clients
from farmd.daemon.runtime.change_route import Prepared
from farmd.interfaces.cli.consent import plan_text
from farmd.interfaces.cli.main import run
from farmd.model.answers import MirrorData
from farmd.model.plans import ChangePlan, Consent, PlanStep, Risk
from tests.unit.fake_farmd import ask
from tests.unit.interfaces.cli.failing import fails

ALONE = ["undrain", "node1", "--alone"]
COSTLY = ChangePlan("Reload", (PlanStep("reload", "It reloads"),), (Risk("costly", "It costs"),))


@pytest.fixture
def stdin(monkeypatch):
    def give(typed, *, is_terminal=True):
        monkeypatch.setattr("sys.stdin", io.StringIO(typed))
        monkeypatch.setattr("sys.stdin.isatty", lambda: is_terminal)

    give("y\nsecond-primary\n", is_terminal=False)  # What is piped in is no consent.
    return give


@pytest.fixture
def cut_off(farm, stdin):
    """node1 has a replica of db, and cannot hear node2, which has the other."""
    mirror = MirrorData(name="db", role="waiting", in_sync=False, directory="/srv", why="", wanted=True, serving=False)
    farm.backend.current["mirrors"] = [mirror]
    farm.backend.current["pairs"] = {"db": ["node1", "node2"], "elsewhere": ["node2", "node3"]}
    farm.backend.current["members"][1]["state"] = "failed"
    return farm


@pytest.fixture
def plans(farm, stdin, monkeypatch):
    """The plans that `node reload` gets, one after the other. The last one stays."""
    coming, reload = [COSTLY], farm.backend.reload

    async def plan():
        return Prepared(coming.pop(0) if coming[1:] else coming[0], (await reload()).run)

    monkeypatch.setattr(farm.backend, "reload", plan)
    return coming


def test_without_a_terminal_a_risk_is_refused_with_the_option_that_covers_it(farm, plans):
    refusal = fails(["node", "reload"], 8, CONSENT_NEEDED)
    assert (refusal.values["options"], farm.backend.asked) == ("--yes", [])

    assert run(["node", "reload", "--yes"]) == 0
    assert farm.backend.asked == [("reload",)]


@pytest.mark.parametrize(("typed", "status"), [("y\n", 0), ("n\n", 130), ("\n", 130), ("", 130)])
def test_at_a_terminal_the_plan_is_shown_and_only_a_yes_runs_it(farm, plans, stdin, capsys, typed, status):
    stdin(typed)
    assert run(["node", "reload"]) == status
    assert farm.backend.asked == [("reload",)] * (status == 0)
    assert plan_text(COSTLY) in capsys.readouterr().err


def test_a_plan_that_has_changed_while_the_person_read_it_is_refused(farm, plans, stdin):
    plans.append(replace(COSTLY, basis="another revision", ident=""))
    stdin("y\n")
    fails(["node", "reload"], 8, PLAN_STALE)
    assert farm.backend.asked == []


def test_a_change_in_farmctl_is_planned_again_after_a_slow_answer(tmp_path):
    class Slow(Consent):
        def consent_to(self, plan):
            clock.sleep(0.3)
            return Consent(yes=True, plan=plan.ident)

    coming = [COSTLY, replace(COSTLY, basis="another revision", ident="")]
    with pytest.raises(Exception, match="plan") as raised:
        Clients(tmp_path, consenter=Slow()).agree(lambda: coming.pop(0))
    assert PLAN_STALE.matches(raised.value)


@pytest.mark.parametrize("options", [[], ["--yes"], ["--yes", "--accept", "stale"]])
def test_yes_does_not_cover_a_second_primary(cut_off, options):
    refusal = fails([*ALONE, *options], 8, RISK_NOT_ACCEPTED)
    assert (refusal.values["options"], cut_off.backend.asked) == ("--accept second-primary", [])


@pytest.mark.parametrize(
    ("options", "typed", "status"),
    [(["--accept", "second-primary"], None, 0), ([], "second-primary\n", 0), ([], "y\n", 130), (["--yes"], "\n", 130)],
)
def test_a_second_primary_needs_its_code(cut_off, stdin, options, typed, status):
    if typed:
        stdin(typed)
    assert run([*ALONE, *options]) == status
    assert cut_off.backend.asked == [("ready", "node1", "alone")] * (status == 0)


def test_a_node_with_both_replicas_on_its_side_goes_on_alone_as_it_is_told(cut_off):
    cut_off.backend.current["members"][1]["state"] = "up"
    assert run(ALONE) == 0


def test_a_dry_run_prints_the_plan_that_the_api_gives_and_changes_nothing(cut_off, capsys):
    assert run([*ALONE, "--dry-run", "--json", "--accept", "second-primary"]) == 0
    shown = json.loads(capsys.readouterr().out)["data"]

    assert ask(cut_off, "POST", "/v1/plans/members/node1/undrain", b'{"alone": true}')[1]["data"] == shown
    assert [(risk["code"], risk["needs"]) for risk in shown["risks"]][1:] == [("second-primary", "code")]
    assert cut_off.backend.asked == []


def test_the_api_refuses_with_the_plan_and_takes_consent_in_the_body(cut_off):
    def undrain(**consent):
        return ask(cut_off, "POST", "/v1/members/node1/undrain", json.dumps({"alone": True, **consent}).encode())

    status, refusal = undrain(yes=True)
    assert (status, refusal["data"]["finding"]) == (409, RISK_NOT_ACCEPTED.code)
    assert undrain(accept=[1])[1]["data"]["finding"] == WRONG_TYPE.code
    assert undrain(accept="second-primary", plan="0")[1]["data"]["finding"] == PLAN_STALE.code
    assert cut_off.backend.asked == []

    assert undrain(accept="second-primary", plan=refusal["data"]["values"]["plan"]["ident"])[0] == 200
    Client(cut_off.path, consenter=Consent(accept=("second-primary",))).undrain("node1", alone=True)
    assert cut_off.backend.asked == [("ready", "node1", "alone")] * 2


def test_a_plan_cannot_steer_the_terminal():
    plan = ChangePlan("Drain \x1b[2Jx", (PlanStep("drain", "a\nRisk none"),), details="\x1b]0;title\x07-old\n+new")
    assert plan_text(plan) == "-old\n+new\nPlan: Drain x\n  1. a Risk none"
