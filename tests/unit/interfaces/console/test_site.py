# SPDX-License-Identifier: Apache-2.0
"""The console before the real API of a farm that is not there: sessions, pages, commands, and its texts."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import time
from base64 import b64decode
from collections.abc import AsyncIterator, Mapping
from html import unescape
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock
from urllib.parse import urlencode

import pytest
from starlette.requests import Request

from farmd.base.errors import DaemonUnreachable, FarmError
from farmd.base.findings.catalogue.accounts import SESSION_INVALID
from farmd.base.findings.catalogue.traffic import ROLL_UNDER_WAY
from farmd.base.net.http_client import HttpAnswer
from farmd.cluster.engine.report import EngineReport
from farmd.config.farm.values import FarmConfig
from farmd.daemon.changes.routes import ConfigurationRoutes
from farmd.daemon.reports.history import ConnectionHistory, NodeSeries
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.routes import ApiRoute
from farmd.interfaces.console.texts import TEXTS, ended
from farmd.interfaces.console.views.charts import curve, numbers
from farmd.interfaces.console.visit import FormFile
from farmd.model.answers import MirrorData, ModuleData
from farmd.model.changes import CHANGES
from farmd.model.network.rules import Address
from farmd.model.plans import ChangePlan
from tests.raising import raises_kind
from tests.support.daemon.coordinator import Cluster
from tests.unit import farms
from tests.unit.fake_farmd import member
from tests.unit.interfaces.console import stage
from tests.unit.interfaces.console.browsing import OURS, PASSWORD, Site, hidden_fields, marked, send, words

CONSOLE = Path(__file__).parents[4] / "farmd/interfaces/console"


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def module(state: str, readiness: str, *, mode: str = "farm", trouble: str = "", waits_for: str = "") -> ModuleData:
    return ModuleData(
        name="shop",
        mode=mode,
        state=state,
        readiness=readiness,
        since="2026-08-01T12:00:00.000Z",
        wanted=True,
        serving=readiness == "Ready",
        waits_for=waits_for,
        trouble=trouble,
        restarts=0,
        services=["nginx"],
        vips=["10.77.0.100"],
        checks=[],
        decisions=[],
    )


async def test_a_stranger_gets_the_login_and_nothing_else(site: Site) -> None:
    assert await site.browse("GET", "/") == (303, "/login")
    assert await site.browse("GET", "/nodes/node1") == (303, "/login?to=/nodes/node1")
    status, page = await site.browse("POST", "/login", name="admin", password="wrong")
    assert (status, "Name or password is wrong" in words(page)) == (403, True)
    assert (await site.page("/live?at=/")).startswith("event: ended")
    assert (await site.browse("POST", "/order/drain?member=node2"))[0] == 403
    assert await site.browse("POST", "/login?to=//evil.example", name="admin", password=PASSWORD) == (303, "/")
    assert (await site.browse("GET", "/"))[0] == 200
    await site.browse("POST", "/logout")
    assert await site.browse("GET", "/") == (303, "/login")
    assert site.farm.asked == []


async def test_without_farmd_the_console_says_so(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def away(*_: object) -> HttpAnswer:
        raise DaemonUnreachable("farmd", "it does not run", "See `systemctl status farmd`")

    await site.sign_in("admin")
    monkeypatch.setattr(site, "ask", away)
    status, page = await site.browse("GET", "/")
    assert (status, "It does not run" in words(page)) == (503, True)
    status, stream = await site.browse("GET", "/live?at=/")
    assert (status, "event: trouble" in stream) == (200, True)
    assert (await site.browse("POST", "/users", name="x"))[0] == 503


async def test_another_site_signs_nobody_in(site: Site) -> None:
    form = {"name": "admin", "password": PASSWORD}
    assert (await site.browse("POST", "/login", headers={"sec-fetch-site": "cross-site"}, **form))[0] == 200
    assert await site.browse("GET", "/") == (303, "/login")


async def test_the_overview_says_who_serves_and_what_to_do(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 100.0)
    monkeypatch.setattr("farmd.interfaces.console.visit.time", clock)

    await site.sign_in("monitor")
    calm = words(await site.page("/"))
    assert "Everything is running" in calm
    assert "Nothing to do" in calm
    assert "web 10.77.0.100, port 80 33 % assigned 33 % assigned 33 % assigned" in calm

    site.farm.current["members"][1]["state"] = "failed"
    assert "Nothing to do" in words(await site.page("/")), "one poll serves everybody for a moment"
    clock.monotonic = lambda: 100.5
    lost = words(await site.page("/"))
    assert "Everything is still running" in lost
    assert "Switch node2 on" in lost
    assert "Silent" in lost


async def test_what_one_may_not_do_is_not_there_and_is_refused(site: Site) -> None:
    await site.sign_in("monitor")
    assert "/order/" not in await site.page("/nodes/node2")
    assert (await site.browse("GET", "/order/drain?member=node2"))[0] == 403
    assert (await site.browse("POST", "/order/drain?member=node2"))[0] == 409
    await site.sign_in("control")
    assert "/order/drain" in await site.page("/nodes/node2")
    assert "/add/server" not in await site.page("/")
    assert (await site.browse("GET", "/users"))[0] == 403
    page = await site.page("/order/configure?third_vote=")
    assert (marked(page, "data-finding"), "plan" in hidden_fields(page)) == (["role-too-low"], False)
    assert site.farm.asked == []


async def test_a_rolling_restart_is_offered_and_its_progress_is_shown(site: Site) -> None:
    site.farm.current.update(stage.Cluster().said["node1"])
    turn = {"what": "restart of website", "by": "ops", "turn": "node 2 of 3", "is_draining": True}
    site.farm.current["problems"] = [ROLL_UNDER_WAY(server="node1", groups=["website"], **turn).as_problem()]

    await site.sign_in("control")
    assert "/order/restart-all?module=website" in await site.page("/modules/website")
    assert "one node after the other" in await site.page("/order/restart-all?module=website")
    overview = words(await site.page("/"))
    assert "node 2 of 3: node1 lets its requests end" in overview
    assert "as planned" in overview


async def test_a_command_has_no_preview_if_farmd_cannot_predict(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def lacking(*_: object) -> None:
        raise FarmError("GET", "there is no such path", "Use a path below /v1/")

    monkeypatch.setattr(site.farm, "predict", lacking)
    await site.sign_in("control")
    status, page = await site.browse("GET", "/order/drain?member=node2")
    assert (status, "Drain node2?" in words(page), "50 %" in words(page)) == (200, True, False)


async def test_a_command_says_its_price_and_another_sites_page_cannot_give_it(site: Site) -> None:
    await site.sign_in("control")
    question = words(await site.page("/order/drain?member=node2"))
    assert "Drain node2?" in question
    assert "Then 50 % Drains 50 %" in question
    assert (await site.browse("POST", "/order/drain?member=node2", headers={"sec-fetch-site": "cross-site"}))[0] == 403
    assert (await site.browse("POST", "/order/drain?member=node2", headers={"origin": "https://evil"}))[0] == 403
    assert site.farm.asked == []

    assert await site.agree("/order/drain?member=node2") == (303, "/nodes/node2")
    assert site.farm.asked == [("drain", "node2", False, None)]


@pytest.mark.parametrize(
    ("state", "said"),
    [
        (module("WAIT", "NotReady", waits_for="eth0"), "Waits eth0"),
        (module("UP", "Transient"), "Starting"),
        (module("STOP", "NotReady", trouble="was restarted 3 times"), "Stopped was restarted 3 times"),
        (module("ALONE", "Ready", mode="light"), "Runs"),
        (module("PRIM", "Ready", mode="mirror"), "Serves primary"),
        (module("SECOND", "Ready", mode="mirror"), "Ready has every write"),
    ],
)
async def test_a_module_is_shown_by_its_state(site: Site, state: ModuleData, said: str) -> None:
    site.farm.current["modules"] = [state]
    site.farm.current["members"] = site.farm.current["members"][:1]
    if state["mode"] == "mirror":
        role = "primary" if state["state"] == "PRIM" else "secondary"
        replica = MirrorData(name="shop", role=role, in_sync=True, directory="/srv", why="", wanted=True, serving=True)
        site.farm.current["mirrors"] = [replica]

    await site.sign_in("monitor")
    assert f"shop {said}" in words(await site.page("/"))
    assert (await site.browse("GET", "/modules/shop"))[0] == 200


async def test_a_mirror_that_lacks_its_second_replica_is_the_second_answer(site: Site) -> None:
    mirror = MirrorData(
        name="db", role="primary", in_sync=False, directory="/srv/db", why="node2 is away", wanted=True, serving=True
    )
    site.farm.current["mirrors"] = [mirror]

    await site.sign_in("monitor")
    page = words(await site.page("/"))
    assert "A replica is missing db is on node1 only: node2 is away." in page
    assert (await site.browse("GET", "/mirrors/db"))[0] == 200


@pytest.mark.parametrize(("role", "order"), [("primary", "mirror-switchover"), ("waiting", "mirror-promote")])
async def test_a_mirror_without_a_module_has_its_commands_on_phones_too(site: Site, role: str, order: str) -> None:
    mirror = MirrorData(
        name="db", role=role, in_sync=role == "primary", directory="/srv/db", why="", wanted=True, serving=True
    )
    site.farm.current["mirrors"] = [mirror]

    await site.sign_in("admin")
    page = await site.page("/mirrors/db")
    # Phones show nothing of the class `opt`, and have a menu instead, but only for modules.
    assert f'class="button plain small" href="/order/{order}?name=db' in page
    assert (await site.browse("GET", f"/order/{order}?name=db&node=node1"))[0] == 200


async def try_text(site: Site, text: str, path: str = "/configuration", **more: str) -> tuple[int, str]:
    """Check `text` in the editor, and then try it."""
    _, page = await site.browse("POST", path, do="check", text=text, **more)
    return await site.browse("POST", path, **hidden_fields(page) | more, do="try", text=text)


async def test_a_changed_configuration_is_checked_then_tried_then_kept(site: Site) -> None:
    await site.sign_in("admin")
    assert "# ours" in await site.page("/configuration")
    status, page = await site.browse("POST", "/configuration", do="check", text="# ours\r\nprot = 1")
    assert (status, 'Line 2, column 1 : prot = 1 "prot" is unknown' in unescape(words(page))) == (409, True)
    status, page = await site.browse("POST", "/configuration", do="check", text="# yours\r\n")
    assert (status, "+ # yours" in words(page)) == (200, True)
    assert site.commands == []
    assert (await site.browse("POST", "/configuration", **hidden_fields(page), do="try", text="# typed on"))[0] == 200
    assert await try_text(site, "# yours\r\n") == (303, "/configuration")
    assert await site.browse("POST", "/configuration", do="confirm") == (303, "/configuration")

    assert "nginx" in await site.page("/configuration?module=shop")
    assert (await site.browse("GET", "/configuration?module=other"))[0] == 404
    assert (await try_text(site, "# mine", "/configuration?module=shop"))[0] == 303
    module = {"module": "shop", "module_toml": "# mine", "confirm_s": 120}
    wanted = [{"farm_toml": "# yours\n", "confirm_s": 120}, {"confirm": True}, module]
    assert site.commands == [fields | {"based_on": 7} for fields in wanted]


async def test_who_types_for_an_hour_stays_signed_in(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = time.time()
    monkeypatch.setattr("farmd.control.access.authenticator.time", SimpleNamespace(time=lambda: now_s))

    await site.sign_in("admin")
    for _ in range(3):
        now_s += 1200
        assert (await site.browse("POST", "/configuration", do="check", text="# yours"))[0] == 200
    assert (await try_text(site, "# yours"))[0] == 303


async def test_a_page_that_waits_for_a_dead_server_holds_up_no_other_page(tmp_path: Path) -> None:
    is_asked = asyncio.Event()

    async def silent(_: Request) -> dict[str, Any]:
        is_asked.set()
        await asyncio.sleep(3600)
        return {}

    site = Site(tmp_path, [ApiRoute("/v1/nodes/{node}/errands/{errand}", "Errand", silent)])
    await site.sign_in("monitor")
    waits = asyncio.create_task(site.browse("GET", "/live?at=/nodes/node2/doctor"))
    await is_asked.wait()
    async with asyncio.timeout(30):
        assert (await site.page("/live?at=/")).startswith("data:")
    waits.cancel()


async def test_a_search_stays_live_without_asking_for_all_events_again(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("farmd.interfaces.console.visit._POLL_S", -1.0)
    await site.sign_in("monitor")
    for name in ("oldest", *["other"] * 100):
        site.farm.log.append("module.ready", f"{name} is ready", {})
    assert "Oldest is ready" in await site.page("/events?find=oldest")

    monkeypatch.setattr(site, "ask", asked := AsyncMock(side_effect=site.ask))
    site.farm.log.append("module.stopped", "oldest has stopped", {})
    update = await site.page("/events?find=oldest")
    assert ("Oldest is ready" in update, "Oldest has stopped" in update) == (True, True)
    assert 'data-live="events"' in update
    assert not [call for call in asked.call_args_list if "limit=1000" in call.args[1]]

    for name in ("missed", *["other"] * 100):
        site.farm.log.append("module.ready", f"{name} is ready", {})
    assert "Missed is ready" in await site.page("/events?find=missed")


async def test_people_get_other_roles_and_programs_a_token(site: Site) -> None:
    await site.sign_in("admin")
    assert "Change monitor" in words(await site.page("/users?name=monitor"))
    status, page = await site.browse("POST", "/users", name="monitor", role="monitor", token="1")
    assert (status, marked(page.partition("Let a program in")[2], "data-finding")) == (409, ["account-exists"])
    _, page = await site.browse("POST", "/users?name=monitor", name="monitor", role="control")
    assert site.guard.accounts["monitor"].role == "monitor", "the form only shows the plan"
    assert await site.browse("POST", "/order/set-user", **hidden_fields(page)) == (303, "/users")
    _, page = await site.browse("POST", "/users", name="grafana", role="monitor", token="1")
    status, page = await site.browse("POST", "/order/set-user", **hidden_fields(page))
    assert status == 200
    (token,) = re.findall(r"Authorization: Bearer ([^<]+)<", unescape(page))
    answer = await site.ask("GET", "/v1/status", {"authorization": f"Bearer {token}"})
    assert answer.status == 200
    assert token not in unescape(await site.page("/users"))
    await site.sign_in("monitor")  # With the password of before.
    assert "monitor may view, drain" in words(await site.page("/"))


async def test_a_package_goes_to_farmd_whole_and_is_installed_everywhere(tmp_path: Path) -> None:
    package, got, begun = bytes(range(256)) * 5000, bytearray(), []

    async def take(request: Request) -> dict[str, Any]:
        body = await request.json()
        assert body["offset"] == len(got)
        got.extend(b64decode(body["data"]))
        return {"version": "", "state": "receiving", "of_all": ""}

    async def upgrade(request: Request) -> dict[str, Any]:
        return {"version": "7.1", "state": "", "of_all": "node2: installing\nnode2 runs 7.2" if begun else ""}

    async def prepare(request: Request, *, sha256: str, everywhere: bool) -> Prepared:
        async def begin() -> dict[str, Any]:
            begun.append({"sha256": sha256, "everywhere": everywhere})
            return {}

        return Prepared(ChangePlan("Upgrade all nodes", ()), begin)

    paths = [ApiRoute("/v1/upgrade", "Upgrade", upgrade), ChangeRoute("/v1/upgrade", "Upgrade", prepare)]
    site = Site(tmp_path, [*paths, ApiRoute("/v1/upgrade/package", "Upgrade", take, "POST")])
    head = b'--xy\r\nContent-Disposition: form-data; name="package"; filename="farmd.deb"\r\n\r\n'
    form = {**OURS, "content-type": "multipart/form-data; boundary=xy"}

    await site.sign_in("control")
    assert (await site.browse("GET", "/upgrade"))[0] == 403
    await site.sign_in("admin")
    assert "This node runs farmd 7.1" in words(await site.page("/upgrade"))
    headers = form | {"cookie": f"__Host-farmd={site.cookies['__Host-farmd']}"}
    assert (await send(site.app, "POST", "/upgrade", headers, head + package[:99]))[0] == 400
    got.clear()
    status, _, page = await send(site.app, "POST", "/upgrade", headers, head + package + b"\r\n--xy--\r\n")
    assert (status, begun) == (200, [])
    (action,) = [path for path in marked(page.decode(), "action") if path.startswith("/order/")]
    assert await site.browse("POST", action, **hidden_fields(page.decode())) == (303, "/upgrade")
    assert "node2: installing node2 runs 7.2" in words(await site.page("/upgrade"))
    assert got == package
    assert begun == [{"sha256": hashlib.sha256(package).hexdigest(), "everywhere": True}]


@pytest.mark.parametrize("piece", [1, 7, 4096])
async def test_a_file_is_found_in_a_form_however_it_comes(piece: int) -> None:
    whole = b"--xy\r\nContent-Disposition: form-data\r\n\r\nabc\r\n--x\r\nabc\r\n--xy--\r\n"

    async def stream() -> AsyncIterator[bytes]:
        for at in range(0, len(whole), piece):
            yield whole[at : at + piece]

    form = SimpleNamespace(headers={"content-type": 'multipart/form-data; boundary="xy"'}, stream=stream)

    assert b"".join([part async for part in FormFile(form).pieces(4)]) == b"abc\r\n--x\r\nabc"


async def test_many_servers_fold_into_strips(site: Site) -> None:
    site.farm.current["members"] = [member(number, "failed" if number == 9 else "up") for number in range(1, 65)]

    await site.sign_in("control")
    status, page = await site.browse("GET", "/")
    assert (status, page.count("<i class="), "63 of 64 nodes serve" in words(page)) == (200, 64, True)
    assert (await site.browse("GET", "/order/drain?member=node64"))[0] == 200
    for one in site.farm.current["members"][1:]:
        one["state"] = "failed"
    site.forget()
    page = await site.page("/")
    assert "node2, node3 and 61 more" in words(page)
    assert "node4," not in words(page)


async def test_a_test_message_is_one_button(tmp_path: Path) -> None:
    asked: list[str] = []

    async def prepare(request: Request) -> Prepared:
        async def run() -> dict[str, Any]:
            asked.append(request.url.path)
            return {"accepted": True, "text": "sent"}

        return Prepared(ChangePlan("Send a test message", ()), run)

    site = Site(tmp_path, [ChangeRoute("/v1/stories/test", "Operation", prepare)])

    await site.sign_in("admin")
    assert "/order/notify-test" in await site.page("/configuration")
    assert "Send a test message?" in await site.page("/order/notify-test")
    assert await site.agree("/order/notify-test") == (303, "/configuration")
    assert asked == ["/v1/stories/test"]


async def test_events_are_found_by_who_gave_the_command(site: Site) -> None:
    site.farm.log.append("drain.requested", "node2 drains", {"by": "ops"})
    site.farm.log.append("module.failed", "node3 has failed", {})

    await site.sign_in("monitor")
    for only, found in (("people", (True, False)), ("failures", (False, True)), ("", (True, True))):
        page = words(await site.page(f"/events?only={only}"))
        assert ("node2 drains" in page, "node3 has failed" in page) == found


async def test_a_search_goes_back_further_than_the_page(site: Site) -> None:
    site.farm.log.append("drain.requested", "node2 drains", {"by": "ops"})
    for number in range(100):
        site.farm.log.append("note", f"note {number}", {})

    await site.sign_in("monitor")
    assert "node2 drains" not in words(await site.page("/events"))
    assert "node2 drains" in words(await site.page("/events?find=drains"))


async def test_hostile_names_are_text(site: Site) -> None:
    evil = '"><script>alert(1)</script>'
    site.farm.current["farm"] = site.farm.current["members"][1]["name"] = evil
    site.farm.problem(evil)
    site.farm.log.append("note", evil, {"by": evil})
    site.farm.current["modules"] = [module("UP", "Ready")]
    site.farm.current["modules"][0]["name"] = evil

    await site.sign_in("admin")
    for path in ("/", "/events", "/nodes/node1", f"/events?{urlencode({'find': evil})}", "/users"):
        status, page = await site.browse("GET", path)
        assert (status, "<script>alert" in page) == (200, False), path


async def test_a_page_goes_on_at_another_server_from_the_same_address(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.sign_in("monitor")
    ticket = site.guard.ticket(site.cookies["__Host-farmd"].strip('"'), "192.0.2.9")
    site.cookies.clear()
    with monkeypatch.context() as restart:  # A change of the configuration: farmd starts anew on all servers.
        restart.setattr(site, "ask", AsyncMock(side_effect=DaemonUnreachable("farmd", "it does not run", "Wait")))
        status, page = await site.browse("GET", f"/login?to=/events&ticket={ticket}", headers={})
        assert (status, '<meta http-equiv="refresh"' in page) == (503, True)
    assert await site.browse("GET", f"/login?to=/events&ticket={ticket}", headers={}) == (303, "/events")
    assert "monitor has read-only access" in await site.page("/")
    with raises_kind(SESSION_INVALID):
        site.guard.redeem_ticket(ticket, "192.0.2.10")


async def test_an_open_page_is_sent_its_parts(site: Site) -> None:
    await site.sign_in("monitor")
    _, stream = await site.browse("GET", "/live?at=%2F")
    news = json.loads(stream.removeprefix("data: ").splitlines()[0])
    assert news["tab"] == "good"
    assert {"answers", "board", "latest", "problems"} <= set(news["parts"])


async def test_nobody_overwrites_what_he_has_not_seen(tmp_path: Path) -> None:
    keeper = Cluster(tmp_path, 1).keepers["node0"]
    site = Site(tmp_path, ConfigurationRoutes(keeper, keeper.read_from_disk()[0], is_in_force=True).routes)

    await site.sign_in("admin")
    page = await site.page("/configuration")
    (seen,) = set(re.findall(r'name="revision" value="(\d+)"', page))
    text = keeper.newest().files.farm_toml
    first = await try_text(site, f"# one\n{text}", revision=seen)
    assert first == (303, "/configuration")
    assert "admin on node0 is trying a change: farm.toml is changed." in words(await site.page("/configuration"))
    for what in ("try", "check"):
        status, page = await site.browse("POST", "/configuration", do=what, revision=seen, text=f"# two\n{text}")
        said = words(page)
        assert (status, "admin on node0 has changed the configuration since" in said) == (409, True)
        assert ("+ # one" in said, "# two" in said) == (True, True), "what the other changed, and one's own text"
    assert keeper.newest().files.farm_toml.startswith("# one")

    assert (await site.browse("POST", "/configuration", do="confirm"))[0] == 303
    page = await site.page("/configuration")
    (now,) = set(re.findall(r'name="revision" value="(\d+)"', page))
    assert (await try_text(site, f"# two\n{text}", revision=now))[0] == 303


async def test_a_change_says_before_which_servers_lose_their_connections(tmp_path: Path) -> None:
    keeper = Cluster(tmp_path, 1).keepers["node0"]
    site = Site(tmp_path, ConfigurationRoutes(keeper, keeper.read_from_disk()[0], is_in_force=True).routes)
    text = keeper.newest().files.farm_toml

    await site.sign_in("admin")
    for new, count in ((f"# one\n{text}", 0), (text.replace("[farm]", '[farm]\ndelivery = "external"', 1), 1)):
        assert new != text
        _, page = await site.browse("POST", "/configuration", do="check", revision="0", text=new)
        assert page.count("their connections are reset: node0.") == count, page
        assert "are reset" not in page.partition('<table class="diff">')[2].partition("</table>")[0]


async def test_a_vip_that_another_host_has_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    keeper = Cluster(tmp_path, 1).keepers["node0"]
    endpoints = ConfigurationRoutes(keeper, keeper.read_from_disk()[0], is_in_force=True).routes
    asked: list[Address] = []

    def rivals(config: FarmConfig, _: object) -> dict[Address, set[bytes]]:
        asked.extend(config.vips)
        return {vip: {bytes(6)} if vip.packed[-1] == 213 else set() for vip in config.vips}

    monkeypatch.setattr("farmd.host.net.interfaces.for_clients", lambda _: ())
    monkeypatch.setattr("farmd.host.frames.claims.rivals", rivals)
    text = keeper.newest().files.farm_toml
    site = Site(tmp_path, endpoints)

    await site.sign_in("admin")
    for last, refused in ((212, False), (213, True)):
        new = f'{text}\n[[vip]]\naddress = "192.0.2.{last}"\n'
        status, page = await try_text(site, new)
        assert (status, "another host has it" in page) == (409 if refused else 303, refused), page
        if not refused:  # Until a change is confirmed, every other change is refused.
            assert (await site.browse("POST", "/configuration", do="confirm"))[0] == 303
    assert {str(vip) for vip in asked} == {"192.0.2.212", "192.0.2.213"}, "only new ones"


def test_pages_have_nothing_that_their_rules_forbid() -> None:
    for file in (CONSOLE / "templates").iterdir():
        found = re.findall(r"""\sstyle=|\son[a-z]+=|<script>|<style|javascript:|https?://""", file.read_text())
        assert found == [], file.name


