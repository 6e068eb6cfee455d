# SPDX-License-Identifier: Apache-2.0
"""An order for the night is given once, at its time, with the role of who planned it."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from farmd.access.accounts import Account
from farmd.base.errors import Refused
from farmd.daemon.admin.scheduler import Scheduler
from farmd.model.runtime.callers import AccessRole, Caller
from tests.unit.console.browsing import Site, words

CALL = {"method": "POST", "path": "/v1/members/node2/drain", "body": {}}


class Night:
    """A server's plans, and what became of them."""

    def __init__(self, folder: Path) -> None:
        self.given: list[tuple[str, str, Caller]] = []
        self.told: list[str] = []
        self.refuses = False
        config: Any = SimpleNamespace(me=SimpleNamespace(name="node1"), state_dir=folder)
        self.accounts: dict[str, Account] = {}
        self.plans = Scheduler(
            config,
            self,  # type: ignore[arg-type]
            lambda: self.accounts,
            lambda kind, *_: self.told.append(kind),
        )

    async def call(
        self, node: str, method: str, path: str, body: Mapping[str, Any], *, within_s: float, caller: Caller
    ) -> None:
        self.given.append((method, path, caller))
        if self.refuses:
            raise Refused("drain", "no other node would serve", "Bring one back")


def plan(folder: Path, late_s: float, by: str = "ops") -> None:
    order = {"id": "1", "at_s": time.time() - late_s, "what": "Drain node2", "by": by, "role": "control"}
    (folder / "planned.json").write_text(json.dumps([order | {"calls": [CALL]}]))


@pytest.mark.parametrize(
    ("late_s", "refuses", "times", "told"),
    [
        (-3600, False, 0, []),
        (1, False, 1, []),
        (1, True, 1, ["planned.failed"]),
        (3600, False, 0, ["planned.missed"]),
    ],
)
def test_an_order_is_given_at_its_time(
    tmp_path: Path, late_s: float, refuses: bool, times: int, told: list[str]
) -> None:
    plan(tmp_path, late_s)
    for _ in range(2):  # Also after a restart of farmd it is not given twice.
        night = Night(tmp_path)
        night.refuses = refuses
        asyncio.run(night.plans.poll())
        assert night.given == [("POST", CALL["path"], Caller("ops", AccessRole.CONTROL))] * times
        assert night.told == told
        times, told = 0, []


@pytest.mark.parametrize(
    "wrong",
    [
        {"path": "/v1/status HTTP/1.1\r\nHost: x\r\n\r\nPOST /v1/leave"},
        {"path": "/v1/x\n"},
        {"method": "POST /v1/leave HTTP/1.1\r\n\r\nPOST"},
        {"path": 7},
        {"body": "x"},
    ],
)
async def test_nobody_smuggles_a_request_of_roots_into_a_plan(tmp_path: Path, wrong: dict[str, Any]) -> None:
    site = Site(tmp_path, Night(tmp_path).plans.routes)

    await site.sign_in("control")
    headers = {"authorization": f"Bearer {site.cookies['__Host-farmd']}".replace('"', "")}
    for call, status in ((CALL, 200), (CALL | wrong, 400)):
        body = json.dumps({"at": "02:00", "what": "x", "calls": [call]}).encode()
        assert (await site.ask("POST", "/v1/planned", headers, body)).status == status


async def test_the_console_plans_an_order_and_forgets_it(tmp_path: Path) -> None:
    night = Night(tmp_path)
    site = Site(tmp_path, night.plans.routes)

    await site.sign_in("monitor")
    assert (await site.browse("POST", "/order/drain?node=node2", later="1", at="02:00"))[0] == 409
    await site.sign_in("control")
    assert "Not now, but tonight" in words((await site.browse("GET", "/order/drain?node=node2"))[1])
    assert (await site.browse("POST", "/order/drain?node=node2", later="1", at="25:00"))[0] == 409
    assert await site.browse("POST", "/order/drain?node=node2", later="1", at="02:00") == (303, "/")
    assert site.farm.asked == []
    (one,) = site.farm.current["planned"] = (await night.plans.show()).data  # type: ignore[typeddict-item]
    assert (one["what"], one["by"], one["at"][16:]) == ("Drain node2", "control", ":00.000Z")
    await asyncio.sleep(0.5)  # One look at the cluster serves everybody for so long.
    await site.sign_in("admin")
    assert await site.browse("POST", "/add/module", name="wiki", text="", later="1", at="03:00") == (303, "/")
    assert [one["what"] for one in (await night.plans.show()).data[:2] if "wiki" in one["what"]]
    page = (await site.browse("GET", "/"))[1]
    assert "Drain node2 (control) Forget it" in words(page)
    assert f"/order/unplan?node=node1&amp;id={one['id']}&amp;what=Drain%20node2" in page
    assert (await site.browse("POST", f"/order/unplan?node=node1&id={one['id']}"))[0] == 303
    assert one["id"] not in [each["id"] for each in (await night.plans.show()).data]


@pytest.mark.parametrize("by", ["ops", "ops on node1"])
async def test_who_was_removed_by_the_evening_has_no_rights_at_night(tmp_path: Path, by: str) -> None:
    plan(tmp_path, 1, by)
    night = Night(tmp_path)
    night.accounts["ops"] = Account("ops", AccessRole.NOBODY, "", 2)

    await night.plans.poll()
    assert [caller for _, _, caller in night.given] == [Caller(by, AccessRole.NOBODY)]


async def test_an_order_that_is_given_while_another_one_is_planned_stays_given(tmp_path: Path) -> None:
    plan(tmp_path, 1)
    night = Night(tmp_path)
    later = replace(night.plans._commands[0], id="2", at_s=time.time() + 3600)

    running = asyncio.create_task(night.plans.poll())
    await asyncio.sleep(0)  # It has begun to write that the first order is given.
    await night.plans._update_schedule(new=later)
    await running
    assert len(night.given) == 1
    assert [one["id"] for one in json.loads((tmp_path / "planned.json").read_text())] == ["2"]
