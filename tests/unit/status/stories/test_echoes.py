# SPDX-License-Identifier: Apache-2.0
"""Three nodes tell their stories, each by its own clock: the cause comes first, and people get one message."""

import asyncio
import json
from contextvars import ContextVar
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock
from urllib.parse import urlsplit

import pytest
from starlette.requests import Request

from farmd.base.clock import utc_of_s
from farmd.base.errors import FarmError
from farmd.client import Answer
from farmd.config.farm.values import Notify
from farmd.daemon.reports import stories
from farmd.interfaces.cli.report.why import render_story
from farmd.model.storydata import VerdictNews
from farmd.status.diagnosis import ClusterDiagnosis
from farmd.status.diagnosis.echoes import last_cause, linked
from farmd.status.stories.changes import ToldFaults, VerdictChange
from tests.unit import farms

NODES = ("node1", "node2", "node3")
ZERO_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
CLOCKS = [{}, *({node: ahead_ms} for node in NODES for ahead_ms in (-HOUR_MS, HOUR_MS))]
MODULES = (
    SimpleNamespace(name="db", pair=SimpleNamespace(nodes=NODES[:2]), has_one_owner=True, vips=["vip"]),
    SimpleNamespace(name="shop", pair=None, has_one_owner=False, vips=[]),
    SimpleNamespace(name="jobs", pair=None, has_one_owner=True, vips=[]),
    SimpleNamespace(name="blog", pair=None, has_one_owner=False, vips=[]),
)
_HERE = ContextVar("node")


class Tellers:
    """The real controllers. Times are milliseconds of the right clock."""

    def __init__(self, folder, monkeypatch, ahead_ms):
        self.now_ms, self.ahead_ms, self.off, self.mails = 0, ahead_ms, set(), []
        self.booted_ms = dict.fromkeys(NODES, -10 * HOUR_MS)
        self.events = {node: [] for node in NODES}
        monkeypatch.setattr(stories, "time", SimpleNamespace(time_ns=lambda: self._clock(self.now_ms) * 10**6))
        monkeypatch.setattr(stories, "up_since_ms", lambda: self._clock(self.booted_ms[_HERE.get()]))
        monkeypatch.setattr(stories, "send", lambda _, __, story: self.mails.append(story["text"]) or ())
        monkeypatch.setattr(stories, "_ANSWER_S", 0)
        self.controllers = {node: self._controller(node, folder / node) for node in NODES}

    def _clock(self, at_ms, node=""):
        return ZERO_MS + at_ms + self.ahead_ms.get(node or _HERE.get(), 0)

    def _controller(self, node, folder):
        members = [replace(farms.config().me, name=name, id=number) for number, name in enumerate(NODES)]
        config = SimpleNamespace(members=members, nodes=members, me=members[NODES.index(node)], state_dir=folder)
        vars(config).update(rules=(), modules=MODULES, farm="shop", notify=Notify(mail=("ops@example.com",)))
        events = self.events[node]
        log = SimpleNamespace(
            last_id=0,
            since=lambda after, limit: events[after:][:limit],
            during=lambda since, until: [event for event in events if since <= event["at"] <= until],
        )
        peers = SimpleNamespace(call=self._call, call_all=self._call_all, others=set(NODES) - {node})
        return stories.Stories(config, MagicMock(events=log), peers)

    async def _on(self, node, work):
        token = _HERE.set(node)
        try:
            return await work()
        finally:
            _HERE.reset(token)

    async def _call(self, node, method, url, **_):
        if node in self.off or url == "/v1/status":
            raise FarmError(node, "it does not answer", "")
        path, query = urlsplit(url).path, urlsplit(url).query
        ident = path.removeprefix("/v1/stories/")
        path, parameters = (path, {}) if ident == path else ("/v1/stories/{story}", {"story": ident})
        (route,) = (route for route in self.controllers[node].routes if route.path == path)
        request = Request({"type": "http", "query_string": query.encode(), "path_params": parameters})
        return MagicMock(spec=Answer, data=json.loads(json.dumps(await self._on(node, lambda: route.call(request)))))

    async def _call_all(self, method, url, only, **_):
        return {NODES[node]: await self._call(NODES[node], method, url) for node in only if NODES[node] not in self.off}

    def log(self, at_ms, nodes, kind, **data):
        self.now_ms = at_ms
        for node in nodes.split():
            at = utc_of_s(self._clock(at_ms, node) / 1000)
            event = {"id": len(self.events[node]) + 1, "at": at, "type": kind, "text": kind, "data": data}
            self.events[node].append(event)
            self.controllers[node]._daemon.events.last_id = event["id"]
        self.run(at_ms)

    def run(self, until_ms):
        self.now_ms = until_ms
        for node in set(NODES) - self.off:
            asyncio.run(self._on(node, self.controllers[node].step))

    def announce(self, at_ms, node, kind, subjects, noticed_s=0):
        self.log(at_ms, node, "verdict.changed")
        change = VerdictChange(ToldFaults(), [f"News of {subjects[0]}"], [], True, kind, subjects, noticed_s)
        asyncio.run(self._on(node, lambda: self.controllers[node].announce_verdict(change, ClusterDiagnosis())))

    def blink(self, at_ms, node, module="shop", lasts_ms=75):
        self.log(at_ms, node, "module.share", module=module, serves=False, cause="its page says 500")
        self.log(at_ms + lasts_ms, node, "module.share", module=module, serves=True)

    def take_over(self, at_ms):
        self.log(at_ms, "node2", "module.takes_over", module="db", cause="node1 is gone", former_owners=["node1"])

    def lose_primary(self):
        self.off.add("node1")
        self.log(500, "node2 node3", "view.started", members=[1, 2])
        self.log(500, "node2 node3", "member.failed", member=0)
        self.log(510, "node2 node3", "failover.done", detect_ns=490 * 10**6, agree_ns=10**7, program_ns=10**7)
        self.take_over(600)
        self.blink(900, "node2")
        self.blink(1200, "node3")
        self.log(2000, "node2", "module.state", module="db")
        self.log(2100, "node2", "module.share", module="db", serves=True)
        self.run(7000)

    def bring_back(self, at_ms):
        self.off.clear()
        self.booted_ms["node1"] = at_ms - 9000
        self.log(at_ms, " ".join(NODES), "view.started", members=[0, 1, 2])
        self.log(at_ms, "node2 node3", "member.joined", member=0)

    def causes(self):
        """Return what each cause is about, with what its echoes are about. All nodes must agree."""
        lists = [asyncio.run(self._call(node, "GET", "/v1/stories")).data["stories"] for node in set(NODES) - self.off]
        told = [
            [
                (cause["about"], sorted(echo["about"] for echo in listed if echo.get("echo_of") == cause["id"]))
                for cause in listed
                if "echo_of" not in cause
            ]
            for listed in lists
        ]
        assert all(other == told[0] for other in told)
        return told[0]

    def last(self):
        listed = asyncio.run(self._call("node3", "GET", "/v1/stories")).data["stories"]
        return asyncio.run(self._call("node3", "GET", f"/v1/stories/{last_cause(listed)['id']}")).data

    def last_in_statuses(self):
        shown = (asyncio.run(self._on(node, self.controllers[node].show)).data for node in set(NODES) - self.off)
        return last_cause(linked(story for of_node in shown for story in of_node))


