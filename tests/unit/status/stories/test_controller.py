# SPDX-License-Identifier: Apache-2.0
"""A node's stories over time: written anew, stored, sent, and taken up by the next farmd."""

import asyncio
import json
from dataclasses import asdict, replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest
from starlette.requests import Request

from farmd.base.errors import FarmError
from farmd.client import Answer
from farmd.config.farm.values import Notify
from farmd.daemon.reports import stories
from farmd.status.diagnosis import ClusterDiagnosis
from farmd.status.stories.moments import utc_ms
from tests.unit import farms
from tests.unit.interfaces.console.stage import NODES, Cluster, close_website, unsafe
from tests.unit.status.stories.events import KILLED, event, hear

ZERO_MS = utc_ms(event(0, 0, "")["at"])
STORED = {"id": "node1-7", "at": event(0, 0, "")["at"], "text": "web moved.", "about": "web", "nodes": ["node1"]}
STORED |= {"cause": "", "ordered": False, "is_over": True, "needs_help": False, "rows": [], "silent": []}
"""As the first release has stored a story."""
RESTART = event(7, 0, "module.restart", module="web", cause="nginx 1.2 died. It said no")
ILL = "web on node1 was restarted, because nginx 1.2 died. It said no. It is not healthy yet: see "
ILL += "`farmctl status web`."
WELL = [event(8, 9500, "module.state", module="web"), event(9, 9500, "module.share", module="web", serves=True)]


class Node:
    """node1, with its log, its clock, and what it has sent."""

    def __init__(self, folder, monkeypatch):
        self.config = replace(farms.config(folder), notify=Notify(mail=("ops@example.com",), smtp=("", 25)))
        self.folder = self.config.state_dir / "stories"
        self.folder.mkdir(parents=True)
        self.events, self.sent, self.now_ms, self.booted_ms = [], [], ZERO_MS, 0
        self.statuses = {}
        self.peers = MagicMock(call_all=AsyncMock(return_value={}), call=self.status_of)
        monkeypatch.setattr(stories, "time", SimpleNamespace(time_ns=lambda: self.now_ms * 10**6))
        monkeypatch.setattr(stories, "up_since_ms", lambda: self.booted_ms)
        monkeypatch.setattr(stories, "send", lambda _, __, story: self.sent.append(story["text"]) or ())
        self.controller = self.new_controller()

    async def status_of(self, node, _, path, **__):
        if path.startswith("/v1/testimony") and node in self.peers.call_all.return_value:
            return self.peers.call_all.return_value[node]
        if node not in self.statuses:
            raise FarmError(node, "it does not answer", "")
        return SimpleNamespace(data=self.statuses[node])

    def new_controller(self):
        log = SimpleNamespace(
            last_id=self.events[-1]["id"] if self.events else 0,
            since=lambda after, limit: [one for one in self.events if one["id"] > after][:limit],
            during=lambda since, until: [one for one in self.events if since <= one["at"] <= until],
        )
        return stories.Stories(self.config, MagicMock(events=log), self.peers)

    def run_and_end(self):
        """It takes up the stories of the last farmd at its start, and stores the open ones at its end."""

        async def briefly():
            running = asyncio.create_task(self.controller.run())
            await asyncio.sleep(0)
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

        asyncio.run(briefly())

    def step(self, at_ms, *events):
        self.events += events
        self.now_ms = ZERO_MS + at_ms
        asyncio.run(self.controller.poll())

    def hears(self, **data):
        """What node2 answers."""
        self.peers.call_all.return_value = {"node2": MagicMock(spec=Answer, data=data)}

    def store(self, **changes):
        story = STORED | changes
        (self.folder / f"{story['id']}.json").write_text(json.dumps(story))
        return story

    def get(self, path, **parameters):
        (route,) = (one for one in self.controller.routes if one.path == path)
        return asyncio.run(route.call(Request({"type": "http", "query_string": b"", "path_params": parameters})))

    def story(self, ident):
        return self.get("/v1/stories/{story}", story=ident)


@pytest.fixture
def node(tmp_path, monkeypatch):
    return Node(tmp_path, monkeypatch)