def test_every_text_is_there_and_is_used() -> None:
    sources = "".join(file.read_text() for file in CONSOLE.rglob("*") if file.suffix in (".py", ".html"))
    used = set(re.findall(r"""say\(\s*f?["']([a-z_]+\.[a-z_-]+)["']""", sources))
    made = set(re.findall(r"""["']([a-z_]+\.[a-z_]*)["'] ~""", sources))
    made |= {one.partition("{")[0] for one in re.findall(r"""f["']([a-z_]+\.[a-z_]*\{[^"']*)["']""", sources)}
    named = set(re.findall(r"""["']([a-z_]+\.[a-z_-]+)["']""", sources))

    assert used - TEXTS.keys() - made == set()
    assert {key for key in TEXTS if key not in used | named and not key.startswith((*made, "count."))} == set()
    worded = {re.split(r"[._]", key)[1] for key in TEXTS if key.startswith("order.")}
    assert worded - {name for name, row in CHANGES.items() if row.path} == set()


def test_an_upgrade_that_replaces_the_templates_breaks_no_page_of_the_version_that_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Site(tmp_path)
    monkeypatch.setattr("builtins.open", lambda *_, **__: pytest.fail("it is read from the disk"))
    assert asyncio.run(site.browse("GET", "/login"))[0] == 200


