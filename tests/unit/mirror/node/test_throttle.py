# SPDX-License-Identifier: Apache-2.0
"""The throttle: counters of the data path in, rates out; and what a promotion tells of its time."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any

import pytest

from farmd.base.errors import Refused
from farmd.config.mirror.reader import Directory, MirrorConfig
from farmd.mirror.node.monitors.promotion_times import PromotionTimes
from farmd.mirror.node.replication import throttle
from farmd.mirror.node.replication.throttle import Throttle
from farmd.mirror.protocol import commands as do
from farmd.mirror.protocol.requests import Demote, Promote
from farmd.mirror.resync.pace import Pace

FLOOR = Pace().floor_bytes_s


@dataclass
class Work:
    """A resync that notes what it was told."""

    may_be_throttled: bool = True
    ceiling_bytes_s: int = 0
    rates: list[int] = field(default_factory=list)

    async def pace(self, rate_bytes_s: int) -> None:
        self.rates.append(rate_bytes_s)


@dataclass
class Node:
    """A data path that says what writes take. While somebody `writes`, each look sees ten more."""

    work: Work = field(default_factory=Work)
    write_us: int = 1000
    looks: int = 0
    changes: int = 0
    changes_ns: int = 0
    writes: bool = True
    goal: int = 0
    reached: asyncio.Event = field(default_factory=asyncio.Event)

    async def stats(self) -> dict[str, Any]:
        self.looks += 1
        if self.looks >= self.goal:
            self.reached.set()
        if self.writes:
            self.changes += 10
            self.changes_ns += 10 * 1000 * self.write_us
        return {"changes_answered": self.changes, "changes_ns": self.changes_ns, "syncs_answered": 0, "syncs_ns": 0}


def _config(slowdown: float = 2.0) -> MirrorConfig:
    return MirrorConfig("m", "ab" * 16, 1, (Directory("/srv"),), "h:1", "h:2", slowdown=slowdown)


@pytest.fixture(autouse=True)
def _fast(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(throttle, "TICK_S", 0.0)
    monkeypatch.setattr(throttle, "IDLE_S", 0.0)


async def _until(node: Node, looks: int) -> None:
    node.goal = node.looks + looks
    node.reached.clear()
    await node.reached.wait()


async def test_a_resync_gives_way_and_goes_on_when_nobody_writes() -> None:
    node = Node(Work(may_be_throttled=False))
    governor = Throttle(_config(), node.stats, node.work)  # type: ignore[arg-type]
    task = asyncio.create_task(governor.run())
    await _until(node, 5)
    assert (node.work.rates, governor.shown()) == ([], None)

    node.work.may_be_throttled, node.write_us = True, 9000
    await _until(node, 7)
    assert min(node.work.rates) == FLOOR
    shown = governor.shown()
    assert shown is not None
    assert "times as long" in shown["why"]

    node.writes = False
    await _until(node, 20)
    assert node.work.rates[-1] == 0, "it is limited though nobody writes"

    node.work.ceiling_bytes_s = 5 << 20
    await _until(node, 3)
    assert node.work.rates[-1] == 5 << 20

    node.work.may_be_throttled = False
    told = await _settled(node)
    await _until(node, 5)
    assert (len(node.work.rates), governor.shown()) == (told, None)
    task.cancel()


async def _settled(node: Node) -> int:
    await _until(node, 2)
    return len(node.work.rates)


def test_it_can_be_switched_off() -> None:
    node = Node()
    asyncio.run(Throttle(_config(0), node.stats, node.work).run())  # type: ignore[arg-type]
    assert (node.looks, node.work.rates) == (0, [])


def test_a_promotion_tells_where_its_time_went() -> None:
    idle = PromotionTimes()
    with idle.part(do.StartServing):
        pass  # no promotion is under way
    idle.begin(Demote())
    idle.end(Demote(), None)
    assert idle.last is None

    took = PromotionTimes()
    order = Promote()
    took.begin(order)
    for command in (do.Persist, do.Persist, do.StartServing, do.SendToPeer):
        with took.part(command):
            pass
    took.begin(second := Promote())
    took.end(second, Refused("promote", "this node is being promoted already", "Wait"))
    took.end(order, None)
    assert took.last is not None
    assert set(took.last) == {"total", "record", "mount"}

    told = took.last
    took.begin(order)
    took.end(order, Refused("promote", "this replica is stale", "Promote the other"))
    took.begin(order)
    took.end(order, None)  # The node is primary already.
    assert took.last == told
