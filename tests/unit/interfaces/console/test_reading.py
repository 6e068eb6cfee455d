# SPDX-License-Identifier: Apache-2.0
"""What a reader may take from a page at its word: charts, addresses, the tab, names, and the way to a runbook."""

from __future__ import annotations

import asyncio
import re
from datetime import datetime
from html import unescape
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError, Problem
from farmd.base.findings.catalogue import kinds_by_code
from farmd.base.findings.catalogue.console import TYPED_VIP_INVALID
from farmd.base.manual import manual, topics
from farmd.config.farm import reader
from farmd.interfaces.console.markup import ProseTemplate, manual_href, manual_page
from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.views.add_vip import with_ports
from farmd.interfaces.console.views.editor import validation_errors
from farmd.interfaces.console.views.timeline import NodeHistory, chart
from tests.raising import raises_kind
from tests.support.problems import made_up
from tests.unit.interfaces.console.browsing import words
from tests.unit.interfaces.console.stage import Cluster, Stage

NOW = "2026-12-17T12:07:30+00:00"
FARM_TOML = (Path(__file__).parents[4] / "examples/farm.toml").read_text()


def pages(site, *paths):
    async def visit():
        await site.sign_in("admin")
        return [(await site.browse("GET", path))[1] for path in paths]

    return asyncio.run(visit())


def test_twenty_minutes_fill_an_eighteenth_of_six_hours():
    history = NodeHistory(21600, 600, [{"a": 0}, {"a": 150}, {"a": 300}])
    stories = [
        {"id": "1", "at": "2026-12-17T09:07:30+00:00", "about": "db", "ordered": False, "waited_ms": 900},
        {"id": "2", "at": "2026-12-17T06:00:00+00:00", "about": "db", "ordered": False},
    ]
    drawn = chart("Traffic", history, ["a", "unknown"], NOW, stories)
    assert drawn.top == 400
    assert [(one.name, one.path, one.last) for one in drawn.lines] == [("a", "M94.44,100.0 97.22,62.5 100,25.0", 300)]
    assert [(one.x, one.text, one.href) for one in drawn.failovers] == [(50, "Failover: db", "/stories/1")]
    now = datetime.fromisoformat(NOW).astimezone()
    for tick in drawn.ticks:
        age_s = ((now.hour - int(tick.label[:2])) * 3600 + now.minute * 60 + now.second) % 86400
        assert (tick.label[2:5], tick.x) == (":00", pytest.approx(100 - age_s / 216, abs=0.01))


def test_a_line_has_a_gap_where_nothing_is_known_and_many_nodes_show_the_busiest():
    gap = chart("", NodeHistory(900, 9, [{"a": 2}, {"a": 2}, {}, {"a": 1}, {"a": 0}]), ["a"], NOW, [])
    assert gap.lines[0].path == "M96,0.0 97,0.0M99,50.0 100,100.0"
    load = {f"n{number}": number for number in range(64)}
    many = chart("", NodeHistory(900, 15, [load, load]), list(load), NOW, [])
    assert ([one.name for one in many.lines], many.undrawn) == (list(load)[-8:], 56)
    assert chart("", NodeHistory(900), ["a"], NOW, []) is None


def test_a_dead_node_shows_on_every_page(tmp_path):
    site = Stage(tmp_path, "dead")
    site.farm.current["vips"].append("192.0.2.200")
    overview, node, events = pages(site, "/", "/nodes/node1", "/events")
    for shown in ("192.0.2.100, port 443 2001:db8::100, port 443", "without a port: 192.0.2.200", "Failover: shopdb"):
        assert shown in words(overview)
    assert overview.count('<path class="line') == 2 * 4
    assert 'href="/manual/node-lost"' in overview
    assert "Neither serves nor votes now" in node
    assert "Serves and votes" not in node
    for page in (overview, node, events):
        assert "/static/bad.svg" in page
        assert "<title>Not healthy · " in page


def test_a_problem_leads_to_its_runbook_and_shows_commands_as_code(tmp_path):
    site = Stage(tmp_path, "calm")
    text, step = "website's `<b>` fails", "Run `farmctl doctor`, or see `farmctl help clients-fail`"
    site.farm.current["problems"] = [made_up("error", text, step, runbook="disk")]
    (page,) = pages(site, "/")
    assert "`" not in page
    assert "<h2>node1 says: website&#39;s <code>&lt;b&gt;</code> fails</h2>" in page
    assert '<a href="/manual/clients-fail"><code>farmctl help clients-fail</code></a>' in page
    assert '<a href="/manual/disk">Runbook</a>' in page


