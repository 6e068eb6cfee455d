# SPDX-License-Identifier: Apache-2.0
"""`farmctl status`: what people read, what scripts read, and waiting for green."""

from __future__ import annotations

import json
import signal
from dataclasses import replace
from pathlib import Path
from typing import cast
from unittest.mock import MagicMock, Mock

import pytest

from farmd.base.errors import DaemonUnreachable, KernelError
from farmd.base.findings.catalogue.footprint import WRITES_NOT_MIRRORED
from farmd.base.findings.catalogue.health import CLUSTER_UNHEALTHY, SELF_WITHOUT_LEASE
from farmd.base.findings.catalogue.tools import NO_NODES_TO_ASK
from farmd.base.phrases import duration
from farmd.client import Answer, Client
from farmd.control.operations.module_changes.module_condition import condition
from farmd.interfaces.cli.main import run
from farmd.interfaces.cli.output import Style, age, table
from farmd.interfaces.cli.report.status_text import STATE_COLOURS, StatusText
from farmd.interfaces.cli.report.why import why
from farmd.model.answers import FarmStatus, GroupShare, MirrorData, ModuleData
from farmd.model.cluster.nodes import MemberState
from farmd.status.diagnosis import diagnose
from tests.health import unhealthy
from tests.support.problems import made_up
from tests.unit.fake_farmd import Served, farm_status, farmctl, line_of, member, running_farmctl, serving
from tests.unit.interfaces.cli.failing import fails

NOW = "2026-08-01T12:03:12.400Z"


def shown(status: FarmStatus, style: Style | None = None, *, verbose=True, said=None, name=None) -> str:
    answer = Answer(status, "node1", NOW, (), {})
    return str(StatusText(answer, said or {}, diagnose(status, said), style or Style(), verbose, name))


def test_a_healthy_cluster_reads_like_this() -> None:
    assert shown(farm_status(), verbose=False, said={"node2": farm_status(), "node3": farm_status()}) == (
        """\
cluster web as node1 sees it: healthy

SERVICE  VERDICT  VIP          CAUSE
default  served   10.77.0.100  -

NODE   STATE  SINCE  CONNECTIONS  SERVICES
node1  UP     3m12s            4  default 33%
node2  UP     3m12s            4  default 33%
node3  UP     3m12s            4  default 33%"""
    )
    assert shown(farm_status()).endswith(
        """\
SERVICE  NODE   WEIGHT  SHARE
default  node1     100  33.4%
default  node2     100  33.4%
default  node3     100  33.4%

RULE  VIP          PORT    AFFINITY   SERVICE
web   10.77.0.100  80/tcp  client-ip  default

  view      epoch 12, started 3m12s ago
  lease     valid, 0.41s left
  profile   exclusive
  delivery  flood
  VIPs      10.77.0.100, fd77::100
  filter    eth0 generic (veth)"""
    )


def test_only_open_conditions_of_this_node_are_shown():
    conditions = [
        {"group": "default", "name": "shared-paths", "state": "unmet", "finding": {"text": "it lacks version 3"}},
        {"group": "unused", "name": "shared-paths", "state": "unmet", "finding": {"text": "it lacks version 3"}},
        {"group": "job", "name": "shared-paths", "state": "met", "finding": None},
        {"group": "db", "name": "module", "state": "unknown", "finding": {"text": "it is for other nodes"}},
    ]
    lines = [line for line in shown(farm_status() | {"conditions": conditions}).splitlines() if "condition" in line]

    assert lines == ["  condition shared-paths of default is unmet: it lacks version 3"]


def test_the_last_drill_of_a_module_is_the_last_line_while_the_module_is_there() -> None:
    status, at = farm_status(), "2026-08-01T12:00:00.000Z"
    module = {"name": "db", "mode": "mirror", "state": "PRIM", "readiness": "Ready", "since": at, "serving": True}
    status["modules"] = [cast(ModuleData, module | {"wanted": True, "trouble": "", "waits_for": "", "checks": []})]
    status["drills"] = [
        {"module": name, "at": at, "good": True, "text": f"{name} went to node2 and back"} for name in ("db", "removed")
    ]
    assert shown(status).endswith("\n\ndb went to node2 and back, 3m12s ago")
    status["modules"][0]["trial"] = {"at": at, "good": True, "text": "db started on a clone", "running": False}
    assert shown(status).endswith("back, 3m12s ago"), "a primary's trial says nothing about its standby"
    status["modules"][0]["state"] = "SECOND"
    assert shown(status).endswith("node1: the standby of db last passed its drill 3m12s ago\n  db started on a clone")
    status["modules"][0]["trial"]["failure"] = "db lacks a file"
    assert "has failed its drill, and last passed it 3m12s ago" in shown(status)
    status["modules"][0]["trial"]["automatic"] = False
    assert 'set trial = "auto" with `farmctl module edit db`' in shown(status)
    status["modules"][0]["trial"]["impossible"] = "it has no services"
    assert "the standby of db was never tried: it has no services" in shown(status)
    status["modules"][0]["trial"]["has_served"] = True
    assert "never tried" not in shown(status)


