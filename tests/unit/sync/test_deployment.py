# SPDX-License-Identifier: Apache-2.0
"""A release is switched node by node, and counts only from its commit on."""

from __future__ import annotations

import os
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path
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


WRITTEN = {
    "invoices/1001.pdf": b"a new file in a folder that the release adds",
    "index.html": b"edited",  # As long as the release's.
    "img/upload.jpg": b"a new file in an old folder",
}


def write_while_deploying(cluster, release):
    """Switch node2 to a release, in which its application then writes."""
    (release / "invoices").mkdir()
    (release / "invoices/template").write_text("of the release")
    job = Deploying(cluster.agents[0], release)
    assert "failure" not in job.tell("switch", "node2")
    for name, text in WRITTEN.items():
        cluster.agents[1].write(name, text)
    return job


def announced(agent):
    """The files in the folders that the agent's events name."""
    folders = [Path(data["kept"]) for kind, data in agent.events if kind == "sync.overwritten"]
    return sorted((name, text) for folder in folders for name, text in contents(folder).items() if text is not True)


@pytest.mark.parametrize("other_disk", [False, True], ids=["moved", "copied"])
@pytest.mark.parametrize("cause", ["revert", "abort", "silence", "the leader's death"])
def test_an_undone_deployment_sets_aside_what_the_application_wrote(cluster, release, mount, cause, other_disk):
    two = cluster.agents[1]
    if other_disk:
        mount(two.home / "kept", "-t", "tmpfs", "tmpfs")
    before = contents(two.site)
    job = write_while_deploying(cluster, release)

    if cause == "revert":
        job.job.commands.put(("revert", "node2"))
        told = job.until("kept")
        assert (told["count"], Path(told["folder"], "index.html").read_text()) == (2, "edited")
    elif cause == "silence":
        job.job.asked_s = -1000
        job.ended.exception(60)
    elif cause == "the leader's death":
        cluster.view(cluster.agents[0])
        job.until("skipped")
    job.end("abort")

    assert two.poll()["state"] == "current"
    assert contents(two.site) == before | {"img/upload.jpg": WRITTEN["img/upload.jpg"]}
    assert announced(two) == [(name, WRITTEN[name]) for name in ("index.html", "invoices/1001.pdf")]
    assert not list(two.home.glob(".farmd-stage*"))


@pytest.mark.parametrize("is_switched_back", [False, True], ids=["while it serves", "on the way back"])
def test_an_agent_that_crashes_in_a_deployment_loses_no_file(cluster, release, monkeypatch, is_switched_back):
    first, two, three = cluster.agents
    monkeypatch.setattr(Transaction, "__exit__", lambda *_: None)
    job = write_while_deploying(cluster, release)
    if is_switched_back:
        tree = two.node.trees["site"]
        tree.stage.switch_back(two.node.current(tree))
    cluster.view(first, three)
    two.stop()
    job.end("abort")

    two.start()

    assert two.poll()["state"] == "current"
    assert loaded(cluster) == ["first"] * 3
    assert (two.site / "img/upload.jpg").exists()
    # Nothing tells the release's own files from the others any more.
    kept = [(name, WRITTEN[name]) for name in ("index.html", "invoices/1001.pdf")]
    assert announced(two) == [*kept, ("invoices/template", b"of the release")]


def test_a_node_goes_back_although_it_cannot_set_files_aside_and_does_that_later(cluster, release, mount):
    two = cluster.agents[1]
    mount(two.home / "kept", "-t", "tmpfs", "-o", "ro", "tmpfs")
    job = write_while_deploying(cluster, release)

    assert "failure" not in job.tell("revert", "node2")
    job.end("abort")
    assert loaded(cluster) == ["first"] * 3
    subprocess.run(["mount", "-o", "remount,rw", two.home / "kept"], check=True)
    two.poll()

    assert ("invoices/1001.pdf", WRITTEN["invoices/1001.pdf"]) in announced(two)


def test_a_deployment_to_which_nobody_wrote_leaves_nothing_behind(cluster, release):
    for command in ("abort", "commit"):
        job = Deploying(cluster.agents[0], release)
        job.tell("switch", "node2")
        job.end(command)

    assert_equal(cluster, 2)
    assert not any((agent.home / "kept").exists() for agent in cluster.agents)


def test_what_a_program_writes_to_a_replaced_file_that_it_has_open_is_set_aside(cluster, release):
    two = cluster.agents[1]
    job = Deploying(cluster.agents[0], release)
    job.until("prepared")
    with (two.site / "index.html").open("a") as file:
        job.tell("switch", "node2")
        file.write(", and more")

    assert job.end("commit") is None

    assert_equal(cluster, 2)
    assert announced(two) == [("index.html", b"first index.html, and more")]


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
