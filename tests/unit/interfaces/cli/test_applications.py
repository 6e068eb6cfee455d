# SPDX-License-Identifier: Apache-2.0
"""An application is one thing in `status`, `top` and the console, and has one log."""

import json
from html import unescape
from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.base.errors import PeerError
from farmd.base.findings.catalogue.one_offs import NOT_AN_APPLICATION, ONE_OFF_NEEDS_ROOT, ONE_OFF_TOO_EARLY
from farmd.client import Answer
from farmd.interfaces.cli import journal
from farmd.interfaces.cli.module.run import run
from farmd.interfaces.cli.output import ReaderGone, Style
from farmd.interfaces.cli.report.status_text import StatusText
from farmd.interfaces.cli.session import Session
from farmd.interfaces.cli.top.polling import TopReading
from farmd.interfaces.cli.top.screen import report_lines
from farmd.interfaces.console.seen import Seen
from farmd.status.diagnosis import diagnose
from tests.raising import raises_kind
from tests.unit.interfaces.console.browsing import answers, words
from tests.unit.interfaces.console.stage import NODES, Cluster, Stage

NOW = "2026-12-17T04:00:00.000Z"
PATH = "/srv/farm/website/release"


def make_application(cluster, *, is_broken=False):
    """Make the staged website an application, whose jobs the staged light module runs."""
    part = {"name": "website", "hosts": [], "path": PATH, "jobs_module": "", "workers": {}}
    release = {"version": 7, "at": "2026-12-17T03:55:00.000Z", "by": "ann", "note": "<b>new</b>\x1b[2J prices"}
    last = {"due": "2026-12-17T00:00:00Z", "node": "node2", "state": "succeeded"}
    timer = {"name": "cleanup", "schedule": "daily", "last": last, "next": "2026-12-18T00:00:00Z", "runs_here": False}
    for node, status in cluster.said.items():
        modules = {module["name"]: module for module in status["modules"]}
        modules["website"]["application"] = part | {"hosts": ["shop.example.com"], "workers": {"thumbs": "service.t"}}
        jobs = modules["report-job"]
        jobs |= {"name": "website-jobs", "application": part | {"workers": {"mail": "service.m"}}}
        jobs["timers"] = [timer if node == "node3" else timer | {"last": None}]
        if is_broken:
            jobs |= {"state": "WAIT", "readiness": "NotReady", "serving": False, "waits_for": "mail has ended"}
        path = {"path": PATH, "directory": PATH, "version": 7, "newest": 7, "state": "current", "cause": ""}
        path |= {"change_count": 0, "changes": [], "is_certbots": False, "release": release}
        status["sync"] = [{"version": 7, "paths": [path], "nodes": dict.fromkeys(NODES, 7)}]
    return cluster


def status_text(cluster, name=None):
    (asked, status), *others = cluster.said.items()
    answer = Answer(status, asked, NOW, (), {})
    return str(StatusText(answer, dict(others), diagnose(status, dict(others)), Style(), False, name))


@pytest.mark.parametrize("name", [None, "website"])
def test_status_shows_hosts_release_workers_and_timers_and_no_jobs_module(name):
    text = status_text(make_application(Cluster()), name)
    assert "website-jobs" not in text
    assert (
        """
website: shop.example.com
  release        7 "<b>new</b> prices", 5m00s ago by ann
  worker thumbs  on node1, node2, node3 and node4
  worker mail    on node3
  timer cleanup  succeeded 4h00m ago on node2, next in 20h00m (daily UTC)"""
        in text
    )


def test_an_application_whose_jobs_are_down_is_at_risk_and_status_says_why():
    text = status_text(make_application(Cluster(), is_broken=True), "website")
    assert "NOT HEALTHY" in text
    assert next(line.split()[1] for line in text.splitlines() if line.startswith("website  ")) == "at-risk"
    assert "mail    runs nowhere" in text
    assert "mail has ended" in text


def test_top_counts_an_application_once_and_shows_its_release():
    (asked, status), *others = make_application(Cluster()).said.items()
    lines = [line.plain for line in report_lines(TopReading(Seen(asked, NOW, status, dict(others))), 200)]
    assert "3 served" in lines[0]
    assert [line for line in lines if "website-jobs" in line] == []
    assert any("shop.example.com · release 7" in line and "worker mail on node3" in line for line in lines)


