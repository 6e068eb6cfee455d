# SPDX-License-Identifier: Apache-2.0
"""The file that each node writes for the web server behind a proxy is never shared."""

import pytest

pytestmark = pytest.mark.root


def test_it_stays_on_its_node_when_its_folder_changes(make_cluster):
    agents = make_cluster(2).agents
    for number, agent in enumerate(agents):
        agent.write("css/farmd-proxy.conf", f"own {number}")
    agents[0].write("css/site.css", "second")
    agents[0].write("css/more.css", "new")

    agents[0].do()

    assert (agents[1].site / "css/more.css").exists()
    assert [(agent.site / "css/farmd-proxy.conf").read_text() for agent in agents] == ["own 0", "own 1"]