def test_a_story_does_not_call_a_farm_unwell_that_has_no_problem_any_more() -> None:
    story = {
        "id": "a1",
        "about": "node3",
        "nodes": ["node3"],
        "at": NOW,
        "text": "nothing on node3 listened on web. It is not healthy yet: see `farmctl status`.",
    }
    status = cast(FarmStatus, farm_status() | {"stories": [story]})
    assert "listened on web. (farmctl why a1)" in shown(status)
    status["problems"] = [made_up("error", "nothing listens", "Start it")]
    assert "not healthy yet" in shown(status)


def test_a_farm_with_problems_says_so_first() -> None:
    status = farm_status()
    status["rules"] = []
    status["exclusive"] = False
    status["problems"] = [
        made_up("warning", "the disk is slow", "Look at it"),
        made_up("error", "node3 is failed", "See whether its farmd runs"),
    ]
    draining = member(2, "draining", connections=7)
    draining["groups"] = [GroupShare(group="default", weight=100, effective_weight=0, buckets=0, share=0.0)]
    draining["held_connections"] = 1
    gone = member(3, "failed", connections=None)
    gone.update({"held_connections": None, "since": "2026-08-01T12:03:00.000Z", "last_heard_seconds": 12.031})
    witness = member(4, "unseen", role="witness", connections=None)
    witness.update({"since": None, "last_heard_seconds": None, "held_connections": None})
    status["members"] = [member(1), draining, gone, witness]

    assert shown(status, verbose=False) == (
        """\
cluster web as node1 sees it: NOT HEALTHY: node3 is failed

!! node3 is failed [node3-is-failed]
   -> See whether its farmd runs
!  the disk is slow [the-disk-is-slow]
   -> Look at it

NODE     STATE     SINCE  CONNECTIONS  SERVICES
node1    UP        3m12s            4  -
node2    DRAINING  3m12s            7  -
node3    FAILED    12s              -  -
witness  UNSEEN    -                -  witness

node2 still serves 1 connection of clients that have moved to other nodes"""
    )
    status["lease"] = {"left_seconds": 0.0, "valid": False}
    assert "lease     ended: this node accepts nothing\n  profile   exclusive, exclusive=false" in shown(status)


def test_a_healthy_site_with_a_database_fits_15_lines():
    trial = {"at": NOW, "good": True, "text": "db started on a clone", "running": False}
    module = {"readiness": "Ready", "since": NOW, "wanted": True, "trouble": "", "waits_for": "", "checks": []}
    site = module | {"name": "default", "mode": "farm", "state": "UP", "serving": True}
    primary = module | {"name": "db", "mode": "mirror", "state": "PRIM", "serving": True}
    standby = primary | {"state": "SECOND", "serving": False, "trial": trial}
    story = {"id": "a1", "about": "db", "nodes": ["node1"], "at": NOW, "text": "db was handed over."}
    status = farm_status() | {"pairs": {"db": ["node2", "node3"]}, "stories": [story], "modules": [site]}
    said = {"node2": status | {"modules": [site, primary]}, "node3": status | {"modules": [site, standby]}}

    lines = shown(status, verbose=False, said=said).splitlines()

    assert lines[0].endswith(": healthy")
    assert lines[-2:] == [
        "node3: the standby of db last passed its drill 0s ago",
        "0s ago: db was handed over. (farmctl why a1)",
    ]
    assert len(lines) <= 15


def test_without_quorum_no_node_has_a_share():
    status = farm_status()
    status["lease"] = {"left_seconds": 0.0, "valid": False}
    status["members"] = [member(1), member(2, "failed"), member(3, "failed")]

    assert "%" not in shown(status)


def test_a_group_without_rules_is_not_shown():
    status = farm_status()
    status["groups"], status["rules"][0]["group"] = ["default", "heavy"], "heavy"
    for node in status["members"]:
        node["groups"].append(node["groups"][0] | {"group": "heavy"})

    assert ("default" in shown(status), "heavy    node1     100  33.4%" in shown(status)) == (False, True)