def test_a_sentence_has_one_end() -> None:
    assert [ended(text) for text in ("Sign in", 'Did you mean "port"?', "It is valid.")] == [
        "Sign in.",
        'Did you mean "port"?',
        "It is valid.",
    ]


def test_charts_keep_the_greatest_numbers_and_say_them() -> None:
    series = NodeSeries()
    for second in range(2000):
        series.add({"node1": 500 if second == 1995 else second % 7})

    (short, short_s), (long, long_s) = series.points(900, 60), series.points(21600, 60)
    assert (len(short), short_s, len(long), long_s) == (60, 15, 50, 40)
    assert short[-1] == long[-1] == {"node1": 500}
    drawn = curve([one["node1"] for one in short])
    assert drawn is not None
    assert drawn.summary == "6 to 500 ms, now 500 ms"
    assert drawn.points.endswith("60.0,0.0")
    table = numbers("Checks", "Checks ago", [("node1", drawn), ("node2", None)])
    assert table is not None
    assert (table.names, table.rows[0], table.rows[-1]) == (("node1",), (0, (500,)), (59, (6,)))
    assert curve([1]) is None


async def test_charts_go_on_when_farmd_starts_again(tmp_path: Path) -> None:
    config = farms.config(tmp_path)

    async def look(group: str = "") -> list[Mapping[str, int]]:
        """What one farmd shows in its first moment."""

        async def report() -> EngineReport:
            if seen.is_set():
                await asyncio.Event().wait()
            seen.set()
            return farms.report(farms.view())

        seen, history = asyncio.Event(), ConnectionHistory(config, report)
        running = asyncio.create_task(history.run())
        await seen.wait()
        scope = {"type": "http", "query_string": f"group={group}".encode() if group else b""}
        found = await history.routes[0].answer(Request(scope))
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        return cast(list[Mapping[str, int]], cast(Mapping[str, Any], found)["points"])

    assert len(await look()) == 1
    second = await look("heavy")
    assert second == [second[0]] * 2
    assert second[0] == {"node1": 33, "node2": 33, "node3": 33}
    os.utime(tmp_path / "history.json", (0, 0))
    assert len(await look()) == 1, "it was off for long"
