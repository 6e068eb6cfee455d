# SPDX-License-Identifier: Apache-2.0
"""Events of several servers as one list."""

from __future__ import annotations

import json
from typing import Any, cast

from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.views import events as eventlist
from farmd.model.answers import EventData, FarmStatus
from tests.unit.fake_farmd import farm_status


def event(at_s: int, kind: str, text: str, **data: Any) -> EventData:
    return EventData(id=at_s, at=f"2026-12-17T03:12:{at_s:02}.000Z", type=kind, text=text, data=data)


def seen(**events: list[EventData]) -> Seen:
    """A farm module `website`, and `shopdb` on two servers."""
    modules = [{"name": "website", "mode": "farm"}, {"name": "shopdb", "mode": "mirror"}]
    status = cast(FarmStatus, json.loads(json.dumps(farm_status())) | {"modules": modules})
    return Seen("node1", "2026-12-17T03:13:00.000Z", status, events=events)


def test_what_runs_on_one_server_at_a_time_is_never_reported_of_two_at_once() -> None:
    here = [event(1, "module.state", "shopdb is PRIM (Ready)", module="shopdb")]
    there = [event(3, "module.state", "shopdb is PRIM (Ready)", module="shopdb")]
    web = event(5, "module.state", "website is UP (Ready)", module="website")
    failed = event(6, "member.failed", "node3 failed", member=2)

    found = eventlist.event_lines(seen(node1=[*here, web, failed], node2=[*there, web, failed], node3=[]))

    assert [(one.nodes, one.text) for one in found] == [
        ("node1, node2", "node3 failed"),
        ("node1, node2", "website is UP (Ready)"),
        ("node2", "shopdb is PRIM (Ready)"),
        ("node1", "shopdb is PRIM (Ready)"),
    ]


def test_a_server_that_speaks_of_itself_is_named() -> None:
    log = [
        event(1, "mirror.alone", "shopdb: this node goes on alone", mirror="shopdb"),
        event(2, "mirror.verified", "shopdb: this replica is equal", mirror="shopdb"),
    ]
    found = eventlist.event_lines(seen(node1=[], node2=log))
    assert [one.text for one in found] == ["shopdb: node2's replica is equal", "shopdb: node2 goes on alone"]


def test_the_latest_are_what_people_did_and_what_became_of_it_not_its_steps() -> None:
    change = [
        event(1, "configuration.changed", "revision 4 of the configuration, by ada: farm.toml is changed", by="ada"),
        event(2, "config.accepted", "farm.toml is valid", by="ada"),
        event(3, "filter.attached", "reattached to eth0 in generic mode"),
        event(4, "engine.found", "the membership engine runs already: taking it over"),
        event(5, "mirror.process.found", "mirror shopdb runs already: taking it over", mirror="shopdb"),
        event(6, "module.state", "shopdb is WAIT (NotReady)", module="shopdb"),
        event(7, "story.told", "shopdb moved to node2, because node1 fell silent.", story="node2-47"),
    ]
    found = eventlist.latest(seen(node1=change), 5)
    assert [one.at.second for one in found] == [7, 1]
