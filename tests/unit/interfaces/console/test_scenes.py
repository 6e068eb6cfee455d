# SPDX-License-Identifier: Apache-2.0
"""What a stranger reads in five seconds when all is well, and when it is not."""

from __future__ import annotations

import re
from html import unescape
from pathlib import Path
from typing import Any, cast

import pytest

from farmd.interfaces.console.texts import moment
from farmd.interfaces.console.views import story as storypage
from farmd.model.answers import ProblemData
from farmd.model.gaps import GapCause
from farmd.model.maintenance import MaintenancePhase
from farmd.modules.maintenance import Maintenance
from tests.support.problems import made_up
from tests.unit.interfaces.console.browsing import answers, hidden_fields, marked, words
from tests.unit.interfaces.console.stage import Stage

CALM = ["Everything is running", "All mirrored data is on two nodes", "Nothing to do"]


@pytest.mark.parametrize(
    ("scene", "path", "said"),
    [
        ("calm", "/", CALM),
        ("dead", "/", ["Everything is still running", "A replica is missing", "Switch node1 on"]),
        ("unsafe", "/", ["shopdb is down", "The newest data is on node2", "Switch node2 on"]),
        ("dark", "/", ["node1 cannot see the other nodes", "No node of nfs answers", "Check on node2, node3, node4"]),
        ("calm", "/modules/shopdb", ["node2 serves", "The data is safe on two nodes", "Nothing to do"]),
        ("dead", "/modules/shopdb", ["node2 serves", "A replica is missing", "Switch node1 on"]),
        ("unsafe", "/modules/shopdb", ["Nobody serves it", "The newest data is on node2", "Switch node2 on"]),
        ("calm", "/nodes/node3", ["node3 serves", "If it fails, 3 others take over", "Nothing to do"]),
        (
            "dark",
            "/nodes/node1",
            ["node1 cannot see the other nodes", "Check on node2, node3, node4"],
        ),
        (
            "dark",
            "/nodes/node2",
            ["node1 cannot see the other nodes", "It is not known whether node2 serves", "Check on node2"],
        ),
        ("dead", "/nodes/node3", ["node3 serves", "If it fails, nobody serves", "Leave it on"]),
    ],
)
async def test_three_answers_come_first(tmp_path: Path, scene: str, path: str, said: list[str]) -> None:
    site = Stage(tmp_path, scene)
    await site.sign_in("monitor")
    assert answers((await site.browse("GET", path))[1]) == said


@pytest.mark.parametrize(("cause", "said"), [(GapCause.NEW, "start"), (GapCause.STOP, "mov")])
async def test_pages_answer_while_a_module_starts_or_moves(tmp_path: Path, cause: GapCause, said: str) -> None:
    """No node reports this: only all statuses together show it."""
    site = Stage(tmp_path, "calm")
    for node in ("node1", "node2"):
        site.cluster.have(node, "shopdb", "mirror", "WAIT", "Transient")
        site.cluster.said[node]["gaps"] = [{"module": "shopdb", "cause": cause, "seconds": 2.0}]
    await site.sign_in("monitor")
    for path in ("/", "/nodes/node2", "/modules/website"):
        assert answers((await site.browse("GET", path))[1])
    assert said in answers((await site.browse("GET", "/modules/shopdb"))[1])[0]


async def test_a_maintenance_is_named_and_can_be_ended(tmp_path: Path) -> None:
    site = Stage(tmp_path, "calm")
    entry = Maintenance("website", by_operation=False).changed(MaintenancePhase.CLOSED, 0).as_data(1)
    for status in site.cluster.said.values():
        status["maintenance"] = [entry]
        status["proxies"] = [{"module": "proxy", "application": "website", "seconds": 10, "nodes": []}]
    await site.sign_in("control")
    assert answers((await site.browse("GET", "/"))[1])[0] == "In maintenance: website"
    page = (await site.browse("GET", "/modules/website"))[1]
    assert answers(page)[0] == "In maintenance"
    assert "/order/maintenance?module=website&on:=false" in unescape(page)