@pytest.mark.parametrize(("buckets", "percent"), [(0, 0), (40, 2)])
def test_a_lowered_weight_reads_as_in_its_event(buckets, percent):
    status = farm_status() | {"weight_limits": [{"group": "default", "weight": 2, "ceiling": 100, "reason": "slow"}]}
    status["members"][0]["groups"][0] |= {"buckets": buckets, "share": buckets / 4096, "effective_weight": percent}

    assert f"node1 takes {percent} % of its weight in default: slow" in shown(status)


def test_each_cause_is_named_with_its_consequences_beneath():
    status = farm_status()
    dead, lags, full = (made_up("error", text, f"Mend {text}", code=text) for text in ("dead", "lags", "full"))
    causes = [Mock(problem=dead, consequences=[lags]), Mock(problem=full, consequences=[])]
    diagnosis = replace(diagnose(status), causes=causes, problems=[lags, dead, full])
    text = StatusText(Answer(status, "node1", NOW, (), {}), {}, diagnosis, Style())

    assert list(text._problem_lines()) == [
        "!! dead [dead]",
        "   so lags [lags]",
        "   -> Mend dead",
        "!! full [full]",
        "   -> Mend full",
    ]


def test_a_server_with_only_a_mirror_is_not_told_to_begin_a_cluster() -> None:
    status = farm_status()
    status["farm"] = ""
    assert "farmctl init" in shown(status)
    assert shown(status).splitlines()[0] == "node1 is in no cluster"

    mirror = {"name": "m", "role": "waiting", "directory": "/srv", "why": "", "wanted": True, "serving": False}
    assert "farmctl init" not in shown(cast(FarmStatus, {**status, "mirrors": [mirror | {"in_sync": False}]}))


def test_a_removed_server_does_not_call_the_others_failed() -> None:
    status = farm_status()
    status["members"] = [member(1), member(2, "failed"), member(3, "failed")]
    status["problems"] = [made_up("error", "it is out", "Join", explains_all=True)]

    assert shown(status).splitlines()[0].endswith("NOT HEALTHY: it is out")
    assert "failed" not in shown(status).lower()


@pytest.mark.parametrize(("mode", "end"), [("mirror", "has no current replica yet"), ("light", "on this node only")])
def test_alone_is_explained(mode: str, end: str) -> None:
    module = {"name": "db", "mode": mode, "state": "ALONE", "readiness": "Ready", "trouble": "", "waits_for": ""}
    assert condition(cast(ModuleData, module | {"checks": []})).endswith(end)


def test_colour_changes_no_letter_and_no_column() -> None:
    plain, coloured = shown(farm_status()), shown(farm_status(), Style(colour=True))

    stripped = coloured
    for code in ("\x1b[32m", "\x1b[31m", "\x1b[1m", "\x1b[33m", "\x1b[0m"):
        stripped = stripped.replace(code, "")
    assert coloured != plain
    assert stripped == plain


def test_a_node_without_a_view_is_not_healthy() -> None:
    status = farm_status()
    status["view"] = None
    status["lease"]["valid"] = False
    assert unhealthy(status)[0] == "the other nodes have not let this node in yet"
    for each in status["members"]:
        each["state"] = MemberState.JOINING
    assert unhealthy(status)[0] == "the nodes have not agreed on who serves"
    assert "view      none yet" in shown(status)


def test_a_farm_without_its_database_is_not_healthy() -> None:
    """It was given up on this node, or is tried again for ever."""
    status = farm_status()
    share = GroupShare(group="db", weight=0, effective_weight=0, buckets=0, share=0.0)
    for each in status["members"]:
        each["groups"].append(share)
    for wanted, trouble, reasons in ((True, "", 1), (False, "stopped for good", 1), (False, "", 0)):
        status["modules"] = [cast(ModuleData, {"name": "db", "state": "STOP", "wanted": wanted, "trouble": trouble})]
        assert unhealthy(status) == ["service db is down"] * reasons
    status["modules"][0]["wanted"] = True
    status["members"][2]["groups"] = [GroupShare(group="db", weight=100, effective_weight=100, buckets=4096, share=1.0)]
    assert unhealthy(status) == []


def test_a_farm_with_a_grave_problem_is_not_healthy_though_clients_are_served() -> None:
    status = farm_status()
    status["problems"] = [made_up("warning", "the disk is slow", "")]
    assert unhealthy(status) == []
    status["problems"].append(made_up("error", "module db stopped for good", ""))
    assert unhealthy(status) == ["module db stopped for good"]