@pytest.mark.parametrize(
    "html",
    [
        "<textarea>a `b`</textarea>",
        '<pre class="text">a `b`</pre>',
        '<table class="diff"><tr><td>a `b`</td></tr></table>',
        '<th scope="row" class="path">a `b`</th>',
        '<input value="a `b`">',
        "<p>a `</p><p>b`</p>",
    ],
)
def test_files_keep_their_backticks(html):
    assert ProseTemplate(html).render() == html


@pytest.mark.parametrize("text", ["shopdb's disk is full", "nfs: slow", "old-db was removed", "farmd restarts"])
def test_a_name_keeps_its_case(text):
    seen = Seen("node1", NOW, Cluster().said["node1"])
    assert (seen.sentence(text), seen.sentence("the disk is full")) == (text, "The disk is full")


async def test_the_manual_needs_no_sign_in_and_serves_nothing_else(tmp_path):
    site = Stage(tmp_path, "calm")
    code = next(code for code, kinds in kinds_by_code().items() if kinds[0].runbook == "node-lost")
    got = {name: await site.browse("GET", f"/manual/{name}") for name in ("node-lost", code, "..", "x.md")}
    assert [status for status, _ in got.values()][-2:] == [404, 404]
    assert got[code] == got["node-lost"]
    assert manual_page("node-lost").title in words(got[code][1])


def test_every_link_in_the_served_manual_leads_somewhere():
    for topic in topics(manual()):
        html = manual_page(topic).html
        assert not re.search(r"<img|<[^>]* style=", html), topic
        for link in re.findall(r'<a href="([^"#]*)', html):
            assert "://" in link or link == manual_href(link.removeprefix("/manual/")), (topic, link)


def added(vip, ports):
    text = with_ports(FARM_TOML, vip, ports)
    assert text.startswith(FARM_TOML)
    before, after = (reader.parse(one, Path("farm.toml"), host_name="node1") for one in (FARM_TOML, text))
    return [(one.name, str(one.vip), after.groups[one.group].name) for one in after.rules[len(before.rules) :]]


def test_a_form_adds_ports_to_a_vip_or_a_vip_with_a_group_of_its_own():
    assert added(" 2001:DB8:0::100 ", "8443, 53/UDP 8443") == [
        ("tcp-8443", "2001:db8::100", "default"),
        ("udp-53", "2001:db8::100", "default"),
    ]
    assert added("192.0.2.77", "8000-8099") == [("tcp-8000-8099", "192.0.2.77", "vip-192-0-2-77")]
    assert 'name = "tcp-80-2"' in with_ports(FARM_TOML, "192.0.2.77", "80", {"tcp-80"})


@pytest.mark.parametrize(
    ("vip", "ports"),
    [("", "80"), ("192.0.2.7/24", "80"), ('fe80::1%"', "80"), ("192.0.2.7", ""), ("192.0.2.7", "http")],
)
def test_a_form_refuses_what_is_no_address_or_port(vip, ports):
    with raises_kind(TYPED_VIP_INVALID, text=ports if vip == "192.0.2.7" else vip):
        with_ports(FARM_TOML, vip, ports)


async def test_only_an_admin_adds_a_vip_and_a_refused_form_keeps_its_text(tmp_path):
    site = Stage(tmp_path, "calm")
    await site.sign_in("control")
    assert (await site.browse("POST", "/add/vip", vip="192.0.2.77", ports="80"))[0] == 403
    await site.sign_in("admin")
    status, page = await site.browse("POST", "/add/vip", vip="192.0.2.77", ports="http")
    assert (status, 'value="192.0.2.77"' in page, '"http" is not a port' in unescape(page)) == (409, True, True)
    assert site.commands == []


def test_only_errors_of_the_edited_file_have_lines():
    places = [("/etc/farmd/farm.toml", 2), ("farm.toml", 1), ("modules/db/module.toml", 1), ("farm.toml", 9)]
    error = ConfigError(tuple(Problem(file, line, 1, "wrong", "Mend it") for file, line in places))
    assert [(one.line, one.text) for one in validation_errors(error, "a\n b")] == [(2, "b"), (1, "a"), (0, ""), (0, "")]
    assert [one.line for one in validation_errors(error, "a\n b", "db")] == [0, 0, 1, 0]
    assert [one.line for one in validation_errors(error, "a\n b", "web")] == [0, 0, 0, 0]
