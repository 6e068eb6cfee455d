# SPDX-License-Identifier: Apache-2.0
"""The one page of all changes, and the page of an operation, before the real gate of the API."""

from __future__ import annotations

import json
from html import unescape
from urllib.parse import urlencode

import pytest

from farmd.base.findings.catalogue.api import NO_SUCH_PATH
from farmd.base.findings.catalogue.upload_folders import UPLOADS_DELETION_HELD
from farmd.base.findings.orders import ChangeOrder
from farmd.daemon.runtime.change_route import ChangeRoute
from farmd.daemon.runtime.routes import ApiRoute
from farmd.interfaces.console.orders import fields_of, order_href
from farmd.model.changes import CHANGES, KnownChange
from farmd.model.plans import Needs, Risk
from farmd.model.runtime.callers import AccessRole
from tests.support.problems import made_up
from tests.unit.interfaces.console.browsing import Site, hidden_fields, marked, tags, words
from tests.unit.interfaces.console.polishing import Polisher
from tests.unit.interfaces.console.stage import Stage

EVIL = '"><script>alert(1)</script>\r\n`x`'
HREF = "/order/polish?thing=web"


@pytest.fixture
def polisher(monkeypatch):
    monkeypatch.setitem(CHANGES, "polish", KnownChange((), "POST", "/v1/things/{thing}"))
    return Polisher()


async def site_of(folder, polisher, role="admin"):
    async def old_farmd(node: str, path: str):
        raise NO_SUCH_PATH.error(method="POST", path=path)

    routes = [
        ChangeRoute("/v1/things/{thing}", "Operation", polisher.prepare, least=AccessRole.CONTROL),
        ApiRoute("/v1/nodes/{node}/{path:path}", "", old_farmd, "POST"),
    ]
    site = Site(folder, routes)
    await site.sign_in(role)
    return site


async def test_a_new_row_has_a_page_for_any_order(tmp_path, polisher):
    site = await site_of(tmp_path, polisher)
    polisher.risks = (Risk("shiny", EVIL), Risk("loud", "It squeaks", Needs.NOTHING))
    href = order_href("polish", "node1", thing="web", force=True, times=3, cloths=["a", EVIL], node=EVIL)

    page = await site.page(href)
    assert (marked(page, "data-step"), marked(page, "data-code")) == (["rub"], ["shiny", "loud"])
    assert "force = true times = 3" in words(page), "a link hides no option"
    assert ("<script>alert" in page, polisher.runs) == (False, [])
    assert await site.browse("POST", "/order/polish", **hidden_fields(page)) == (303, "/")
    assert polisher.runs == [("web", True, 3, ["a", EVIL], EVIL, "")]


async def test_a_link_neither_changes_nor_ticks_anything(tmp_path, polisher):
    site = await site_of(tmp_path, polisher)
    polisher.risks = (Risk("stale", "Writes are lost", Needs.CODE),)
    ident = hidden_fields(await site.page(HREF))["plan"]
    consent = {"plan": ident, "plan:": json.dumps(ident), "yes:": "true", "accept:": '["stale"]', "accept.stale": "on"}
    href = f"{HREF}&{urlencode(consent)}"

    assert [tag for tag in tags(await site.page(href)) if "checked" in tag] == []
    assert (await site.browse("POST", href))[0] == 200
    status, page = await site.agree(href)
    assert (status, marked(page, "data-finding"), polisher.runs) == (409, ["risk-not-accepted"], [])


async def test_each_code_needs_its_tick_which_stays_after_a_failure_but_not_for_another_plan(tmp_path, polisher):
    site = await site_of(tmp_path, polisher)
    polisher.risks = (Risk("stale", "Writes are lost", Needs.CODE), Risk("second-primary", "Two write", Needs.CODE))
    ticks = {"accept.stale": "on", "accept.second-primary": "on"}

    def boxes(page):
        return {
            tag["name"]: "checked" in tag for tag in tags(page) if tag.get("type") == "checkbox" and "required" in tag
        }

    _, page = await site.agree(HREF, **{"accept.stale": "on"})
    assert marked(page, "data-finding") == ["risk-not-accepted"]
    assert boxes(page) == {"accept.stale": True, "accept.second-primary": False}
    polisher.fails = True
    _, page = await site.agree(HREF, **ticks)
    assert (marked(page, "data-finding"), boxes(page)) == (["no-held-deletion"], dict.fromkeys(ticks, True))

    polisher.fails, polisher.basis = False, "node2 is newer now"
    status, anew = await site.browse("POST", HREF, **hidden_fields(page) | ticks)
    assert (status, marked(anew, "data-finding"), boxes(anew)) == (409, ["plan-stale"], dict.fromkeys(ticks, False))
    assert polisher.runs == []
    assert (await site.browse("POST", HREF, **hidden_fields(anew) | ticks))[0] == 303


async def test_do_it_anyway_shows_the_forced_plan_first(tmp_path, polisher):
    site = await site_of(tmp_path, polisher)
    polisher.needs_force = True
    page = await site.page(HREF)
    assert (marked(page, "data-finding"), "plan" in hidden_fields(page)) == (["no-held-deletion"], False)
    assert 'name="anyway" value="force"' in page

    status, page = await site.agree(HREF, anyway="force")
    assert (status, marked(page, "data-step"), polisher.runs) == (200, ["rub"], [])
    await site.browse("POST", HREF, **hidden_fields(page))
    assert polisher.runs == [("web", True, 1, None, "", "")]


