# SPDX-License-Identifier: Apache-2.0
"""Plays `situations.toml`: a configuration, a report and a command go in; codes and the verdict come out."""

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from farmd.base.errors import Refused
from farmd.config.farm.values import Profile
from farmd.daemon.api.backend import with_controllers
from farmd.daemon.policy import preflight
from farmd.daemon.policy.snapshot import Snapshot
from farmd.daemon.policy.status import LocalFacts, farm_status
from farmd.model.cluster.nodes import MemberState, NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import ConfigId
from tests.unit import farms

SITUATIONS = tomllib.loads(Path(__file__).with_name("situations.toml").read_text())


def numbers(names):
    return frozenset(NodeId(int(name.removeprefix("node")) - 1) for name in names)


def config_of(given):
    config = farms.config(profile=Profile(given.get("profile", "exclusive")))
    members = config.members[: given.get("nodes", 3)]
    return replace(config, members=members, voters=numbers(given.get("voters", [one.name for one in members])))


def report_of(config, given):
    names = [member.name for member in config.members]
    view = farms.view(numbers(given.get("view", names)), numbers(given.get("drained", ())))
    report = farms.report(view if given.get("view", names) else None, exclusive=given.get("exclusive", True))
    peers = [
        replace(
            peer,
            state=MemberState(given.get("states", {}).get(name, "up")),
            unavailable=tuple(Unavailability[word] for word in given.get("unavailable", {}).get(name, ())),
            config_ids=tuple(map(ConfigId, given.get("files", {}).get(name, [farms.FILE]))),
        )
        for name, peer in zip(names, report.peers, strict=False)
    ]
    deadline_ns = report.deadline_ns if given.get("lease", True) else 0
    return replace(report, peers=tuple(peers), deadline_ns=deadline_ns, founded=given.get("founded", True))


def refusal_of(config, report, command):
    verb, *target = command.split()
    now = Snapshot(config, report)
    try:
        if verb == "leave":
            preflight.check_leave(now)
        elif verb == "drain":
            preflight.check_drain(now, config.member(*target))
        else:
            preflight.check_weight(now, config.member(*target), 0, range(len(config.groups)))
    except Refused as refused:
        return refused.finding
    return ""


@pytest.mark.parametrize("name", SITUATIONS)
def test_situation(name) -> None:
    given = SITUATIONS[name]
    config = config_of(given.get("config", {}))
    report = report_of(config, given.get("report", {}))

    status = with_controllers(farm_status(config, report, report.at_ns, LocalFacts(())), {})

    assert [one["code"] for one in status["problems"]] == given["findings"]
    assert (status["healthy"], not status["unhealthy_because"]) == (given["healthy"], given["healthy"])
    assert {command: refusal_of(config, report, command) for command in given.get("commands", ())} == given.get(
        "commands", {}
    )
