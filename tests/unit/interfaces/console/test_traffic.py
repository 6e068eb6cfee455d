# SPDX-License-Identifier: Apache-2.0
"""The console shows measured traffic, and marks the node at fault."""

import re
from datetime import datetime, timedelta

from farmd.base.clock import utc_text
from farmd.interfaces.console.seen import Seen
from farmd.interfaces.console.views import timeline, traffic
from farmd.status.traffic.history import ClusterHistory
from tests.unit.interfaces.console.browsing import answers, words
from tests.unit.interfaces.console.stage import NODES, Cluster, Stage, visit_website


async def test_a_slow_node_shows_on_the_overview_and_on_the_pages_of_service_and_node(tmp_path):
    site = Stage(tmp_path, "calm")
    visit_website(site.cluster, slow=["node3"])
    await site.sign_in("monitor")

    overview = await site.page("/")
    assert answers(overview)[0] == "Everything is running, but slowly on node3"
    assert "Slow 25 % assigned" in words(overview)
    assert "website 40 20 4.0 kB/s 400 kB/s 90 ms" in words(overview)
    assert "node3 25 % 25 % 10 5.0 1.0 kB/s 100 kB/s 300 ms" in words(await site.page("/modules/website?show=errors"))
    assert answers(await site.page("/nodes/node3?show=nonsense"))[2].startswith("node3 is slower")


async def test_without_statuses_the_errors_are_unknown(tmp_path):
    site = Stage(tmp_path, "calm")
    visit_website(site.cluster)
    await site.sign_in("monitor")
    assert re.search(r"website 40 .* ms 0 %", words(await site.page("/")))

    site = Stage(tmp_path, "calm")
    visit_website(site.cluster)
    for status in site.cluster.said.values():
        del status["traffic"][0]["statuses"]
    await site.sign_in("monitor")
    assert re.search(r"website 40 .* ms [-\u2013\u2014]", words(await site.page("/")))


async def test_errors_on_all_nodes_are_an_outage(tmp_path):
    site = Stage(tmp_path, "calm")
    visit_website(site.cluster, failing=NODES)
    await site.sign_in("monitor")

    first, _, what_next = answers(await site.page("/"))
    assert (first, "answers with server errors" in what_next) == ("website is down", True)


def test_the_time_between_a_dead_nodes_last_answer_and_its_end_is_marked_as_a_gap():
    """Somebody last looked 90 s ago, and node1 died 30 s ago."""
    cluster, history, now = Cluster(), ClusterHistory(), "2026-12-17T03:20:00.000Z"
    cluster.lose("node1")
    visit_website(cluster)
    cluster.said["node2"]["members"][0]["since"] = utc_text(datetime.fromisoformat(now) - timedelta(seconds=30))
    seen = Seen("node2", now, cluster.said["node2"], cluster.said)
    for node in NODES:
        constant = {"step_seconds": 5, "services": {"website": [[10, 1000, 0, 1]] * 180}}
        history.update(node, constant, 910 if node == "node1" else 1000)

    drawn = timeline.chart("", traffic.chart_history(seen, history.of("website"), "requests", 900), NODES, now, ())

    assert [(gap.x, gap.width, gap.text[:22]) for gap in drawn.gaps] == [(90, 6.67, "No numbers from node1,")]
    assert {line.name: line.spark for line in traffic.by_service(seen, history)}["website"].count("M") == 2


async def test_the_page_of_a_website_has_the_shared_paths_and_their_versions(tmp_path):
    site = Stage(tmp_path, "calm")
    path = {"path": "/var/www", "version": 7, "newest": 7, "state": "current", "change_count": 0, "changes": []}
    for node, status in site.cluster.said.items():
        own = path | {"version": 6, "state": "behind"} if node == "node4" else path
        status["sync"] = [{"version": own["version"], "paths": [own], "nodes": {}}]
    await site.sign_in("monitor")

    page = await site.page("/modules/website")

    assert answers(page)[1] == "The shared paths differ"
    assert "/var/www version 7 on node1, node2, node3; version 6, behind on node4" in words(page)