def test_a_witness_needs_no_lease_and_drained_nodes_are_healthy() -> None:
    status = farm_status()
    status["lease"] = {"left_seconds": 0.0, "valid": False}
    status["members"] = [member(1, role="witness"), member(2, "drained"), member(3, "draining")]
    assert unhealthy(status) == []


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.414, "0.414s"), (-1, "0s"), (9.9, "9.9s"), (59.9, "59s"), (60, "1m00s"), (7500, "2h05m"), (356400, "4d03h")],
)
def test_durations_show_their_two_largest_units(seconds: float, text: str) -> None:
    assert duration(seconds) == text


def test_ages_are_counted_from_the_answers_own_clock() -> None:
    assert age("2026-08-01T12:00:00.000Z", NOW) == "3m12s"
    assert age(None, NOW) == ""


def test_tables_have_as_many_fields_in_every_line() -> None:
    text = table(("A", "LONG"), [("x", ""), ("yyy", "1")], right=("LONG",))
    assert text == "A    LONG\nx       -\nyyy     1"


def test_the_command_prints_warnings_on_stderr_and_the_status_on_stdout(farm: Served) -> None:
    farm.backend.said.append("the engine is slow")

    result = farmctl("--socket", str(farm.path), "status")

    assert result.returncode == 0
    assert result.stdout.startswith("cluster web as node1 sees it: healthy\n")
    assert result.stderr == "farmctl: warning: the engine is slow\n"


def test_json_is_the_daemons_envelope_with_the_verdict(farm: Served) -> None:
    result = farmctl("status", "--json", FARMCTL_SOCKET=str(farm.path))

    answer = json.loads(result.stdout)
    assert answer["kind"] == "FarmStatus"
    assert [(one["name"], one["state"]) for one in answer["data"].pop("verdicts")] == [("default", "served")]
    assert answer["data"] == farm_status() | {"healthy": True, "unhealthy_because": [], "notes": []}


def test_a_data_risk_fails_the_check_and_is_not_waited_for(farm: Served) -> None:
    farm.backend.current["problems"].append(WRITES_NOT_MIRRORED(module="default").as_problem())

    waited, checked = (farmctl("--socket", str(farm.path), "status", option) for option in ("--wait", "--check"))

    assert (waited.returncode, checked.returncode) == (0, 3)
    assert "[writes-not-mirrored]" in waited.stdout


def test_check_exits_3_and_still_shows(farm: Served) -> None:
    farm.backend.current["members"][2]["state"] = "failed"
    farm.backend.problem("node3 is failed")

    result = farmctl("--socket", str(farm.path), "status", "--check")

    assert result.returncode == 3
    assert "!! node3 is failed" in result.stdout
    assert result.stderr == "farmctl: cluster web: not healthy: node3 is failed. Look at it.\n"


@pytest.mark.parametrize(
    ("other", "own"), [("warning", "node3 is failed"), ("error", "node3 is failed"), ("warning", "x")]
)
def test_check_gives_the_step_that_belongs_to_its_reason(farm: Served, other: str, own: str) -> None:
    farm.backend.current["members"][2]["state"] = "failed"
    farm.backend.current["problems"].append(made_up(other, "mirror db lags", "See db"))
    farm.backend.problem(own)

    fails(["status", "--check"], 3, CLUSTER_UNHEALTHY, cause="node3 is failed", remedy="Look at it")


def test_wait_ends_when_the_last_node_is_there(ctl, farm, monkeypatch):
    node3, answer = farm.backend.current["members"][2], farm.backend.status
    states = iter(["joining", "joining", "up"])

    async def status() -> FarmStatus:
        node3["state"] = next(states)
        return await answer()

    monkeypatch.setattr(farm.backend, "status", status)
    monkeypatch.setattr("farmd.interfaces.cli.report.status._POLL_S", 0.001)

    output = ctl("status", "--wait", "30")

    assert output.err == "waiting: node3 is joining\n"
    assert "healthy" in output.out


def test_wait_does_not_end_while_a_standby_is_half_copied(farm: Served) -> None:
    """Scripts reboot the primary next, and may ask any server."""
    mirror = MirrorData(name="db", role="primary", in_sync=False, directory="/db", why="", wanted=True, serving=True)
    witness = farm_status() | {"pairs": {"db": ["node2", "node3"]}}
    farm.backend.current["mirrors"] = [mirror]
    wait = ["status", "--wait", "0.001"]

    assert (run(wait), unhealthy(witness, {"node2": farm.backend.current})) == (3, ["mirror db is not in sync"])
    mirror["in_sync"] = True
    assert (run(wait), unhealthy(witness, {"node2": farm.backend.current})) == (0, [])


