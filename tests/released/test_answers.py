# SPDX-License-Identifier: Apache-2.0
"""Answers only gain keys, and today's farmctl reads those of the previous release: see `recordings`."""

from __future__ import annotations

import json
import re

import pytest

from farmd.client import Client
from farmd.interfaces.cli.main import run
from farmd.status.diagnosis import diagnose
from tests.lab.conftest import make_farm  # noqa: F401 - a fixture
from tests.released import recordings
from tests.unit import fake_farmd

UNDOES_AN_UPGRADE = re.compile(
    r'"(valid|started|served)": false|"state": "(joining|left|unfit|failed|unheard|unseen)"'
    r'|"hindrance": "(no-listener|not-well|unattended)"|"role": "(silent|stopped)"|"split": true'
)
"""What the previous release's `upgrade-server` searches in the new `farmctl --json status`."""


@pytest.fixture
def previous_cluster(recorded, monkeypatch):
    """Clients get the recorded answers. For any other path they get what that release says of an unknown one."""
    answers = recordings.answers(recorded, "database")

    def exchange(_, method, target, *__):
        node, path = re.fullmatch(r"/v1/(?:nodes/(\w+)/)?([^?]*).*", target).groups("node1")
        found = {key.partition("?")[0]: answer for key, answer in answers[node].items()}.get(f"/v1/{path}")
        if method == "GET" and found:
            return 200, json.dumps(found).encode()
        error = {"code": "not-found", "subject": target, "cause": "there is no such path", "next_step": "See the API"}
        return 404, json.dumps(answers[node]["/v1/status"] | {"kind": "Error", "data": error}).encode()

    monkeypatch.setattr(Client, "_exchange", exchange)
    monkeypatch.setenv("FARMCTL_SOCKET", str(recorded / "api.sock"))


@pytest.mark.usefixtures("previous_cluster")
@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("status --check", "node3"),
        ("--node node3 status --check", "db"),
        ("status db", "db"),
        ("status db --check", "in sync"),
        ("top --clients", "primary"),
        ("why", "db"),
        ("events", "view"),
        ("debug counters", "accept"),
        ("history", "node1"),
        ("user list", "probe"),
        ("debug explain 10.77.0.201", "bucket"),
    ],
)
def test_farmctl_shows_a_cluster_of_the_previous_release(command, shown, capsys):
    code = run(command.split())

    out, err = capsys.readouterr()
    assert code == 0, out + err
    assert shown in out


def test_the_verdict_undoes_no_upgrade_while_a_node_is_down():
    """That script counts what it finds, before and after."""
    status = fake_farmd.farm_status()
    status["members"][1]["state"] = "failed"

    added = diagnose(status).as_data()

    assert [one["code"] for one in added["unhealthy_because"]] == ["node-not-up"]
    assert UNDOES_AN_UPGRADE.search(json.dumps(added)) is None


@pytest.mark.lab
@pytest.mark.long
def test_a_real_farm_answers_with_all_released_keys_and_undoes_no_upgrade(recorded, make_farm, capsys):  # noqa: F811
    """`tests/servers/test_previous.py` does the same for a database, and for what needs a package."""
    released = recordings.answers(recorded, "farm")["node1"]
    farm = make_farm(nodes=len(released["/v1/status"]["data"]["members"]))  # Some keys are names of nodes.
    client = farm.lab.api("node1")
    farm.wait(
        "node1 has no problem with its rules", lambda: all(one["served"] for one in client.status().data["services"])
    )
    paths = [path for path in released if not path.startswith(("/v1/upgrade", "/v1/configuration/revisions/"))]

    assert recordings.lost_in_answers({path: released[path] for path in paths}, client) == []
    assert run(["--socket", str(client.path), "--json", "status"]) == 0
    out = capsys.readouterr().out
    assert '"valid": true' in out, "that script needs this spacing"
    assert UNDOES_AN_UPGRADE.search(out) is None


@pytest.mark.parametrize(
    ("new", "lost"),
    [
        ({"members": [{"name": "a", "weight": 1.5, "more": 1}]}, []),
        ({"members": [{"name": "a"}]}, [".members[].weight"]),
        ({"members": [{"name": "a", "weight": "1"}]}, [".members[].weight has another type"]),
        ({}, [".members"]),
    ],
)
def test_the_comparison_finds_a_lost_key(new, lost):
    old = {"members": [{"name": "a", "weight": 1, "hindrance": "x"}, {"name": "b", "weight": 2}]}

    assert list(recordings.lost_keys(old, new)) == lost