@pytest.mark.parametrize(
    ("scene", "path", "said"),
    [
        ("unsafe", "/nodes/node2", "Nobody serves shopdb"),
        (
            "dead",
            "/order/drain?member=node2&node=node2",
            "Leave it on afterwards: only this node has the newest data of shopdb",
        ),
    ],
)
async def test_no_takeover_is_promised_without_a_current_replica(
    tmp_path: Path, scene: str, path: str, said: str
) -> None:
    site = Stage(tmp_path, scene)
    await site.sign_in("admin")
    assert said in words((await site.browse("GET", path))[1])


async def test_a_server_that_is_cut_off_does_not_speak_for_the_others(tmp_path: Path) -> None:
    """They may serve everybody: it names them, and how to ask them."""

    site = Stage(tmp_path, "dark")
    await site.sign_in("monitor")
    page = (await site.browse("GET", "/"))[1]
    assert (
        "It reaches 1 of 4 votes, and needs 3. If the other nodes can reach each other, they are still serving"
        in words(page)
    )
    assert '<a href="https://192.0.2.12:4807/" rel="noreferrer">Ask node2</a>' in page


async def test_servers_that_were_switched_off_in_order_are_missed_if_nobody_serves_without_them(tmp_path: Path) -> None:
    site = Stage(tmp_path, "dark")
    for member in site.cluster.said["node1"]["members"][1:]:
        member["state"] = "left"
    await site.sign_in("admin")
    page = (await site.browse("GET", "/"))[1]
    assert answers(page)[2] == "Check on node2, node3, node4"
    assert "off for good: if they are running, clients are served twice. Go on alone" in words(page)
    assert "farmctl" not in words(page).replace("farmctl recover", "")  # That needs a shell on the node.


async def test_a_server_goes_on_alone_if_an_administrator_is_sure_of_the_others(tmp_path: Path) -> None:
    site, href = Stage(tmp_path, "dark"), "/order/undrain?member=node1&alone:=true&node=node1"
    await site.sign_in("control")
    assert href not in unescape(await site.page("/nodes/node1"))
    await site.sign_in("admin")
    assert href in unescape(await site.page("/nodes/node1"))
    assert "If they are running, clients are served twice" in words((await site.browse("GET", href))[1])
    assert (await site.agree(href))[0] == 409
    assert await site.agree(href, **{"accept.second-primary": "on"}) == (303, "/nodes/node1")
    assert site.farm.asked[-1] == ("ready", "node1", "alone")


async def test_a_module_without_an_address_runs_where_it_is_well(tmp_path: Path) -> None:
    site = Stage(tmp_path, "calm")
    for node in site.cluster.said:
        site.cluster.have(node, "report-job", "farm", "UP", "Ready")
    await site.sign_in("control")
    page = (await site.browse("GET", "/"))[1]
    assert answers(page) == CALM
    assert "report-job Runs Runs Runs Runs" in words(page)
    page = (await site.browse("GET", "/modules/report-job"))[1]
    assert answers(page)[0] == "All 4 nodes serve"
    assert "/order/stop?module=report-job&amp;node=node3" in page


async def test_an_upgrade_is_shown_on_every_server(tmp_path: Path) -> None:
    """The page goes on at another one while that where it began gets the new version."""

    site = Stage(tmp_path, "calm")
    await site.sign_in("admin")
    assert "Progress node1 runs 7.2 all nodes run" in words((await site.browse("GET", "/upgrade"))[1])


def _problem(site: Stage, where: str, text: str, step: str, **more: str) -> None:
    problem = made_up("warning", text, step, module="shopdb", **more)
    site.cluster.said[where]["problems"].append(cast(ProblemData, problem))


async def test_a_lost_server_is_reported_once(tmp_path: Path) -> None:
    site = Stage(tmp_path, "dead")
    text = "mirror shopdb: peer 192.0.2.11:7800: it cannot be reached"
    _problem(site, "node2", text, "See `farmctl status shopdb`", node="node1")
    await site.sign_in("monitor")
    page = words((await site.browse("GET", "/"))[1])
    assert "shopdb is on node2 only: node1 is silent." in page
    assert "cannot be reached" not in page


