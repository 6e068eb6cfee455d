# SPDX-License-Identifier: Apache-2.0
"""A release is switched node by node, and counts only from its commit on."""

from __future__ import annotations

import os
import shutil
from dataclasses import replace
from queue import SimpleQueue

import pytest

from farmd.sync import deployment
from farmd.sync.agent_calls import SyncRequest
from farmd.sync.sandbox import in_thread
from farmd.sync.transaction import Transaction
from tests.unit.sync.cluster import SITE, assert_equal, contents

pytestmark = pytest.mark.root
RELOAD = 'cd "$FARMD_PATH"; cat index.html > ../loaded; ! grep -q unloadable index.html'


class Deploying:
    def __init__(self, agent, source, target="site"):
        self.steps = SimpleQueue()
        request = SyncRequest([target], source=str(source))
        self.job = deployment.ReleaseJob(agent.node, request, lambda step, _, values: self.steps.put((step, values)))
        self.ended = in_thread(self.job.deploy)

    def until(self, wanted):
        while (step := self.steps.get(timeout=60))[0] != wanted:
            pass
        return step[1]

    def tell(self, command, node):
        self.job.commands.put((command, node))
        return self.until("steered")

    def end(self, command):
        self.job.commands.put((command, ""))
        error = self.ended.exception(60)
        return error and error.finding


@pytest.fixture
def cluster(make_cluster, monkeypatch):
    monkeypatch.setattr(deployment, "ABANDONED_S", 100)
    return make_cluster(3, replace(SITE, reload=RELOAD, exclude=("uploads", "/img/cache")))


@pytest.fixture
def release(cluster, tmp_path):
    """A fresh checkout in a private folder, with another start page."""
    folder = shutil.copytree(cluster.agents[0].site, tmp_path / "release", copy_function=shutil.copy)
    folder.chmod(0o700)
    (folder / "index.html").write_text("second")
    return folder


def loaded(cluster):
    return [(one.home / "loaded").read_text().split()[0] for one in cluster.agents]


def test_nodes_switch_one_by_one_and_only_the_changed_file_is_new(cluster, release):
    two = cluster.agents[1]
    before = [(two.site / name).stat()[:2] for name in ("", "css", "css/site.css")]
    one = Deploying(cluster.agents[0], release)
    assert one.until("changes")["changes"] == [{"name": "index.html", "kind": "changed"}]
    assert one.until("prepared")["nodes"] == ["node1", "node2", "node3"]

    one.tell("switch", "node2")
    assert loaded(cluster) == ["first", "second", "first"]
    assert two.node.state_of(two.node.trees["site"]) == "current"
    one.tell("switch", "node1")
    assert one.end("commit") is None

    assert loaded(cluster) == ["second"] * 3
    assert_equal(cluster, 2)
    assert [(two.site / name).stat()[:2] for name in ("", "css", "css/site.css")] == before


@pytest.mark.parametrize("cause", ["abort", "silence", "the leader's death", "a failed reload"])
def test_all_nodes_go_back_with_their_uploads(cluster, release, cause):
    for each in cluster.agents:
        each.write("img/uploads/photo", "mine")
        each.write("css/uploads/photo", "mine")
    before = contents(cluster.agents[1].site)
    shutil.rmtree(release / "img")
    shutil.rmtree(release / "css")
    shutil.copytree(cluster.agents[0].site / "css", release / "renamed")
    if cause == "a failed reload":
        (release / "index.html").write_text("unloadable")
    one = Deploying(cluster.agents[0], release)
    assert ("failure" in one.tell("switch", "node2")) == (cause == "a failed reload")
    assert (cluster.agents[1].site / "renamed/uploads/photo").exists()

    if cause == "silence":
        one.job.asked_s = -1000
        one.ended.exception(60)
    elif cause == "the leader's death":
        cluster.view(cluster.agents[0])
        one.until("skipped")
    assert one.end("commit" if cause == "a failed reload" else "abort") == "deploy-abandoned"

    for each in cluster.agents:
        said = each.poll()
        assert (said["state"], said["version"], said["changes"], contents(each.site)) == ("current", 1, [], before)
    assert loaded(cluster) == ["first"] * 3


def test_a_node_that_crashes_after_its_switch_returns_to_the_old_version_and_catches_up(cluster, release, monkeypatch):
    first, two, three = cluster.agents
    monkeypatch.setattr(Transaction, "__exit__", lambda *_: None)
    one = Deploying(first, release)
    one.tell("switch", "node2")
    cluster.view(first, three)
    two.stop()
    assert one.tell("switch", "node2")["is_gone"]
    assert one.end("commit") is None

    two.start()
    assert two.upkeep.paths[0]["state"] == "behind"
    two.poll()
    assert loaded(cluster) == ["second", "first", "second"]
    cluster.view(*cluster.agents)
    two.upkeep.follow_others()

    assert_equal(cluster, 2)


@pytest.mark.parametrize("site", ["img", "new/shop"])
def test_one_site_is_deployed_while_somebody_edits_another(cluster, release, site):
    first, two, three = cluster.agents
    two.write("css/site.css", "being edited")
    (release / "cache").touch()

    assert Deploying(first, release, str(first.site / site)).end("commit") is None

    assert contents(three.site / site).keys() == contents(release).keys() - ({"cache"} if site == "img" else set())
    assert os.stat(three.site / site).st_mode & 0o777 == 0o755
    assert two.poll()["changes"] == [{"name": "css/site.css", "kind": "changed"}]
    assert Deploying(first, release, f"site/{site}").until("unchanged") == {"version": 2}


@pytest.mark.parametrize("source", ["missing", "empty", "site/img", "."])
def test_what_is_no_release_is_refused(cluster, source):
    one = cluster.agents[0]
    (one.home / "empty/uploads").mkdir(parents=True)

    assert Deploying(one, one.home / source).end("commit") == "not-a-release"
