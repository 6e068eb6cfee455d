# SPDX-License-Identifier: Apache-2.0
"""A farm.toml with another node's number, or without the other nodes, harms nobody, and somebody says so."""

from __future__ import annotations

import shutil

import pytest

from tests.lab.conftest import MakeFarm

pytestmark = [pytest.mark.root, pytest.mark.lab]


@pytest.mark.rotates(1, group="mistakes")
def test_a_node_with_another_nodes_number_is_named_and_harms_nobody(make_farm: MakeFarm) -> None:
    farm = make_farm()
    path = farm.lab.plan.home(farm.lab.plan.host("node3")) / "farm.toml"
    farm.lab.kill("node3")
    farm.wait_serving(["node1", "node2"], seconds=60)
    numbers = {"number = 0\n": "number = 2\n", "number = 2\n": "number = 0\n"}
    path.write_text("".join(numbers.get(line, line) for line in path.read_text().splitlines(keepends=True)))
    shutil.rmtree(path.with_name("state") / "revisions")  # Else it goes on with the file of before.
    before = farm.status("node1")["view"]

    farm.lab.start("node3")

    def named() -> bool:
        return any(
            "node3 (10." in one["text"] and "number 0" in one["text"] for one in farm.status("node2")["problems"]
        )

    farm.wait("node2 says who is wrong", named, seconds=60)
    assert farm.status("node1")["view"] == before
    assert farm.serves("node1")
    assert farm.serves("node2")


@pytest.mark.rotates(1, group="mistakes")
def test_a_new_server_whose_farm_toml_names_only_itself_does_not_serve_beside_the_farm(make_farm: MakeFarm) -> None:
    """Its template knew only the hosts that it was run for."""
    farm = make_farm()
    path = farm.lab.plan.home(farm.lab.plan.host("node3")) / "farm.toml"
    farm.lab.kill("node3")
    before, *members = path.read_text().split("[[member]]")
    path.write_text("[[member]]".join((before, *(one for one in members if '"node3"' in one))))
    shutil.rmtree(path.with_name("state"))

    farm.lab.start("node3")

    log = path.with_name("farmd.log")
    farm.wait("node3 says why it does not serve", lambda: "it does not name node" in log.read_text(), seconds=60)
    farm.wait_serving(["node1", "node2"])