def test_wait_gives_up_with_3(farm: Served) -> None:
    farm.backend.current["lease"]["valid"] = False

    fails(
        ["status", "--wait", "0.05"],
        3,
        CLUSTER_UNHEALTHY,
        waited="0.05s",
        cause=SELF_WITHOUT_LEASE().text,
    )


def test_wait_may_begin_before_farmd_does(tmp_path: Path) -> None:
    with running_farmctl("--socket", str(tmp_path / "api.sock"), "status", "--wait") as waiting:
        assert "does not answer yet" in line_of(waiting.stderr)
        with serving(tmp_path):
            output, _ = waiting.communicate(timeout=30)
        assert waiting.returncode == 0
    assert "healthy" in output


def test_wait_for_a_farmd_that_never_comes_is_6(tmp_path: Path) -> None:
    assert run(["--socket", str(tmp_path / "api.sock"), "status", "--wait", "0.001"]) == 6


def test_wait_does_not_hide_other_errors(farm: Served) -> None:
    farm.backend.fault = KernelError("a", "b", "c")
    assert run(["status", "--wait"]) == 1


def test_watch_streams_json_lines_until_interrupted(farm: Served) -> None:
    with running_farmctl("--socket", str(farm.path), "status", "--watch", "0.1", "--json") as watching:
        lines = [json.loads(line_of(watching.stdout)) for _ in range(3)]
        watching.send_signal(signal.SIGINT)
        _, errors = watching.communicate(timeout=20)
        assert (watching.returncode, errors) == (130, "")
    assert [line["kind"] for line in lines] == ["FarmStatus"] * 3


def test_watch_outlives_the_daemon(tmp_path: Path) -> None:
    with running_farmctl("--socket", str(tmp_path / "api.sock"), "status", "--watch=0.1", "--json") as watching:
        assert "there is no such socket" in line_of(watching.stderr)
        for _ in range(2):
            with serving(tmp_path):
                assert json.loads(line_of(watching.stdout))["kind"] == "FarmStatus"


def test_every_state_of_a_server_has_a_colour() -> None:
    assert set(STATE_COLOURS) >= {state.upper() for state in MemberState}


@pytest.mark.parametrize(
    ("values", "said"), [({}, "rule lone"), ({"tcp.db": "down"}, "rule lone, because tcp.db = down")]
)
def test_a_decision_is_shown_with_its_rule_and_the_values_that_there_are(values: dict[str, str], said: str) -> None:
    """A condition such as `!(tcp.db == up)` holds because of no value in particular."""
    session, one = MagicMock(), {"at": NOW, "rule": "lone", "action": "wait", "cause": "it holds", "resources": values}
    session.client().module().data = {"decisions": [one], "trouble": "", "waits_for": ""}
    session.client().stories().data = {"stories": []}
    why(session, "web")
    assert session.print_answer.call_args[0][1].endswith(f" {said}")


def test_without_an_engine_the_modules_and_mirrors_are_shown(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    module = {"name": "shop", "mode": "farm", "state": "UP", "readiness": "Ready", "since": NOW, "serving": True}
    module |= {"checks": [], "waits_for": "", "trouble": ""}
    mirror = {"name": "data", "node": 1, "role": "primary", "directory": "/srv", "why": "in sync", "image_bytes": 0}
    mirror["exclude"] = []
    gone = DaemonUnreachable("the membership engine", "it does not run on this node", "Try again")
    monkeypatch.setattr(Client, "status", MagicMock(side_effect=gone))
    monkeypatch.setattr(Client, "modules", lambda _: Answer({"modules": [module]}, "node1", NOW, (), {}))
    monkeypatch.setattr(Client, "mirrors", lambda _: Answer({"mirrors": [mirror]}, "node1", NOW, (), {}))
    assert run(["status"]) != 0
    said = capsys.readouterr()
    rows = [line.split() for line in said.out.splitlines()]
    assert [(*row[:5], row[-2]) for row in rows if "shop" in row] == [("shop", "node1", "all", "nodes", "UP", "no")]
    assert "data  node 1  PRIMARY  in sync\n  directory   /srv" in said.out
    assert "the membership engine: it does not run" in said.err


def test_a_server_that_has_left_cannot_ask_all_nodes_and_says_so(farm: Served) -> None:
    farm.backend.current["members"] = []
    fails(["--node", "all", "status"], 8, NO_NODES_TO_ASK)
