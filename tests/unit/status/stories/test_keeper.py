# SPDX-License-Identifier: Apache-2.0
"""Four nodes keep the verdict: who asks whom, and who tells."""

import json
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from farmd.base.errors import BadRequest, FarmError
from farmd.base.findings.catalogue.api import NO_SUCH_PATH
from farmd.base.findings.catalogue.network import STATE_DISK_FULL
from farmd.base.findings.catalogue.other_systems import MAIL_NOT_SENT
from farmd.base.findings.catalogue.unasked import NODE_UNASKED
from farmd.config.farm.values import Notify
from farmd.daemon.reports import stories, verdict
from farmd.model.cluster.nodes import Role
from farmd.status.diagnosis import diagnose
from tests.unit.interfaces.console.stage import NODES, Cluster, visit_website


class Keepers:
    """The controllers of all nodes but the `absent` ones, on one clock."""

    def __init__(self, folder, monkeypatch, absent=()):
        self.folder, self.cluster, self.now_s = folder, Cluster(), 1_800_000_000
        self.calls, self.sent, self.unreachable, self.is_mail_down = [], [], set(), False
        clock = SimpleNamespace(time=self.clock, monotonic=self.clock, time_ns=lambda: self.now_s * 10**9)
        monkeypatch.setattr(verdict, "time", clock)
        monkeypatch.setattr(verdict, "_CALM_S", 0)
        monkeypatch.setattr(stories, "time", clock)
        monkeypatch.setattr(stories, "send", self.send)
        self.keepers = {}
        for node in NODES:
            if node not in absent:
                self.start(node)

    def clock(self):
        return self.now_s

    def start(self, node):
        members = [SimpleNamespace(name=name, id=number, role=Role.NODE) for number, name in enumerate(NODES)]
        (self.folder / node).mkdir(exist_ok=True)
        own = {"members": members, "me": members[NODES.index(node)], "state_dir": self.folder / node}
        config = SimpleNamespace(**own, rules=(), modules=(), farm="shop", notify=Notify(mail=("ops@example.com",)))
        nodes = SimpleNamespace(call=self.call, call_all=AsyncMock(return_value={}))
        teller = stories.Stories(config, MagicMock(events=SimpleNamespace(last_id=0)), nodes)
        self.keepers[node] = verdict.VerdictKeeper(config, partial(self.status, node), nodes, teller)

    def send(self, notify, farm, story):
        if self.is_mail_down:
            return [MAIL_NOT_SENT.error(server="mail", cause="it is down")]
        self.last_story = story
        self.sent.append((story["nodes"][0], story["sentences"][0]))
        return []

    async def status(self, node):
        status = self.cluster.said[node] | diagnose(self.cluster.said[node]).as_data()
        return status | ({"verdict": (await self.keepers[node].show()).data} if node in self.keepers else {})

    async def call(self, node, method, path, body=None, **_):
        self.calls.append((node, path))
        if node in self.unreachable:
            raise FarmError(node, "it does not answer", "")
        if path == "/v1/status":
            return SimpleNamespace(data=json.loads(json.dumps(await self.status(node))))
        if node not in self.keepers or path.startswith("/v1/testimony"):
            raise NO_SUCH_PATH.error(method=method, path=path)
        (route,) = (route for route in self.keepers[node].routes if route.path == path)
        given = [route.body(**json.loads(json.dumps(body)))] if route.body else []
        return SimpleNamespace(data=await route.answer(*given))

    async def run(self, seconds):
        for _ in range(seconds // 5):
            self.now_s += 5
            for keeper in self.keepers.values():
                await keeper.poll()

    async def state_at(self, node):
        status = self.keepers[node].add_cluster_verdict(await self.status(node))
        return {service["name"]: service["state"] for service in status["verdicts"]}["website"], status["healthy"]


async def test_at_rest_a_node_is_asked_once_a_minute(tmp_path, monkeypatch):
    nodes = Keepers(tmp_path, monkeypatch)
    await nodes.run(60)
    nodes.calls.clear()
    await nodes.run(600)

    assert sorted(nodes.calls) == sorted(
        (node, path) for node in NODES[1:] for path in ("/v1/status", "/v1/verdict/report") * 10
    )


async def test_errors_that_no_node_is_sure_of_alone_are_an_outage_in_every_status(tmp_path, monkeypatch):
    nodes = Keepers(tmp_path, monkeypatch)
    await nodes.run(20)
    visit_website(nodes.cluster, failing=NODES, clients=3)
    assert await nodes.state_at("node3") == ("served", True)
    await nodes.run(20)

    assert [await nodes.state_at(node) for node in NODES] == [("down", False)] * 4
    assert nodes.sent == [("node1", "website is down")]


async def test_a_restart_of_all_daemons_repeats_nothing(tmp_path, monkeypatch):
    nodes = Keepers(tmp_path, monkeypatch)
    visit_website(nodes.cluster, failing=NODES)
    await nodes.run(60)
    for node in NODES:
        nodes.start(node)
    await nodes.run(100)

    assert len(nodes.sent) == 1


async def test_nodes_that_cannot_ask_each_other_send_one_message(tmp_path, monkeypatch):
    nodes = Keepers(tmp_path, monkeypatch)
    nodes.unreachable = set(NODES)
    visit_website(nodes.cluster, failing=NODES)
    await nodes.run(200)

    assert [node for node, _ in nodes.sent] == ["node1"]


async def test_a_verdict_that_nobody_renews_is_dropped(tmp_path, monkeypatch):
    nodes = Keepers(tmp_path, monkeypatch)
    visit_website(nodes.cluster, failing=NODES)
    await nodes.run(20)
    nodes.unreachable = {"node3"}
    visit_website(nodes.cluster)
    await nodes.run(160)

    assert await nodes.state_at("node3") == ("served", True)


async def test_a_message_that_nobody_took_is_sent_later(tmp_path, monkeypatch):
    nodes = Keepers(tmp_path, monkeypatch)
    nodes.is_mail_down = True
    visit_website(nodes.cluster, failing=NODES)
    await nodes.run(100)
    nodes.is_mail_down = False
    await nodes.run(300)

    assert nodes.sent == [("node1", "website is down")]


async def test_a_malformed_report_is_refused(tmp_path, monkeypatch):
    nodes = Keepers(tmp_path, monkeypatch)
    with pytest.raises(BadRequest):
        await nodes.call("node2", "POST", "/v1/verdict/report", {"verdict": {"verdicts": [7]}, "told": {}})

    assert await nodes.state_at("node2") == ("served", True)


async def test_a_message_also_names_the_warning_of_another_node(tmp_path, monkeypatch):
    nodes = Keepers(tmp_path, monkeypatch)
    full = STATE_DISK_FULL(folder="/var/lib/farmd", left_mb=3)
    nodes.cluster.said["node3"]["problems"].append(full.as_problem())
    visit_website(nodes.cluster, failing=NODES)
    await nodes.run(60)

    assert f"node3 says: {full.text}" in nodes.last_story["verdict"]


async def test_a_node_that_has_stood_in_drops_its_verdict_when_the_reporter_is_back(tmp_path, monkeypatch):
    nodes = Keepers(tmp_path, monkeypatch, absent=["node1"])
    visit_website(nodes.cluster, failing=NODES)
    await nodes.run(20)
    nodes.unreachable = set(NODES)
    visit_website(nodes.cluster)
    await nodes.run(5)

    assert await nodes.state_at("node2") == ("served", True)


async def test_the_next_node_stands_in_for_a_reporter_that_cannot_be_asked(tmp_path, monkeypatch):
    nodes = Keepers(tmp_path, monkeypatch)
    await nodes.run(20)
    nodes.unreachable.add("node1")
    del nodes.keepers["node1"]
    nodes.cluster.said["node2"]["problems"].append(NODE_UNASKED(peer="node1", cause="it hangs").as_problem())
    await nodes.run(10)
    assert await nodes.state_at("node3") == ("at-risk", False)
    await nodes.run(80)
    assert [author for author, _ in nodes.sent] == ["node2"]


async def test_a_node_that_gets_no_verdict_any_more_makes_its_own_and_tells_nobody(tmp_path, monkeypatch):
    nodes = Keepers(tmp_path, monkeypatch)
    await nodes.run(20)
    nodes.unreachable.add("node3")
    for node in ("node2", "node3"):
        nodes.cluster.said[node]["problems"].append(NODE_UNASKED(peer="node3", cause="it hangs").as_problem())
    await nodes.run(10)
    (show,) = (route.answer for route in nodes.keepers["node3"].routes if route.path == "/v1/verdict")
    assert [cause["code"] for cause in (await show())["causes"]] == [NODE_UNASKED.code]
    await nodes.run(80)
    assert [author for author, _ in nodes.sent] == ["node1"]
    nodes.unreachable.clear()
    for status in nodes.cluster.said.values():
        status["problems"].clear()
    await nodes.run(10)
    assert (await show())["healthy"]
