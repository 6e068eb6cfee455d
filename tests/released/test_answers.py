# SPDX-License-Identifier: Apache-2.0
"""Answers only gain keys, and today's farmctl reads those of the previous release: see `recordings`."""

from __future__ import annotations

import json
import re

import pytest

from farmd.cli.main import run
from farmd.client import Client
from tests.released import recordings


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
        ("module list", "db"),
        ("module show db", "db"),
        ("mirror status db --check", "in sync"),
        ("story", "db"),
        ("events", "view"),
        ("counters", "accept"),
        ("history", "node1"),
        ("user list", "probe"),
        ("explain 10.77.0.201", "bucket"),
    ],
)
def test_farmctl_shows_a_cluster_of_the_previous_release(command, shown, capsys):
    code = run(command.split())

    out, err = capsys.readouterr()
    assert code == 0, out + err
    assert shown in out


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