def test_what_a_module_did_much_later_is_not_in_a_story_that_is_written_anew(node):
    """Another node is asked late, and says that it had lost this one."""
    node.step(9000, *KILLED)
    node.hears(events=[event(3, 100, "member.failed", member=0)], now_ms=ZERO_MS + 51_000, up_since_ms=0)
    node.step(
        51_000,
        event(12, 40_000, "module.share", module="web", cause="the module is PRIM (Transient)", serves=False),
        event(13, 50_000, "module.share", module="web", cause="the application is healthy", serves=True),
        event(14, 51_000, "member.joined", member=1),
    )

    assert node.story("node1-7")["silent"] == ["node3"]
    assert node.story("node1-7")["sentences"][-1] == "It was healthy again after 0.51 s"


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_a_story_is_written_anew_when_the_replica_is_up_to_date_long_after(node, monkeypatch, is_disk_full):
    if is_disk_full:
        monkeypatch.setattr(stories, "replace_file", MagicMock(side_effect=OSError))
    text = "node1 could not take web over, because its replica is stale."
    node.step(
        9000,
        event(1, 1000, "module.takes_over", module="web", cause="nobody serves it"),
        event(2, 1200, "module.refused", "web cannot take over: this copy is stale", module="web"),
    )
    assert node.story("node1-1").items() >= {"text": text, "needs_help": True}.items()

    node.step(40_000, event(3, 40_000, "mirror.secondary", mirror="web"))
    assert node.story("node1-1").items() >= {"text": f"{text} It is up to date again.", "needs_help": False}.items()


def test_commands_do_not_push_a_failure_out_of_the_status(node):
    for number in range(1, 8):
        node.store(id=f"node1-{number}", ordered=number > 1)

    assert [one["id"] for one in asyncio.run(node.controller.show()).data] == ["node1-1"]


def test_the_status_reads_only_the_stories_that_it_shows(node, monkeypatch):
    for number in range(1, 21):
        node.store(id=f"node1-{number}", ordered=False)
    monkeypatch.setattr(stories, "json", MagicMock(wraps=json))

    shown = asyncio.run(node.controller.show()).data

    assert [one["id"] for one in shown] == [f"node1-{number}" for number in range(16, 21)]
    assert stories.json.loads.call_count == len(shown)


def test_a_story_that_goes_on_is_sent_again_only_with_what_is_new(node):
    node.step(9000, RESTART)
    node.step(14_000, *WELL)

    assert node.sent == [ILL, "web on node1: It was healthy again after 9.5 s."]


def test_a_story_that_ends_as_it_was_sent_is_not_sent_again(node):
    node.step(9000, RESTART)
    node.step(14_000, WELL[0])

    assert (node.story("node1-7")["is_over"], node.sent) == (True, [ILL])


def test_a_story_whose_first_sentence_changes_is_sent_whole(node):
    node.step(9000, RESTART)
    node.step(14_000, event(8, 9500, "module.gave_up", module="web", cause="it died again"), WELL[0] | {"id": 9})

    assert node.sent == [ILL, node.story("node1-7")["text"]]
    assert node.sent[1].startswith("web on node1 was left stopped")


@pytest.mark.parametrize("theirs", [[], [STORED | {"id": "node2-3", "about": "node1"}]])
def test_a_node_sends_the_story_of_its_own_loss_only_if_no_other_node_has_it(node, theirs):
    node.hears(stories=theirs)
    node.step(9000, event(1, 0, "lease.lost"))

    assert len(node.sent) == (not theirs)


@pytest.mark.parametrize("oldest", [[], [event(4904, 0, "member.ready", member=1)]])
def test_a_story_whose_events_are_gone_stays_as_it_was(node, oldest):
    stored = node.store(about="node2", nodes=["node2"], silent=["node2"])
    node.step(1000, *oldest, event(4905, 1000, "member.joined", member=1))

    assert node.story("node1-7") == stored


@pytest.mark.parametrize("has_keys_of_0_4", [False, True])
@pytest.mark.parametrize("end", ["It is not healthy yet: see `farmctl status`.", "It does not serve there yet: see."])
def test_a_stored_story_reads_the_same_until_a_power_cut_makes_it_past(node, end, has_keys_of_0_4):
    keys = {"present": f" {end}", "departed": "", "was_rebooted": False} if has_keys_of_0_4 else {}
    past = "web moved, because it said 1.2. Bye.. Clients waited 0.5 s."
    stored = node.store(text=f"{past} {end}", is_over=False, **keys)

    assert node.story("node1-7") == stored
    assert ClusterDiagnosis().updated(stored)["text"] == past
    node.booted_ms = ZERO_MS + 60_000
    story = node.story("node1-7")
    assert (story["text"], story["is_over"]) == (f"{past} That was before node1 last started.", True)
    assert not story["present"]


