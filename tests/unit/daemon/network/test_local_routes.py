# SPDX-License-Identifier: Apache-2.0
"""What farmd has the kernel know of modules that run on other servers."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import Collection
from dataclasses import replace
from unittest.mock import Mock

import pytest

from farmd.base.errors import KernelError
from farmd.daemon.network.local_routes import LocalRoutes
from farmd.host.vips import local_routes
from farmd.host.vips.local_routes import WayOut
from farmd.model.network.rules import Affinity, Group, Protocol, Rule
from tests.unit import farms
from tests.unit.fake_engine import FakeEngine
from tests.unit.waiting import in_background

WEB = Rule(1, "web", farms.VIP4, Protocol.TCP, 80, Affinity.CLIENT_IP, 0)
DB = Rule(2, "db", farms.VIP4, Protocol.TCP, 5432, Affinity.CLIENT_IP, 1)


async def test_only_a_module_that_is_known_to_run_elsewhere_is_led_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """A restart of farmd must not move connections, so what is not known yet stays."""
    asked: queue.Queue[tuple[list[str], list[str], bytes | None]] = queue.Queue()

    def follow(elsewhere: Collection[Rule], way: WayOut, unsure: Collection[Rule] = ()) -> None:
        asked.put(([rule.name for rule in elsewhere], [rule.name for rule in unsure], way.mac))

    monkeypatch.setattr(local_routes, "follow", follow)
    config = replace(farms.config(), groups=(Group(0, "default"), Group(1, "db")), rules=(WEB, DB))
    engine = FakeEngine()
    engine.vips_at = b"\2\0\0\0\0\1"

    modules = LocalRoutes(config, {"db"}, engine, None, lambda *_: None)

    async def told() -> tuple[list[str], list[str], bytes | None]:
        return await asyncio.to_thread(asked.get, timeout=30)

    usual, spare = engine.vips_at, b"\2\0\0\0\0\0"
    async with in_background(modules.run()):
        assert await told() == ([], ["db"], usual)
        modules.set_is_here("db", False)
        assert await told() == (["db"], [], usual)
        modules.set_is_here("db", True)
        assert await told() == ([], [], usual)
        engine.vips_at = spare
        modules.wake()
        assert await told() == ([], [], spare)


async def test_routes_that_the_kernel_has_refused_are_set_at_the_next_step(monkeypatch):
    follow = Mock(side_effect=[KernelError("routes", "too many open files", "See `dmesg`"), None])
    monkeypatch.setattr(local_routes, "follow", follow)
    config = replace(farms.config(), groups=(Group(0, "default"), Group(1, "db")), rules=(WEB, DB))
    routes = LocalRoutes(config, {"db"}, Mock(vips_at=None), None, lambda *_: None)
    routes.set_is_here("db", False)

    for _ in range(3):
        await routes.poll()

    assert [call.args[0] for call in follow.call_args_list] == [[DB], [DB]]
