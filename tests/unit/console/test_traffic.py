# SPDX-License-Identifier: Apache-2.0
"""The console shows measured traffic, and marks the node at fault."""

import re

from tests.unit.console.browsing import answers, words
from tests.unit.console.stage import NODES, Stage, visit_website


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