async def test_a_secret_travels_only_in_a_form_and_is_never_stored_for_later(tmp_path, polisher):
    site = await site_of(tmp_path, polisher)
    assert (await site.browse("GET", f"{HREF}&password=sesame"))[0] == 400

    order = ChangeOrder("polish", {"thing": "web", "password": "sesame"})
    _, page = await site.browse("POST", "/order/polish", **fields_of(order))
    assert "sesame" not in " ".join([words(page), *marked(page, "href"), *marked(page, "action")])
    assert "later" not in marked(page, "name")
    await site.browse("POST", "/order/polish", **hidden_fields(page))
    assert polisher.runs == [("web", False, 1, None, "", "sesame")]


@pytest.mark.parametrize(
    ("href", "finding"),
    [
        ("/order/nothing", "no-such-change"),
        ("/order/init", "no-such-change"),
        ("/order/polish", "value-missing"),
        ("/order/polish?thing=a/b", "value-invalid"),
        (f"{HREF}&times=3", "value-invalid"),
        (f"{HREF}&node=node2", "peer-too-old"),
        ("/order/weight?member:=[]&weight:={}", "value-invalid"),
    ],
)
async def test_an_order_that_gets_no_plan_says_why_and_has_no_ident(tmp_path, polisher, href, finding):
    page = await (await site_of(tmp_path, polisher)).page(href)
    assert (marked(page, "data-finding"), "plan" in hidden_fields(page)) == ([finding], False)


@pytest.mark.parametrize("text", ["", "x", "NaN", "1e999", '"\\ud800"', "[" * 5000])
async def test_a_value_that_is_no_json_is_refused(tmp_path, polisher, text):
    site = await site_of(tmp_path, polisher)
    assert (await site.browse("POST", HREF, **{"times:": text}))[0] == 400


async def test_a_weight_that_was_typed_after_the_plan_gets_its_own_plan_first(tmp_path, polisher):
    site, href = await site_of(tmp_path, polisher), "/order/weight?member=node2"
    status, page = await site.agree(href, **{"weight:": "50"})
    assert (status, "weight 50" in words(page), site.farm.asked) == (200, True, [])
    assert await site.browse("POST", href, **hidden_fields(page), **{"weight:": "50"}) == (303, "/nodes/node2")
    assert site.farm.asked == [("weight", "node2", 50, None)]


@pytest.mark.parametrize(
    ("phase", "buttons"),
    [("waiting", ["abort"]), ("running", ["abort"]), ("stopped", ["resume", "abort"]), ("done", []), ("failed", [])],
)
async def test_an_operation_is_followed_resumed_and_aborted(tmp_path, phase, buttons):
    site = Stage(tmp_path, "calm")
    site.record["phase"] = phase
    await site.sign_in("control")
    assert await site.agree("/order/restart-all?module=website") == (303, "/operations/1")

    page = await site.page("/operations/1")
    assert (marked(page, "data-phase"), "node2 &lt;b&gt;restarts" in page) == ([phase], True)
    assert [tag["value"] for tag in tags(page) if tag.get("name") == "do"] == buttons
    for verb in buttons:
        assert await site.browse("POST", "/operations/1", do=verb) == (303, "/operations/1")
    assert site.commands[1:] == [{"operation": "1", "verb": verb} for verb in buttons]


async def test_a_monitor_sees_that_an_operation_runs_but_not_its_output(tmp_path):
    site = Stage(tmp_path, "calm")
    site.farm.current["operations"] = [
        {"ident": "1", "what": "patch", "by": "ops", "leader": "node1", "phase": "running"}
    ]
    await site.sign_in("monitor")
    assert "/operations/1" in marked(await site.page("/"), "href")
    page = await site.page("/operations/1")
    assert (marked(page, "data-phase"), "restarts" in page, "do" in marked(page, "name")) == (["running"], False, False)
    assert (await site.browse("POST", "/operations/1", do="abort"))[0] == 409
    assert site.commands == []


@pytest.mark.parametrize("action", ["resume", "start", "ready", "alone", "confirm", "third-vote", "look", "voters"])
async def test_the_button_of_each_action_leads_to_a_page_that_farmd_plans(tmp_path, action):
    """The names of the actions are also those of release 7227c079."""
    site = Stage(tmp_path, "calm")
    problem = made_up("warning", "it is odd", "Mend it", module="website", order=action)
    site.cluster.said["node2"]["problems"] = [problem]
    await site.sign_in("admin")
    answers = (await site.page("/")).partition('data-live="answers"')[2].partition("<!--/live-->")[0]
    (href,) = [tag["href"] for tag in tags(answers) if tag.get("class") == "button"]

    page = await site.page(href)
    assert marked(page, "data-finding") == []
    assert ("plan" in hidden_fields(page)) == href.startswith("/order/")


async def test_a_held_deletion_is_confirmed_or_undone_on_the_modules_page(tmp_path):
    site = Stage(tmp_path, "calm")
    held = UPLOADS_DELETION_HELD(
        module="website", path="/srv/up", me="node2", missing=70, files=90, deleted_before=0, cause="/srv/up"
    )
    site.cluster.said["node2"]["problems"] = [held.as_problem()]
    await site.sign_in("admin")
    assert "/modules/website" in marked(await site.page("/"), "href")

    page = unescape(await site.page("/modules/website"))
    assert order_href("undelete", places={"/srv/up": ""}) in page
    assert order_href("confirm-deletion", "node2", path="/srv/up", files=70) in page
