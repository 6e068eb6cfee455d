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

from farmd.base.errors import FarmError, Refused
from farmd.client import read_answer
from farmd.control.access import accounts
from farmd.control.access.accounts import Account
from farmd.daemon.planned_work.scheduler import Scheduler
from farmd.daemon.runtime.change_route import ChangeRoute
from farmd.model.changes import CHANGES, KnownChange
from farmd.model.plans import Needs, Risk
from farmd.model.runtime.callers import AccessRole, Caller
from tests.unit.interfaces.console.browsing import Site, hidden_fields, marked, tags, words
from tests.unit.interfaces.console.polishing import Polisher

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


class Evening:
    """The scheduler behind the real console and API, with one change that a test can bend."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setitem(CHANGES, "polish", KnownChange((), "POST", "/v1/things/{thing}"))
        self._monkeypatch = monkeypatch
        self.change = Polisher()
        self.told: list[tuple[str, str]] = []
        config: Any = SimpleNamespace(me=SimpleNamespace(name="node1"), state_dir=folder)
        self.plans = Scheduler(config, self, lambda: self.site.guard.accounts, self._emit)  # type: ignore[arg-type]
        route = ChangeRoute("/v1/things/{thing}", "Operation", self.change.prepare, least=AccessRole.CONTROL)
        self.site = Site(folder, [route, *self.plans.routes])

    def _emit(self, kind: str, _: str, data: Mapping[str, Any]) -> None:
        self.told.append((kind, data.get("finding", "")))

    async def call(self, node: str, method: str, path: str, body: Any, **_: object) -> Any:
        """The request goes out with the session of the planner, who is signed in."""
        headers = {"authorization": f"Bearer {self.site.cookies['__Host-farmd']}".replace('"', "")}
        answer = await self.site.ask(method, path, headers, json.dumps(body).encode())
        return read_answer(answer.status, answer.body, "farmd")

    async def planned(self) -> list[Any]:
        return (await self.plans.show()).data

    async def turn_into_night(self) -> None:
        at_s = self.plans._commands[0].at_s
        self._monkeypatch.setattr("farmd.daemon.planned_work.scheduler.time", SimpleNamespace(time=lambda: at_s + 1))
        await self.plans.poll()


HREF = "/order/polish?thing=web"
LATER = {"later": "1", "at": "02:00"}


@pytest.fixture
def evening(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Evening:
    return Evening(tmp_path, monkeypatch)


async def test_later_needs_the_same_consent_and_keeps_it(evening: Evening) -> None:
    evening.change.risks = (Risk("stale", "Writes are lost", Needs.CODE), Risk("shiny", "It shines"))
    ticked = LATER | {"accept.stale": "on"}
    await evening.site.sign_in("control")
    assert marked((await evening.site.agree(HREF, **ticked))[1], "data-finding") == ["risk-needs-admin"]
    await evening.site.sign_in("admin")
    assert marked((await evening.site.agree(HREF, **LATER))[1], "data-finding") == ["risk-not-accepted"]
    assert await evening.planned() == []

    assert await evening.site.agree(HREF, **ticked) == (303, "/")
    assert evening.change.runs == []
    await evening.turn_into_night()
    assert (len(evening.change.runs), evening.told) == (1, [])


async def test_what_is_refused_now_is_not_planned(evening: Evening) -> None:
    await evening.site.sign_in("control")
    form = hidden_fields(await evening.site.page(HREF)) | LATER
    evening.change.needs_force = True
    status, page = await evening.site.browse("POST", HREF, **form)
    assert (status, marked(page, "data-finding"), await evening.planned()) == (409, ["no-held-deletion"], [])


@pytest.mark.parametrize(
    ("by_night", "finding"),
    [
        ({"risks": (Risk("shiny", "It shines"),)}, "plan-stale"),
        ({"basis": "revision 8"}, "plan-stale"),
        ({"needs_force": True}, "no-held-deletion"),
    ],
)
async def test_a_change_meets_the_gate_again_at_its_time(evening: Evening, by_night: dict, finding: str) -> None:
    await evening.site.sign_in("control")
    await evening.site.agree(HREF, **LATER)
    vars(evening.change).update(by_night)
    await evening.turn_into_night()
    assert (evening.change.runs, evening.told) == ([], [("planned.failed", finding)])


@pytest.mark.parametrize(("risks", "told"), [((), []), ((Risk("x", "y"),), [("planned.failed", "consent-needed")])])
async def test_what_release_7227c079_stored_runs_without_any_consent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, risks: tuple[Risk, ...], told: list[tuple[str, str]]
) -> None:
    calls = [{"method": "POST", "path": f"/v1/things/{thing}", "body": {}} for thing in ("a", "b")]
    stored = {"id": "1", "at_s": 1, "what": "Polish", "by": "admin", "role": "admin", "calls": calls}
    (tmp_path / "planned.json").write_text(json.dumps([stored]))
    evening = Evening(tmp_path, monkeypatch)
    evening.change.risks = risks
    await evening.site.sign_in("admin")
    await evening.turn_into_night()
    assert (len(evening.change.runs), evening.told) == (0 if risks else 2, told)


async def test_a_new_account_of_the_same_name_does_not_inherit_a_command(evening: Evening) -> None:
    await evening.site.sign_in("control")
    await evening.site.agree(HREF, **LATER)
    guard = evening.site.guard
    removed = accounts.without_account(guard.accounts, "control")
    guard.accounts = accounts.with_account(removed, "control", AccessRole.CONTROL, "another")
    await evening.turn_into_night()
    assert (evening.change.runs, evening.told) == ([], [("planned.failed", "")])


@pytest.mark.parametrize("at", ["", "25:00"])
async def test_a_bad_time_is_asked_for_again_also_after_do_it_anyway(evening: Evening, at: str) -> None:
    site, evening.change.needs_force = evening.site, True
    await site.sign_in("control")
    _, page = await site.agree(HREF, anyway="force")
    for _ in range(2):  # The page that asks for the time has no button that runs the change now.
        form = hidden_fields(page)
        status, page = await site.browse("POST", HREF, **{"later": "1"} | form, at=at)
        (time_field,) = [tag for tag in tags(page) if tag.get("name") == "at"]
        assert (status, "aria-invalid" in time_field, hidden_fields(page)["later"]) == (409, True, "1")
    assert (evening.change.runs, await evening.planned()) == ([], [])

    assert await site.browse("POST", HREF, **hidden_fields(page), at="02:00") == (303, "/")
    await evening.turn_into_night()
    assert evening.change.runs == [("web", True, 1, None, "", "")]


@pytest.mark.parametrize(
    "wrong",
    [
        {"change": "init"},
        {"change": "/v1/leave"},
        {"change": "schedule"},
        {"order": {"thing": "../leave"}},
        {"order": {"thing": "web", "password": "sesame"}},
        {"node": "x HTTP/1.1\r\n\r\nPOST /v1/leave"},
        {"calls": [CALL]},
    ],
)
async def test_only_a_change_of_the_table_can_be_planned(evening: Evening, wrong: dict[str, Any]) -> None:
    await evening.site.sign_in("control")
    body = {"at": "02:00", "change": "polish", "order": {"thing": "web"}}
    with pytest.raises(FarmError):
        await evening.call("node1", "POST", "/v1/planned", body | wrong)
    await evening.call("node1", "POST", "/v1/planned", body)
    assert len(await evening.planned()) == 1


async def test_the_console_plans_an_order_and_forgets_it(evening: Evening) -> None:
    site = evening.site
    await site.sign_in("control")
    assert await site.agree("/order/drain?member=node2", **LATER) == (303, "/")
    assert site.farm.asked == []
    (drain,) = site.farm.current["planned"] = await evening.planned()
    assert (drain["what"], drain["by"], drain["at"][16:]) == ("Drain node2", "control", ":00.000Z")

    await site.sign_in("admin")
    _, page = await site.browse("POST", "/add/module", name="wiki", text="x", later="1")
    assert await site.browse("POST", "/order/configure", **hidden_fields(page), at="03:00") == (303, "/")
    assert "confirm_s" not in evening.plans._commands[-1].calls[0]["body"], "nobody would keep it at night"

    site.forget()
    page = await site.page("/")
    assert "Drain node2 (control) Forget it" in words(page)
    (href,) = [href for href in marked(page, "href") if href.startswith("/order/unschedule")]
    assert await site.agree(href) == (303, "/")
    assert drain["id"] not in [command["id"] for command in await evening.planned()]


@pytest.mark.parametrize("by", ["ops", "ops on node1"])
async def test_who_was_removed_by_the_evening_has_no_rights_at_night(tmp_path: Path, by: str) -> None:
    plan(tmp_path, 1, by)
    night = Night(tmp_path)
    night.accounts["ops"] = Account("ops", AccessRole.NOBODY, "", 2)

    await night.plans.poll()
    assert (night.given, night.told) == ([], ["planned.failed"])


@pytest.mark.parametrize(("now", "role"), [("monitor", "monitor"), ("admin", "control")])
async def test_a_command_has_the_lower_of_its_planners_roles(tmp_path: Path, now: str, role: str) -> None:
    plan(tmp_path, 1)
    night = Night(tmp_path)
    night.accounts["ops"] = Account("ops", AccessRole(now), "", 2)

    await night.plans.poll()
    assert [caller.role for _, _, caller in night.given] == [role]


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