async def test_what_to_do_is_a_button_and_not_a_command(tmp_path: Path) -> None:
    site = Stage(tmp_path, "calm")
    text = "module shopdb is stopped on this node, so it would not take over"
    _problem(site, "node1", text, "Run `farmctl module start shopdb`", order="start")
    _problem(site, "node2", "mirror shopdb: this replica is odd", "See `farmctl status shopdb`", order="look")
    await site.sign_in("admin")
    page = words((await site.browse("GET", "/"))[1])
    assert "Module shopdb is stopped on node1, so it would not take over If it has failed, fix the cause" in page
    assert "What is wrong What is wrong Mirror shopdb: node2's replica is odd See shopdb" in unescape(page)
    assert "farmctl" not in page


async def test_a_replica_that_catches_up_needs_nobody(tmp_path: Path) -> None:
    site = Stage(tmp_path, "calm")
    site.cluster.have("node1", "shopdb", "mirror", "SECOND", "Transient")
    for replica in cast(list[dict[str, Any]], site.cluster.said["node1"]["mirrors"]):
        replica["role"] = "target"
    _problem(site, "node1", "mirror shopdb is not in sync: it catches up", "See `farmctl status shopdb`")
    await site.sign_in("admin")
    for path in ("/", "/modules/shopdb"):
        assert answers((await site.browse("GET", path))[1])[2] == "Nothing to do"


async def test_all_servers_say_since_when_one_is_up(tmp_path: Path) -> None:
    """Also one that has started since, and has known it for less."""

    site = Stage(tmp_path, "calm")
    for member in site.cluster.said["node1"]["members"]:
        member["since"] = "2026-12-17T09:00:00.000Z"
    await site.sign_in("monitor")
    at = moment("2026-12-17T03:12:00.000Z")
    assert f"node3 up since {at} node4" in words((await site.browse("GET", "/"))[1])


async def test_a_database_that_starts_after_a_failover_is_down_until_it_answers(tmp_path: Path) -> None:
    site = Stage(tmp_path, "dead")
    site.cluster.have("node2", "shopdb", "mirror", "PRIM", "Transient")
    await site.sign_in("monitor")
    assert answers((await site.browse("GET", "/"))[1])[0] == "shopdb is down"


async def test_a_module_that_runs_is_removed_by_one_order(tmp_path: Path) -> None:
    site, removal = Stage(tmp_path, "calm"), "/order/remove-module?module=shopdb"
    await site.sign_in("admin")
    page = await site.page("/modules/shopdb")
    assert removal in page
    for part in ("takeovers", "rehearsals", "decided"):  # An open page gets its first one, too.
        assert f'data-live="{part}" hidden' in page
    assert await site.agree(removal) == (303, "/operations/1")
    assert site.commands == [{"kind": "remove-module", "module": "shopdb"}]


def test_of_many_servers_those_with_the_same_fate_share_a_column_of_a_story() -> None:
    serves, gone = {"word": "serves", "state": "serves", "rows": 2}, {"word": "silent", "state": "gone", "rows": 1}
    nodes = [f"node{number}" for number in range(1, 65)]
    first = {"who": ", ".join(nodes), "cells": [serves | {"rows": 1}, *[serves] * 63]}
    report = {"columns": nodes, "silent": [], "rows": [first, {"who": "node2", "cells": [gone, *[None] * 63]}]}

    shown = storypage.with_merged_columns(report)

    assert shown["columns"] == ["node1", "node2, node3 and 61 more"]
    assert [len(row["cells"]) for row in shown["rows"]] == [2, 2]
    assert shown["rows"][0]["who"] == "node1, node2 and 62 more"
    assert storypage.with_merged_columns(report | {"columns": nodes[:8]})["columns"] == nodes[:8]