@pytest.fixture(params=CLOCKS, ids=str)
def nodes(request, tmp_path, monkeypatch):
    return Tellers(tmp_path, monkeypatch, request.param)


def test_the_dead_primary_comes_before_the_takeover_and_the_pages_that_blinked(nodes):
    nodes.lose_primary()

    assert nodes.causes() == [("node1", ["db", "shop", "shop"])]
    last = nodes.last()
    assert [echo["at_ms"] for echo in last["echoes"]] == [0, 900, 1200]
    assert all(echo["text"] in render_story(last) for echo in last["echoes"])
    assert nodes.last_in_statuses()["id"] == last["id"]
    of_loss, of_takeover = sorted(nodes.mails, reverse=True)
    assert of_loss.startswith(last["text"])
    assert "shop on node3" in of_loss
    assert of_takeover == last["echoes"][0]["text"]


def test_that_stays_so_when_it_is_back_and_has_told_its_own_story(nodes):
    nodes.lose_primary()
    nodes.bring_back(HOUR_MS // 2)
    nodes.log(nodes.now_ms + 2000, "node1", "module.restart", module="blog", cause="it has no network yet")
    nodes.log(nodes.now_ms + 1000, "node1", "module.state", module="blog")
    nodes.log(nodes.now_ms + 100, "node1", "module.share", module="blog", serves=True)
    nodes.run(nodes.now_ms + 5000)
    assert len(nodes.mails) == 2
    nodes.announce(nodes.now_ms + 40_000, "node1", VerdictNews.OVER, ["node1"])

    assert nodes.causes() == [("node1", ["blog", "db", "shop", "shop", "the cluster"])]
    assert nodes.last_in_statuses()["about"] == "node1"


def test_a_failure_on_the_returned_node_is_a_new_story_once_the_module_has_served(nodes):
    nodes.lose_primary()
    nodes.bring_back(60_000)
    nodes.log(61_000, "node1", "module.share", module="blog", serves=True)
    nodes.blink(64_000, "node1", "blog")
    nodes.run(70_000)

    assert [about for about, _ in nodes.causes()] == ["node1", "blog"]


def test_a_later_failure_is_a_story_of_its_own(nodes):
    nodes.lose_primary()
    nodes.blink(30_000, "node3", "blog")
    nodes.run(35_000)

    assert nodes.causes() == [("node1", ["db", "shop", "shop"]), ("blog", [])]
    assert (nodes.last()["about"], nodes.last_in_statuses()["about"], len(nodes.mails)) == ("blog", "blog", 3)


def test_a_lost_node_without_a_database_explains_no_failure_elsewhere(nodes):
    nodes.off.add("node3")
    nodes.log(500, "node1 node2", "view.started", members=[0, 1])
    nodes.log(500, "node1 node2", "member.failed", member=2)
    nodes.blink(900, "node2")
    nodes.run(7000)

    assert nodes.causes() == [("node3", []), ("shop", [])]


def test_the_primary_that_gave_up_comes_first(nodes):
    nodes.log(0, "node1", "module.gave_up", module="db", cause="it has no processes")
    nodes.log(1, "node1", "module.share", module="db", serves=False, cause="it has no processes")
    nodes.blink(300, "node3")
    nodes.take_over(1500)
    nodes.log(2000, "node2", "module.state", module="db")
    nodes.log(2100, "node2", "module.share", module="db", serves=True)
    nodes.run(9000)

    assert nodes.causes() == [("db", ["db", "shop"])]
    assert nodes.last()["nodes"] == ["node1"]


@pytest.mark.parametrize("is_drain", [False, True])
def test_a_planned_move_and_its_echoes_send_no_message(nodes, is_drain):
    if is_drain:
        nodes.log(0, " ".join(NODES), "member.drained", member=0)
        nodes.log(10, "node1", "module.hands_over", module="db", cause="its node is drained")
    else:
        nodes.log(10, "node1", "module.swap_requested", module="db", by="ops")
    nodes.log(100, "node1", "module.share", module="db", serves=False)
    nodes.blink(300, "node3")
    nodes.log(900, "node1", "module.state", module="db")
    nodes.log(2100, "node2", "module.share", module="db", serves=True)
    nodes.run(9000)

    assert (nodes.causes(), nodes.mails) == ([("db", ["shop"])], [])


@pytest.mark.parametrize(("data", "mails"), [({"on_purpose": True}, 0), ({}, 1)])
def test_a_single_instance_that_leaves_a_drained_node_sends_no_message_unless_it_has_failed(nodes, data, mails):
    nodes.log(0, " ".join(NODES), "member.drained", member=0)
    nodes.log(100, "node1", "module.share", module="jobs", serves=False, cause="it does not run", **data)
    nodes.log(900, "node1", "module.state", module="jobs")
    nodes.log(1000, "node2", "module.takes_over", module="jobs", cause="node1 gave it up", former_owners=["node1"])
    nodes.log(1400, "node2", "module.state", module="jobs")
    nodes.log(1500, "node2", "module.share", module="jobs", serves=True)
    nodes.run(9000)

    assert (nodes.causes(), len(nodes.mails)) == ([("jobs", ["jobs"])], mails)


def test_all_that_a_stopped_database_does_to_an_application_stays_beneath_it(nodes):
    nodes.log(0, "node1", "module.stop_requested", module="db", by="ops")
    nodes.log(100, "node1", "module.share", module="db", serves=False)
    for at_ms in (5000, 45_000, 130_000):
        nodes.blink(at_ms, "node3")
        nodes.run(at_ms + 5000)
    nodes.announce(140_000, "node1", VerdictNews.SYMPTOM, ["shop"], noticed_s=30)
    nodes.blink(150_000, "node2", "blog")
    nodes.run(160_000)

    assert nodes.causes() == [("db", ["shop", "shop", "shop", "the cluster"]), ("blog", [])]
    assert nodes.mails[0].startswith("db on node1 was stopped, because ops ordered it. News of shop")


def test_the_end_of_an_outage_that_only_the_verdict_has_told_is_the_last_story(nodes):
    nodes.announce(0, "node1", VerdictNews.SYMPTOM, ["shop"])
    nodes.announce(90_000, "node1", VerdictNews.OVER, ["shop"])

    assert nodes.causes() == [("the cluster", [])] * 2


def test_a_story_of_an_older_release_opens_beside_new_ones(nodes):
    nodes.lose_primary()
    for file in nodes.controllers["node3"]._folder.glob("*.json"):
        story = json.loads(file.read_text())
        file.write_text(json.dumps({key: value for key, value in story.items() if key not in ("facts", "echo_of")}))

    assert sorted(nodes.causes()) == [("node1", ["db", "shop"]), ("shop", [])]
    assert render_story(nodes.last())


def test_the_drill_of_a_new_standby_does_not_hide_the_lost_node(nodes):
    nodes.lose_primary()
    nodes.log(60_000, "node3", "module.trial_requested", module="db")
    nodes.run(70_000)

    assert nodes.causes()[-1] == ("db", [])
    assert nodes.last()["about"] == "node1"
