# SPDX-License-Identifier: Apache-2.0
"""The node that hands a module over in a drill asks it as a client does, at a real socket."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

from farmd.config.module.values import CheckKind, CheckPhase, ModuleCheck, ModuleConfig, ModuleMode, PairConfig
from farmd.daemon.api import server as api
from farmd.daemon.planned_work.drills import TimedSwaps
from farmd.model.answers import Operation
from farmd.modules.as_client import vip_check
from farmd.modules.machine import ModuleState, Readiness
from tests.unit import farms
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.interfaces.console.browsing import send

VIP, PATH, STEP_S = "127.0.0.1", "/v1/drills/db/swap", 0.15
DATABASE = ModuleConfig(
    "db", Path(), ModuleMode.MIRROR, vips=(ip_address(VIP),), pair=PairConfig(("node1", "node2"), ())
)
GREETING, SHUTDOWN = b"\x06\0\0\0\x0a11.4\0", b"\x07\0\0\0\xff\x1d\x04ends"


class Moving:
    """A MySQL that goes through these steps: the module's state here, and what it says at the VIP."""

    def __init__(self, *steps: tuple[str, bytes]) -> None:
        self._steps = steps
        self.state, self.says = steps[0]
        self.greeted_there = 0

    def standing_of(self, name: str):
        state, readiness = self.state.split()
        return ModuleState(state), Readiness(readiness.strip("()"))

    async def command(self, name: str, verb: str, cause: str) -> Operation:
        assert (name, verb) == ("db", "swap")
        return Operation(accepted=True, text="")

    def greet(self, _: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.greeted_there += self.says == GREETING and self.state.startswith("SECOND")
        writer.write(self.says)
        writer.close()

    async def timed(self, folder: Path, *, has_check: bool = True) -> Any:
        async with await asyncio.start_server(self.greet, VIP, 0) as server:
            check = ModuleCheck(CheckKind.TCP, "db", f"{VIP}:{server.sockets[0].getsockname()[1]}", speaks="mysql")
            config = replace(farms.config(), modules=(replace(DATABASE, checks=(check,) * has_check),))
            nodes = AsyncMock()
            nodes.call.side_effect = lambda *_: SimpleNamespace(data={"serving": self.says == GREETING})
            app = api.build(FakeFarmd(folder), TimedSwaps(config, self, nodes).routes)
            assert (await send(app, "POST", PATH, {}))[0] == 200
            for self.state, self.says in self._steps:  # noqa: B020
                await asyncio.sleep(STEP_S)
            async with asyncio.timeout(30):
                while True:
                    data = json.loads((await send(app, "GET", PATH, {}))[2])["data"]
                    if not data["running"]:
                        return data
                    await asyncio.sleep(0.02)


MOVE = (
    ("PRIM (Ready)", GREETING),
    ("PRIM (Transient)", GREETING),  # It answers its own node only.
    ("SECOND (Ready)", b""),  # Its port takes connections, and nothing else.
    ("SECOND (Ready)", SHUTDOWN),
    ("SECOND (Ready)", GREETING),
)


async def test_the_pause_lasts_from_the_end_of_its_service_here_to_its_first_real_answer_there(tmp_path: Path) -> None:
    database = Moving(*MOVE)
    timed = await database.timed(tmp_path)
    assert (timed["trouble"], timed["asked"].partition(":")[0]) == ("", VIP)
    assert timed["pause_ms"] >= 3 * STEP_S * 1000
    assert database.greeted_there == 5, "MySQL counts each against this node"


async def test_a_module_that_nobody_can_ask_is_timed_until_it_is_well_on_the_other_node(tmp_path: Path) -> None:
    timed = await Moving(*MOVE).timed(tmp_path, has_check=False)
    assert (timed["trouble"], timed["asked"]) == ("", "")
    assert timed["pause_ms"] >= 3 * STEP_S * 1000


async def test_answers_of_a_module_that_has_come_back_do_not_count(tmp_path: Path) -> None:
    timed = await Moving(*MOVE[:3], MOVE[0]).timed(tmp_path)
    assert timed["trouble"] == "the module has come back to this node"


def test_it_asks_with_a_check_of_the_vip_that_needs_an_answer() -> None:
    port, page = ModuleCheck(CheckKind.TCP, "a", f"{VIP}:80"), ModuleCheck(CheckKind.HTTP, "b", f"http://{VIP}/")
    others = (replace(page, target="http://192.0.2.9/"), replace(page, phase=CheckPhase.BEFORE))
    assert vip_check(replace(DATABASE, checks=(*others, port, page))) == page
    assert vip_check(replace(DATABASE, checks=(*others, port))) == port
    assert vip_check(replace(DATABASE, checks=others)) is None