async def test_a_modules_page_shows_where_the_time_of_its_last_takeover_went(tmp_path: Path) -> None:
    site = Stage(tmp_path, "dead")
    await site.sign_in("control")
    page = (await site.browse("GET", "/modules/shopdb"))[1]
    assert "node1 fell silent</a>" in page
    assert "Make sure that nobody else runs it 0.50 s Start it 0.02 s Check that it is healthy 0.38 s" in words(page)
    assert "1.0 to 4.0 ms, now 4.0 ms" in page
    assert re.search(r"Time node1 node2 [\d:]{8} \S+ 0 100 ", words(page))
    assert "Checks ago node2 tcp.shopdb 0 4.0 1 1.0 2 2.0 3 1.5" in words(page)
    assert re.search(r"Time node2 [\d:]{8} \S+ 5\d\d ", words((await site.browse("GET", "/nodes/node2"))[1]))
    assert "/order/drill" not in page  # Nobody could take over.
    assert "/order/drill?module=nfs" in (await site.browse("GET", "/modules/nfs"))[1]


@pytest.mark.parametrize("loss", ["stale", "inconsistent"])
async def test_an_old_replica_serves_only_if_an_administrator_accepts_the_loss(tmp_path: Path, loss: str) -> None:
    site = Stage(tmp_path, "unsafe")
    site.loss = loss
    href = "/order/promote?module=shopdb&node=node1"
    await site.sign_in("control")
    assert href not in unescape((await site.browse("GET", "/modules/shopdb"))[1])
    await site.sign_in("admin")
    assert href in unescape((await site.browse("GET", "/modules/shopdb"))[1])

    page = await site.page(href)
    assert marked(page, "data-code") == [loss]
    assert f'type="checkbox" name="accept.{loss}" required>' in page
    status, page = await site.agree(href)
    assert (status, marked(page, "data-finding"), site.commands) == (409, ["risk-not-accepted"], [])
    assert await site.agree(href, **{f"accept.{loss}": "on"}) == (303, "/modules/shopdb")
    assert len(site.commands) == 1


async def test_what_runs_already_is_proposed_and_refusals_speak_of_the_forms_fields(tmp_path: Path) -> None:
    site = Stage(tmp_path, "calm")
    await site.sign_in("admin")
    choice = unescape((await site.browse("GET", "/add/module"))[1])
    assert "MariaDB or MySQL mariadb on node3 Protect it" in words(choice)
    assert " --" not in words(choice)
    (found,) = re.findall(r'href="(/add/module\?ready=mariadb&node=node3[^"]*)"', choice)
    assert "Node for the second replica" in words((await site.browse("GET", found))[1])

    refused = words((await site.browse("GET", f"{found}&vip=192.0.2.103&with=node4"))[1])
    assert "Add the directories with its data" in refused
    page_of_plan = (await site.browse("GET", f"{found}&vip=192.0.2.103&with=node4&directories=/srv/sql"))[1]
    page = words(page_of_plan)
    assert 'nodes = ["node3", "node4"] directories = ["/srv/sql"]' in unescape(page)
    assert "clients wait about 1.8 s" in page
    assert {one["node"] for one in site.commands} == {"node3"}

    text = unescape(re.search(r"<textarea[^>]*>\n(.*)</textarea>", page_of_plan, re.DOTALL)[1])
    fields = hidden_fields(page_of_plan) | {"do": "add", "text": text}
    status, page = await site.browse("POST", "/add/module", **fields)
    assert (status, marked(page, "data-finding")) == (409, ["risk-not-accepted"])

    # The tick outlasts a text that is refused, and a corrected text gets its plan before it is added.
    status, page = await site.browse("POST", "/add/module", **fields | {"text": "prot", "accept.data-set-aside": "on"})
    assert (status, "plan" in hidden_fields(page)) == (409, False)
    status, page = await site.browse("POST", "/add/module", **hidden_fields(page), do="add", text="x")
    assert (status, 'name="accept.data-set-aside" required checked' in page) == (200, True)
    fields = hidden_fields(page) | {"do": "add", "text": "x", "accept.data-set-aside": "on"}
    assert await site.browse("POST", "/add/module", **fields) == (303, "/configuration")
    said = {name: site.commands[-1][name] for name in ("module", "data_of", "data_on")}
    assert said == {"module": "mariadb", "data_of": "mariadb", "data_on": "node3"}


