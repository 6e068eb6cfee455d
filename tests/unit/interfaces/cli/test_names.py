# SPDX-License-Identifier: Apache-2.0
"""The usual names of commands beside the released ones, and `--wait`."""

from __future__ import annotations

import json
import math
import os
from dataclasses import replace
from unittest.mock import Mock

import pytest
import typer

from farmd import __version__
from farmd.base.errors import NotFound
from farmd.base.findings.catalogue.member_commands import NOT_IN_A_CLUSTER
from farmd.base.findings.catalogue.usage import COMMAND_IS_FOR_ONE_NODE, FORCE_NEEDS_STANDALONE, PROMOTION_IS_LOCAL
from farmd.interfaces.cli import roles
from farmd.interfaces.cli.errors import ExitCode
from farmd.interfaces.cli.main import run
from farmd.interfaces.cli.options import add_verb
from farmd.interfaces.cli.session import Session, verb
from tests.unit.interfaces.cli.failing import fails


@pytest.mark.parametrize(
    ("line", "taken"),
    [
        ("web", 60),
        ("--wait web", 60),
        ("web --wait", 60),
        ("--wait 5 web", 5),
        ("web --wait=1e3", 1000),
        ("web --no-wait", 0),
        ("--wait 30s web", 30),
        ("web --wait=1m30s", 90),
        ("web --wait 500ms", 0.5),
        ("web --reason --no-wait", 60),
        ("--wait inf -- --no-wait", math.inf),
    ],
)
def test_wait_takes_seconds_or_none(line, taken):
    got = []

    @verb()
    def start(session: Session, name: str, reason: str = "", wait: float = 60):
        got.append(wait)

    app = typer.Typer()
    add_verb(app, start)
    app(line.split(), standalone_mode=False, obj=Session.from_environment())
    assert got == [taken]


@pytest.mark.parametrize("wait", ["--wait 0.01", "--wait=10ms"])
def test_status_waits_as_long_as_it_is_told(farm, wait):
    farm.backend.problem("a disk is full")
    assert run(["status", *wait.split()]) == ExitCode.UNHEALTHY


@pytest.mark.parametrize(("wait", "code"), [("--wait 0.01", 7), ("--wait 0", 0), ("--no-wait", 0)])
def test_a_drain_waits_as_long_as_it_is_told(farm, wait, code):
    farm.backend.draining = [12] * 1000
    assert run(["drain", "node2", *wait.split()]) == code


@pytest.fixture
def did(monkeypatch):
    """A node with the module `db`, whose primary is node2, and the standalone mirror `files`."""

    def mirror(name):
        if name not in ("db", "files"):
            raise NotFound(name, "no such mirror", "")

    did, client = Mock(), Mock(mirror=mirror)
    client.modules().data = {"modules": [{"name": "db"}]}
    monkeypatch.setattr(Session, "client", lambda _: client)
    monkeypatch.setattr(roles, "primary_of", lambda *_: "node2")
    monkeypatch.setattr(roles, "modules", did.modules)
    monkeypatch.setattr(roles, "mirrors", did.mirrors)
    return did


@pytest.mark.parametrize(
    ("line", "function", "node"),
    [
        ("switchover db", "modules.swap", "node2"),
        ("switchover db --node node1", "modules.swap", "node1"),
        ("switchover elsewhere", "modules.swap", "node2"),
        ("switchover files --force", "mirrors.swap", None),
        ("node promote db --node node1", "modules.prim", "node1"),
        ("node promote files", "mirrors.promote", None),
    ],
)
def test_one_command_serves_modules_and_standalone_mirrors(did, line, function, node):
    assert run(line.split()) == 0
    assert [(name, arguments[0].node, arguments[1]) for name, arguments, _ in did.mock_calls] == [
        (function, node, line.removeprefix("node ").split()[1])
    ]


@pytest.mark.parametrize(
    ("line", "kind"),
    [
        ("node promote db --node all", COMMAND_IS_FOR_ONE_NODE),
        ("switchover db --node all", COMMAND_IS_FOR_ONE_NODE),
        ("switchover db --force", FORCE_NEEDS_STANDALONE),
        ("node promote files --node node2", PROMOTION_IS_LOCAL),
    ],
)
def test_what_cannot_be_meant_is_refused(did, line, kind):
    fails(line.split(), ExitCode.USAGE, kind)
    assert did.mock_calls == []


def test_a_standalone_mirror_needs_no_cluster(did):
    Session.client(None).modules.side_effect = NOT_IN_A_CLUSTER.error(me="server1")

    assert (run(["node", "promote", "files"]), run(["switchover", "files"])) == (0, 0)
    assert [name for name, _, _ in did.mock_calls] == ["mirrors.promote", "mirrors.swap"]


def test_logs_reads_the_journal_without_farmd(tmp_path, monkeypatch, capfd):
    (tmp_path / "journalctl").write_text('#!/bin/sh\necho "$@"\n')
    (tmp_path / "journalctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert run(["--socket", str(tmp_path / "none"), "logs", "-f"]) == 0
    assert capfd.readouterr().out == "--no-pager --lines=200 --unit=farmd* --unit=farm-* --follow\n"


def test_version_needs_no_farmd(ctl, tmp_path):
    said = ctl("--socket", str(tmp_path / "none"), "node", "version", "--json").out
    assert json.loads(said)["data"] == {"farmctl": __version__, "farmd": None}


def test_events_are_chosen_by_name_and_age(ctl, farm):
    for name in ("web", "db", "web"):
        farm.append("note", f"about {name}", module=name)

    def texts(*words):
        return [event["text"] for event in json.loads(ctl("events", "--json", *words).out)["data"]["events"]]

    assert texts("web") == texts("web", "--since", "1h") == ["about web"] * 2
    assert texts("db", "-n", "1") == ["about db"]
    assert texts("--since", "0") == []


def test_all_nodes_answer_with_one_line_of_json_each(ctl, farm, monkeypatch):
    monkeypatch.setattr(Session, "on", lambda session, _: replace(session, node=None))

    assert [json.loads(line)["kind"] for line in ctl("events", "--node", "all", "--json").out.splitlines()] == [
        "EventList"
    ] * 3


def test_status_takes_the_name_of_a_node(ctl, farm):
    assert [line.split()[0] for line in ctl("status", "node2").out.splitlines() if " UP " in line] == ["node2"]
    assert "There are: node1, node2, node3, default" in ctl("status", "nod", code=ExitCode.NOT_FOUND).err
