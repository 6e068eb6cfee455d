# SPDX-License-Identifier: Apache-2.0
"""The shell of the balancing, from made-up samples to limits, findings and stories."""

import random
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

from farmd.cluster.balancing.reports import NodeReport, pack_reports, unpack_reports
from farmd.cluster.balancing.tallies import NO_TALLIES, RecentClients, Symptom, Votes, Window
from farmd.daemon.network.clients import balancing
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.model.measured.traffic import DEADLINES_MS, NO_TRAFFIC, GroupSample, Outcomes
from farmd.status.stories.book import StoryBook
from farmd.status.stories.moments import Moment
from farmd.status.stories.sentence import compose
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine

GROUP = 1
WELL = NodeReport(1, 0.0, 100, 100, False, ((Votes(0, 100),) * len(Window),) * len(Symptom))
NO_SOCKETS = Mock(sockets=Mock(return_value=[]))


def meter_with(sample):
    return Mock(
        sample=lambda _: {GROUP: sample}, active_groups=set, totals=lambda rules: dict.fromkeys(rules, NO_TRAFFIC)
    )


async def test_a_node_that_answers_with_errors_goes_out_returns_and_says_why(monkeypatch):
    now_ns = 10**12
    moments = []

    async def ask(what, **_):
        packed = pack_reports(farms.view().config_id, {GROUP: WELL}).hex()
        return {"heard": [{"node": node, "at_ns": now_ns, "packed": packed} for node in (1, 2)]}

    async def run(seconds, result):
        nonlocal now_ns
        for _ in range(2 * seconds):
            now_ns += 500_000_000
            sample = GroupSample(dict.fromkeys(DEADLINES_MS, Outcomes()), result)
            shell._meter = meter_with(sample)
            await shell.poll()
        return [one.kind.code for one in (await shell.show()).findings]

    def emit(*event):
        moments.append(Moment("node1", now_ns // 1_000_000, *event))

    monkeypatch.setattr(balancing, "boot_ns", lambda: now_ns)
    config = farms.config()
    monkeypatch.setattr(type(config), "balanced", frozenset({GROUP}))
    engine = FakeEngine(ask=ask)
    eligibility = Eligibility(config, engine)
    weights = Mock(ceiling=Mock(return_value=100))
    shell = balancing.LoadBalancing(config, NO_SOCKETS, engine, eligibility, weights, emit)
    clients = random.Random(1).getrandbits(200)

    assert await run(5, Outcomes(bad=clients)) == ["node-fails-clients"]
    assert not eligibility.are_met(GROUP)
    assert await shell.reasons(GROUP) == ["node1 takes 0 % of its weight, because its clients got errors"]
    assert await run(24, Outcomes(good=clients)) == ["share-returning"]
    assert await run(10, Outcomes(good=clients)) == []
    assert eligibility.are_met(GROUP)
    assert [call.args[2].percent for call in weights.limit.call_args_list] == [2, 2, 2, 8, 16, 32, 64, 100]

    book = StoryBook("node1")
    for number, moment in enumerate(moments):
        book.hear(number, moment)
    (draft,) = book.due(now_ns // 1_000_000)
    story = compose(draft, moments)
    assert draft.is_over
    assert "clients got errors, against 0 % on the other nodes" in story.cause
    assert "whole share again" in story.text

    assert await run(5, Outcomes(bad=clients)) == ["node-fails-clients"]
    shell.on_event("module.share", {"module": "heavy", "serves": True})
    assert await run(1, Outcomes()) == []
    assert eligibility.are_met(GROUP)


async def test_a_node_whose_clients_fare_well_reports_once_a_second_unless_a_peer_asks(monkeypatch):
    now_ns = 10**12
    ask = AsyncMock(return_value={"heard": []})
    monkeypatch.setattr(balancing, "boot_ns", lambda: now_ns)
    config = farms.config()
    monkeypatch.setattr(type(config), "balanced", frozenset({GROUP}))
    weights = Mock(ceiling=Mock(return_value=100))
    shell = balancing.LoadBalancing(config, NO_SOCKETS, FakeEngine(ask=ask), Mock(), weights, Mock())
    clients = random.Random(1).getrandbits(200)

    async def sent(steps, result):
        nonlocal now_ns
        ask.reset_mock()
        sample = GroupSample(dict.fromkeys(DEADLINES_MS, Outcomes()), result)
        shell._meter = meter_with(sample)
        for _ in range(steps):
            now_ns += 100_000_000
            await shell.poll()
        return [call.kwargs["wants_reply"] for call in ask.call_args_list if call.kwargs["packed"]]

    assert await sent(15, Outcomes(good=clients)) == [False, False]
    shell.on_event(balancing.TRAFFIC_WANTED, {})
    assert await sent(2, Outcomes(good=clients)) == [False]
    assert await sent(2, Outcomes(bad=clients)) == [True, True]

    shell.wake = Mock()
    shell._is_busy = False
    shell.on_event(balancing.TRAFFIC_WANTED, {})
    assert not shell.wake.called  # Its reply would ask the peer again.


async def test_a_past_failure_in_an_idle_service_does_not_hurry_the_reports_of_a_busy_one(monkeypatch):
    now_ns, busy_group, asked = 10**12, 0, []

    async def ask(what, *, packed, wants_reply):
        if packed:
            asked.append(wants_reply)
        well = pack_reports(farms.view().config_id, {busy_group: WELL, GROUP: WELL}).hex()
        return {"heard": [{"node": node, "at_ns": now_ns, "packed": well} for node in (1, 2)]}

    monkeypatch.setattr(balancing, "boot_ns", lambda: now_ns)
    config = farms.config()
    monkeypatch.setattr(type(config), "balanced", frozenset({busy_group, GROUP}))
    weights = Mock(ceiling=Mock(return_value=100))
    shell = balancing.LoadBalancing(config, NO_SOCKETS, FakeEngine(ask=ask), Mock(), weights, Mock())
    clients = random.Random(1).getrandbits(200)

    async def sent(steps, result):
        nonlocal now_ns
        asked.clear()
        in_time = dict.fromkeys(DEADLINES_MS, Outcomes())
        samples = {busy_group: GroupSample(in_time, Outcomes(good=clients)), GROUP: GroupSample(in_time, result)}
        shell._meter = meter_with(None)
        shell._meter.sample = lambda _: samples
        for _ in range(steps):
            now_ns += 100_000_000
            await shell.poll()
        return asked

    await sent(30, Outcomes(bad=clients))
    assert shell.is_lowered(GROUP)
    await sent(1200, Outcomes())
    assert [finding.kind.code for finding in (await shell.show()).findings] == ["node-fails-clients"]

    assert await sent(20, Outcomes()) == [False, False]
    assert await sent(1, Outcomes(bad=clients)) == [True]


def test_reports_count_only_under_the_same_configuration_and_format():
    reports = {
        0: WELL,
        3: replace(WELL, percent=8, symptom=Symptom.ERROR, tallies=NO_TALLIES, failures=(3, 0, 9), blames_clients=True),
    }
    packed = pack_reports(5, reports)
    assert unpack_reports(5, 1, 0.0, packed) == reports
    assert unpack_reports(6, 1, 0.0, packed) == unpack_reports(5, 1, 0.0, packed[:-1]) == {}


def test_what_follows_an_error_at_once_does_not_erase_it_but_a_later_page_does():
    clients = RecentClients()
    clients.add(0.0, {Symptom.LOGGED_ERROR: Outcomes(bad=1)})
    clients.add(0.2, {Symptom.LOGGED_ERROR: Outcomes(good=1)})
    assert clients.tallies(1)[Symptom.LOGGED_ERROR][Window.SECONDS] == Votes(1, 1)
    clients.add(3.0, {Symptom.LOGGED_ERROR: Outcomes(good=1)})
    assert clients.tallies(1)[Symptom.LOGGED_ERROR][Window.SECONDS] == Votes(0, 1)