async def test_checks_are_paused_and_go_on_and_a_start_at_boot_is_switched_off(tmp_path: Path) -> None:
    site = Stage(tmp_path, "calm")
    await site.sign_in("monitor")
    assert "/order/" not in (await site.browse("GET", "/modules/website"))[1]
    await site.sign_in("control")
    page = unescape((await site.browse("GET", "/modules/website"))[1])
    for what in ("pause", "boot-off"):
        href = f"/order/{what}?module=website&node=node2"
        assert href in page
        assert await site.agree(href) == (303, "/modules/website")
    assert [(one["node"], one["verb"]) for one in site.commands] == [("node2", "pause"), ("node2", "boot-off")]

    site.cluster.have("node2", "website", "farm", "UP", "Ready", paused=True, at_boot="off")
    site.forget()
    page = unescape((await site.browse("GET", "/modules/website"))[1])
    assert "Its checks are paused Does not start at boot" in words(page)
    resume = "/order/resume?module=website&node=node2"
    assert resume in page
    problem = made_up("warning", "its checks are paused", "Resume them")
    site.cluster.said["node2"]["problems"] = [problem | {"module": "website", "order": "resume"}]
    site.forget()
    for name, is_there in (("control", True), ("monitor", False)):  # The third answer has a button for it.
        await site.sign_in(name)
        assert (resume in unescape((await site.browse("GET", "/"))[1])) is is_there
    assert "/order/boot-auto?module=website&node=node2" in page


async def test_a_new_mirror_asks_whose_files_count(tmp_path: Path) -> None:
    site = Stage(tmp_path, "calm")
    for node in ("node1", "node2"):
        site.cluster.have(node, "shopdb", "mirror", "WAIT", "NotReady", waits_for="it has no content")
        for replica in cast(list[dict[str, Any]], site.cluster.said[node]["mirrors"]):
            replica["generation"] = "0" if replica["name"] == "shopdb" else "7-1f"
    await site.sign_in("admin")
    page = (await site.browse("GET", "/"))[1]
    assert answers(page) == ["shopdb is down", CALM[1], "Say which node has the right files for shopdb"]
    page = unescape((await site.browse("GET", "/modules/shopdb"))[1])
    assert answers(page) == ["Nobody serves it yet", "Say which node has the right files for shopdb"]
    href = "/order/promote?module=shopdb&node=node2"
    assert href in page
    site.loss = "first"
    assert "Use the files on node2 for shopdb?" in await site.page(href)
    await site.agree(href, **{"accept.first": "on"})
    assert [(command["node"], command["module"]) for command in site.commands] == [("node2", "shopdb")]


async def test_a_server_is_drained_by_its_own_farmd_which_knows_what_can_go_elsewhere(tmp_path: Path) -> None:
    site = Stage(tmp_path, "calm")
    await site.sign_in("control")
    href = "/order/drain?member=node2&node=node2"
    page = words((await site.browse("GET", href))[1])
    assert "shopdb moves to node1. Its clients wait for a moment." in page
    assert href in unescape(await site.page("/nodes/node2"))
    assert await site.agree(href) == (303, "/nodes/node2")
    assert site.farm.asked == [("drain", "node2", False, None)]


@pytest.mark.parametrize(
    ("command", "then"),
    [
        ("weight?member=node3&weight:=50", ["29 %", "29 %", "14 %", "29 %"]),
        ("switchover?module=shopdb&node=node2", ["Serves primary", "Ready has every write", "not here", "not here"]),
    ],
)
async def test_a_command_shows_the_servers_after_it(tmp_path: Path, command: str, then: list[str]) -> None:
    site = Stage(tmp_path, "calm")
    await site.sign_in("control")
    page = words((await site.browse("GET", f"/order/{command}"))[1])
    assert " ".join(("Then", *then)) in page


def _job(state: str, **result: Any) -> dict[str, Any]:
    return {"what": "verify", "number": 1, "state": state, "result": result}