async def test_the_console_shows_an_application_as_one_service(tmp_path):
    site = Stage(tmp_path, "calm")
    make_application(site.cluster)
    await site.sign_in("admin")
    overview = (await site.browse("GET", "/"))[1]
    assert ("shop.example.com" in overview, "website-jobs" in overview) == (True, False)
    page = (await site.browse("GET", "/modules/website"))[1]
    assert "Worker mail on node3" in words(page)
    assert ("<b>new</b>" in page, "<b>new</b>" in unescape(page)) == (False, True)
    assert answers((await site.browse("GET", "/modules/website-jobs"))[1])[0] == "node3 serves"


async def test_the_console_shows_an_applications_log_as_text(tmp_path):
    site = Stage(tmp_path, "calm")
    make_application(site.cluster)
    await site.sign_in("admin")
    assert "web | &lt;script&gt;" in (await site.browse("GET", "/modules/website/output/node2"))[1]


class Journals:
    """Stands for the nodes' farmds. Each request of a node gets the next of its answers: lines, or an error."""

    def __init__(self, monkeypatch, **answers_by_node):
        self._answers = answers_by_node
        self.asked = {node: [] for node in answers_by_node}
        monkeypatch.setattr(Session, "client", lambda session: self._client(session.node))
        monkeypatch.setattr(journal, "_POLL_S", 0.01)
        monkeypatch.setattr(journal, "_HOLD_S", 0.01)

    def _client(self, node):
        def module_journal(_module, after, _lines):
            self.asked[node].append(after)
            answer = self._answers[node].pop(0) if self._answers[node] else []
            if isinstance(answer, Exception):
                raise answer
            lines = [{"at": f"2026-12-17T04:00:0{at}.000000Z", "process": "web", "text": text} for at, text in answer]
            return Mock(data={"lines": lines, "end": answer[-1][1] if answer else after, "has_more": False})

        members = [{"name": name, "role": "node"} for name in self._answers]
        return Mock(module_journal=module_journal, status=lambda: Mock(data={"members": members}))


SESSION = Session(Path("socket"))
SILENT = PeerError("node2", "it is silent", "Wait")


def test_logs_merges_the_nodes_by_time_and_no_text_can_forge_a_line(monkeypatch, capsys):
    Journals(monkeypatch, node1=[[(1, "old"), (2, "a"), (4, "\x1b[31mc\rd")]], node2=[[(3, "b")]], node3=[SILENT])
    journal.print_journal(SESSION, "shop", 3, follow=False)
    output, notes = capsys.readouterr()
    assert [line.split(maxsplit=3)[3] for line in output.splitlines()] == [
        *("node1 web | a", "node2 web | b", "node1 web | c", "node1 web | d")
    ]
    assert notes == "--- the lines of node3 are missing: it is silent\n"


def test_logs_fails_only_if_no_node_answers(monkeypatch):
    Journals(monkeypatch, node1=[SILENT], node2=[SILENT])
    with pytest.raises(PeerError):
        journal.print_journal(SESSION, "shop", 3, follow=False)


def test_following_goes_on_where_it_was_when_a_node_returns(monkeypatch, capsys):
    journals = Journals(monkeypatch, node1=[[(1, "a")]], node2=[[(2, "b")], SILENT, SILENT, [(3, "c")]])
    printed = []

    def read(value, stream):
        printed.append(json.loads(json.dumps(value)))
        if len(printed) == 3:
            raise ReaderGone

    monkeypatch.setattr(journal, "say_json", read)
    with pytest.raises(ReaderGone):
        journal.print_journal(SESSION.override(json_output=True), "shop", 10, follow=True)
    assert [(line["node"], line["data"]["text"]) for line in printed] == [
        ("node1", "a"),
        ("node2", "b"),
        ("node2", "c"),
    ]
    assert journals.asked["node2"][:4] == ["", "b", "b", "b"]
    assert capsys.readouterr().err.splitlines()[1:] == ["--- node2 answers again"]


@pytest.mark.parametrize(
    ("module", "user_id", "refusal"),
    [
        ({}, 0, NOT_AN_APPLICATION),
        ({"application": {"name": "shop"}}, 1000, ONE_OFF_NEEDS_ROOT),
        ({"application": {"name": "shop"}, "mode": "farm", "waits_for": "it lacks its secrets"}, 0, ONE_OFF_TOO_EARLY),
    ],
    ids=["module", "user", "early"],
)
def test_a_one_off_is_refused_where_it_would_lack_its_environment(monkeypatch, module, user_id, refusal):
    monkeypatch.setattr(Session, "client", lambda _: Mock(module=lambda _: Mock(data=module)))
    monkeypatch.setattr("os.geteuid", lambda: user_id)
    with raises_kind(refusal, module="shop"):
        run(SESSION, "shop", ["true"])
