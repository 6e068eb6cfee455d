# SPDX-License-Identifier: Apache-2.0
"""A node that was away fetches each path from any peer that has a sound copy."""

from contextlib import closing

import pytest

from farmd.config.shared_paths import SharedPath
from farmd.files.shared_paths.catch_up import ask_others, catch_up
from tests.unit.files.shared_paths.cluster import SITE, Cluster

PATHS = ("site", "settings")


@pytest.fixture
def agents(tmp_path):
    """Three agents. The last one has missed a version of both paths."""
    with closing(Cluster(tmp_path, 3, (SITE, SharedPath("settings")))) as cluster:
        first, second, _ = cluster.agents
        for text, members in (("an old page", cluster.agents), ("a new page", (first, second))):
            cluster.view(*members)
            for path in PATHS:
                first.write("index.html", text, path)
            first.do()
        cluster.view(*cluster.agents)
        yield cluster.agents


def damage(agent, path):
    for pack in agent.node.trees[path].store.folder.glob("*.pack"):
        pack.write_bytes(pack.read_bytes().replace(b"a new page", b"a new pagf"))


def pages(agent):
    return [(agent.home / path / "index.html").read_text() for path in PATHS]


@pytest.mark.parametrize("damaged", [[(0, "site")], [(0, "site"), (1, "settings")], [(0, "settings"), (1, "site")]])
def test_a_damaged_copy_is_passed_over(agents, damaged):
    for index, path in damaged:
        damage(agents[index], path)

    agents[2].upkeep.follow_others()

    assert pages(agents[2]) == ["a new page", "a new page"]
    agents[2].poll()
    assert [(path["state"], path["cause"]) for path in agents[2].upkeep.paths] == [("current", "")] * 2


def test_a_peer_that_dies_after_its_answer_is_passed_over(agents):
    answers, _ = ask_others(agents[2].node)
    agents[0].stop()

    catch_up(agents[2].node, answers)

    agents[0].start()
    assert pages(agents[2]) == ["a new page", "a new page"]


def test_without_a_sound_copy_the_path_stays_behind_and_says_why(agents):
    for agent in agents[:2]:
        damage(agent, "site")

    agents[2].upkeep.follow_others()

    assert pages(agents[2]) == ["an old page", "a new page"]
    said = agents[2].poll()
    assert said["state"] == "behind"
    assert "checksum" in said["cause"]


@pytest.mark.parametrize("has_new_source", [False, True])
def test_a_cause_is_not_shown_while_the_node_fetches_from_a_new_source(agents, monkeypatch, has_new_source):
    """`farmctl join` gives up if a cause stays."""
    node, causes = agents[2].node, []
    answers, _ = ask_others(node)
    for agent in agents[:2]:
        damage(agent, "site")
    catch_up(node, {} if has_new_source else answers)
    monkeypatch.setattr(
        "farmd.files.shared_paths.catch_up._fetch",
        lambda _, sources: causes.extend(node.trees[path].cause for path in sources),
    )

    catch_up(node, answers)

    assert {bool(cause) for cause in causes} == {not has_new_source}
