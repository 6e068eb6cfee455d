# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/status/metrics/test_families.py` shares with other tests."""

from __future__ import annotations

from farmd.base.findings.catalogue.balancing import GREEDY_CLIENT
from farmd.base.findings.catalogue.members import NODE_FAILED
from farmd.model.answers import (
    CheckData,
    CounterData,
    Counters,
    EngineData,
    EventData,
    FarmStatus,
    MirrorData,
    ModuleData,
    TrialData,
)
from farmd.model.cluster.nodes import Role
from farmd.model.measured.traffic import RuleTraffic
from farmd.status.metrics.families import ExporterFacts, Reading, Scrape
from farmd.status.metrics.totals import Totals
from tests.unit.fake_farmd import farm_status

NODE = ExporterFacts("web", "node1", Role.NODE, "1.2.3", "3.11.2")


def status() -> FarmStatus:
    found = farm_status()
    found["engine"] = EngineData(datagrams_dropped={"forged": 3, "duplicate": 40}, send_errors=2)
    found["config_hash"] = "0123456789abcdef"
    found["modules"] = [module("shop", wanted=True), module("old", wanted=False)]
    tried = TrialData(at="2026-08-01T03:30:02.000Z", good=True, text="", running=False)
    found["modules"][0]["trial"] = tried
    found["modules"][0]["backup"] = {"at": "", "age_seconds": 60, "every_seconds": 600, "overdue": False, "failure": ""}
    counts = dict.fromkeys(("files", "lacking_files", "behind_seconds", "free_bytes", "conflicts"), 1)
    found["uploads"] = [{"module": "web", "path": "/srv/uploads", "state": "behind", "kept_in": "", **counts}]
    found["sync"] = [
        {"paths": [{"path": "/var/www", "version": 7, "state": "current", "change_count": 0, "changes": []}]}
    ]
    found["mirrors"] = [mirror("db"), mirror("old", wanted=False)]
    return found


def module(name: str, *, wanted: bool) -> ModuleData:
    state = "up" if wanted else "down"
    return ModuleData(
        name=name,
        mode="farm",
        state="UP",
        readiness="Ready",
        since="2026-08-01T12:00:00.000Z",
        wanted=wanted,
        serving=wanted,
        waits_for="",
        trouble="",
        restarts=2,
        services=[],
        vips=[],
        checks=[
            CheckData(resource="tcp.80", state=state, text=""),
            CheckData(resource="ping.gw", state="init", text=""),
        ],
        decisions=[],
    )


def mirror(name: str, *, wanted: bool = True) -> MirrorData:
    return MirrorData(
        name=name, role="secondary", in_sync=True, directory="/srv/db", why="in sync", wanted=wanted, serving=wanted
    )


def counters() -> Counters:
    return Counters(
        counters=[
            CounterData(rule=None, reason="drop-lease-over", verdict="drop", packets=3),
            CounterData(rule="web", reason="accept-own", verdict="pass", packets=2**53),
        ],
        services=[RuleTraffic(answers=(1, 2, *[0] * 12, 4), waited_us=40_000_000).as_data("web", 60)],
        limits=[
            {
                "name": "web",
                "dry_run": False,
                "over_connections": 7,
                "over_connections_per_second": 0,
                "clients": [{"client": "203.0.113.8", "connections": 2, "attempts": 7}],
            }
        ],
        blocked_networks=2,
    )


def event(number: int, kind: str, **data: object) -> EventData:
    return EventData(id=number, at=f"2026-08-01T12:00:{number:02}.000Z", type=kind, text="", data=data)


def totals() -> Totals:
    took = event(3, "failover.done", detect_ns=450_000_000, agree_ns=8_000_000, program_ns=900_000)
    return Totals().fold([event(1, "view.started"), event(2, "member.failed"), took])


def everything() -> Scrape:
    shown = status()
    shown["members"][2]["groups"][0]["hindrance"] = "no-listener"
    shown["problems"] = [NODE_FAILED(node="node3", port=4804).as_problem()]
    shown["problems"].append(GREEDY_CLIENT(group="web", address="203.0.113.7", serving=["node1"]).as_problem())
    return Scrape(shown, counters(), totals(), (Reading("status", True, 0.002),))
