# SPDX-License-Identifier: Apache-2.0
"""An engine that cannot keep up gives its real-time priority up."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from farmd.cluster.engine import realtime
from farmd.host.realtime import wanted_ns

S = 10**9


def policies(monkeypatch: pytest.MonkeyPatch, percents: list[int], policy: int = os.SCHED_RR) -> tuple[str, list[str]]:
    """For each second with such a load, R if the engine then has its priority; and what it has logged."""
    kernel, told, found = SimpleNamespace(policy=policy, wanted_ns=0), [], ""
    monkeypatch.setattr(realtime, "wanted_ns", lambda: kernel.wanted_ns)
    monkeypatch.setattr(realtime, "run_first", lambda: setattr(kernel, "policy", os.SCHED_RR) or "")
    monkeypatch.setattr(realtime, "run_in_turn", lambda: setattr(kernel, "policy", os.SCHED_OTHER))
    monkeypatch.setattr(realtime.os, "sched_getscheduler", lambda _: kernel.policy)
    guard = realtime.OverloadGuard(0, told.append)
    for second, percent in enumerate(percents, start=1):
        kernel.wanted_ns += S * percent // 100
        guard.poll(second * S)
        found += "R" if kernel.policy == os.SCHED_RR else "-"
    assert [one.kind.code for one in guard.warnings(len(percents) * S)] == ["engine-overloaded"] * len(told)
    return found, told


def test_the_server_gets_two_seconds_of_three_until_the_load_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    found, told = policies(monkeypatch, [1, 1, 99, 99, 99, 99, 99, 99, 1, 1])
    assert (found, len(told)) == ("RR--R--RRR", 1)


def test_a_start_and_a_flood_are_no_overload(monkeypatch: pytest.MonkeyPatch) -> None:
    assert policies(monkeypatch, [100, 30, 30, 30]) == ("RRRR", [])


def test_an_engine_that_never_had_the_priority_does_not_take_it(monkeypatch: pytest.MonkeyPatch) -> None:
    assert policies(monkeypatch, [1, 99, 99, 99, 99], os.SCHED_OTHER) == ("-----", [])


def test_work_counts() -> None:
    before_ns = wanted_ns()
    sum(range(100_000))
    assert wanted_ns() > before_ns