def _compared(differences: int, findings: list[dict[str, str]], *, repaired: bool = False) -> dict[str, Any]:
    result = {"differences": differences, "findings": findings, "equal": not findings, "repaired": repaired}
    return _job("done", counters={"files_seen": 1234}, **result)


@pytest.mark.parametrize(
    ("report", "said", "can_repair"),
    [
        ({"job": None}, None, False),
        (
            {"job": _job("running"), "resync": {"what": "verify", "share": 0.42, "eta_s": 130}},
            "Both replicas are being compared 42 %, about 2 min left",
            False,
        ),
        ({"job": _job("failed", error="the peer was lost")}, "did not finish the peer was lost.", False),
        ({"job": _compared(0, [])}, "Both replicas are equal 1,234 files and directories were compared.", False),
        (
            {"job": _compared(1, [{"kind": "data", "path": "a/<b>"}])},
            "They differ in 1 file or directory 1,234 files and directories were compared. "
            "They differ in 1 file or directory a/&lt;b&gt; its contents differ",
            True,
        ),
        (
            {"job": _compared(2, [{"kind": "extra", "path": "c"}], repaired=True)},
            "2 files and directories, and are",
            False,
        ),
        ({"job": _compared(0, [{"kind": "changing", "path": "d"}])}, "What could be compared is equal", False),
    ],
)
async def test_both_replicas_are_compared_and_made_equal(
    tmp_path: Path, report: dict[str, Any], said: str | None, can_repair: bool
) -> None:
    site = Stage(tmp_path, "calm")
    for replica in cast(list[dict[str, Any]], site.cluster.said["node2"]["mirrors"]):
        replica.update(report)
    await site.sign_in("control")
    assert "/order/mirror-verify" not in (await site.browse("GET", "/modules/shopdb"))[1]
    await site.sign_in("admin")
    page = (await site.browse("GET", "/modules/shopdb"))[1]
    data = "The two replicas of shopdb are not the same" if can_repair else "The data is safe on two nodes"
    assert answers(page) == ["node2 serves", data, "Nothing to do"]
    assert (said or "node2 serves") in words(page)
    assert ("Comparison of both replicas" in words(page)) is (said is not None)
    assert ("repair:=true" in page) is can_repair
    for href in re.findall(r'"(/order/mirror-verify[^"]*)"', unescape(page)):
        assert await site.agree(href) == (303, "/modules/shopdb")
    verify = {"node": "node2", "name": "shopdb", "verb": "verify"}
    assert site.commands == [verify] + [verify | {"repair": True}] * can_repair


async def test_a_server_is_removed_by_an_operation_of_the_consoles_node(tmp_path: Path) -> None:
    site, href = Stage(tmp_path, "calm"), "/order/remove-node?node:=%22node3%22"
    await site.sign_in("control")
    assert href not in await site.page("/nodes/node3")
    await site.sign_in("admin")
    assert href in await site.page("/nodes/node3")
    assert "Then 33 % 33 % Out 33 %" in words(await site.page(href))
    assert await site.agree(href) == (303, "/operations/1")
    assert site.commands == [{"kind": "remove", "node": "node3"}]


async def test_a_servers_page_has_its_load_and_disk(tmp_path: Path) -> None:
    site = Stage(tmp_path, "calm")
    await site.sign_in("monitor")
    page = words((await site.browse("GET", "/nodes/node3"))[1])
    assert "Load 0.6 on 8 cores Memory 9.7 of 34.4 GB, 28 % Disk that farmd uses 305.0 of 500.0 GB, 61 %" in page


def test_a_story_is_text_for_a_report() -> None:
    rows = [{"at_ms": 0, "who": "node1", "what": "falls silent"}, {"at_ms": 503, "who": "node2", "what": "takes over"}]
    budget = [{"ms": 500, "what": "Make sure"}]
    text = storypage.report({"at": "2026-12-17T03:12:07Z", "text": "It moved.", "rows": rows, "budget": budget})

    assert text.splitlines()[1:4] == ["It moved.", "", "      0 ms  node1 falls silent"]
    assert text.endswith("Where the time went:\n    500 ms  Make sure")