def test_a_node_that_becomes_a_standby_is_in_no_story(node):
    standby = event(30, 3000, "module.standby", module="web")
    assert hear("node1", [*KILLED, standby])[0].drafts == hear("node1", KILLED)[0].drafts
    node.step(3000, *KILLED, standby)
    assert node.get("/v1/testimony")["events"] == KILLED


def test_a_story_goes_on_after_the_reboot_that_it_is_about(node):
    node.step(
        100,
        event(1, 0, "member.drained", member=0),
        event(2, 90, "module.hands_over", module="web", cause="its node is drained"),
        event(3, 95, "module.share", module="web", cause="the module is PRIM (Transient)", serves=False),
    )
    node.run_and_end()
    node.events.append(event(4, 9000, "module.state", module="web"))  # Before the next farmd follows the log.
    node.booted_ms, node.controller = ZERO_MS + 8000, node.new_controller()
    node.run_and_end()
    node.step(14_000)

    assert node.sent == ["web on node1 was handed over to its other node, because node1 was rebooted."]


def test_an_open_story_of_an_earlier_release_goes_on_with_what_is_new(node):
    restart = event(7, 0, "module.restart", module="web", cause="it died")
    known = "web on node1 was restarted, because it died. It is not healthy yet: see `farmctl status web`."
    draft = asdict(hear("node1", [restart])[0].drafts[0]) | {"known": known, "is_told": True}
    (node.folder / "unfinished").write_text(json.dumps({"after": 7, "drafts": [draft]}))
    node.events.append(restart)
    node.run_and_end()
    node.step(14_000, *WELL)

    assert node.sent == ["web on node1: It was healthy again after 9.5 s."]


@pytest.mark.parametrize(("went", "came"), [("member.failed", "member.joined"), ("member.drained", "member.ready")])
@pytest.mark.parametrize("has_gone_again", [False, True])
def test_a_later_reboot_does_not_rewrite_a_story(node, went, came, has_gone_again):
    kinds = [came, *["member.left"] * has_gone_again, "member.joined"]
    node.events.append(event(1, 0, went, member=1))
    node.controller = node.new_controller()
    stored = node.store(id="node1-1", about="node2", nodes=["node2"], silent=["node2"])
    node.step(40_000, *(event(number, number * 9000, kind, member=1) for number, kind in enumerate(kinds, start=2)))

    assert (node.story("node1-1") == stored) is has_gone_again


def test_a_story_needs_no_help_once_its_service_has_recovered(node):
    node.store(about="website", text=ILL, needs_help=True)
    close_website(cluster := Cluster(), *NODES)
    node.statuses = cluster.said
    assert node.story("node1-7")["text"] == ILL
    node.statuses = Cluster().said
    for story in (node.story("node1-7"), *node.get("/v1/stories")["stories"]):
        assert (story["sentences"][-1], story["needs_help"]) == ("It said no", False)


def test_no_takeover_is_reported_while_the_database_runs_nowhere(node):
    unsafe(cluster := Cluster())
    node.statuses = cluster.said
    done = event(8, 10, "failover.done", detect_ns=5 * 10**8, agree_ns=0, program_ns=0)

    node.step(5000, event(7, 0, "member.failed", member=1), done)

    assert node.sent[0].startswith("node2 fell silent, and nobody served shopdb afterwards. Any other service went")
    node.statuses = Cluster().said
    node.step(20_000, event(9, 20_000, "member.joined", member=1))
    story = node.story("node1-7")
    assert (story["text"], story["needs_help"]) == (node.sent[0], True), "the node's return does not change the past"
    assert story["verdict"].startswith("not healthy: service shopdb is down")


def test_a_story_names_the_only_open_fault_though_it_is_about_something_else(node):
    close_website(cluster := Cluster(), "node2")
    node.statuses = cluster.said

    node.step(9000, *KILLED)

    (fault,) = node.story("node1-7")["faults"]
    assert ("node2" in fault, "farmctl" in fault) == (True, True), fault


def test_a_status_has_no_story_that_may_yet_turn_out_to_be_an_echo(node):
    """The verdict would take it for a message, and tell nobody of the fault."""
    shown = []

    async def ask_all(_, path, *__, **___):
        if path.startswith("/v1/stories"):
            shown.append((await node.controller.show()).data)
        return {}

    node.peers.call_all.side_effect = ask_all
    node.step(9000, RESTART)

    assert shown == [[]]
    assert [story["text"] for story in asyncio.run(node.controller.show()).data] == [ILL]
