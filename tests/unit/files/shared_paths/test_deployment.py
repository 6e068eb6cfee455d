# SPDX-License-Identifier: Apache-2.0
"""A release is switched node by node, and counts only from its commit on."""

from __future__ import annotations

import os
import shutil
import struct
import subprocess
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue

import pytest

from farmd.files.shared_paths import turns
from farmd.files.shared_paths.agent_calls import SyncRequest
from farmd.files.shared_paths.publication import Publication
from farmd.files.shared_paths.sandbox import in_thread
from farmd.files.shared_paths.transaction import Transaction
from tests.unit.files.shared_paths.cluster import SITE, Deploying, assert_equal, contents

pytestmark = pytest.mark.root
RELOAD = 'cd "$FARMD_PATH"; cat index.html > ../loaded; ! grep -q unloadable index.html'


@pytest.fixture
def cluster(make_cluster, monkeypatch):
    monkeypatch.setattr(turns, "ABANDONED_S", 100)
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
        one.job.turns.asked_s = -1000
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
        job.job.turns.commands.put(("revert", "node2"))
        told = job.until("kept")
        assert (told["count"], Path(told["folder"], "index.html").read_text()) == (2, "edited")
    elif cause == "silence":
        job.job.turns.asked_s = -1000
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


def test_an_owner_gets_the_files_on_all_nodes(cluster, release):
    first, two, _ = cluster.agents

    assert Deploying(first, release, "site/shop", owner="nobody:nothing").end("commit") == "no-such-owner"
    assert Deploying(first, release, "site/shop", owner="www-data").end("commit") is None

    shop = two.site / "shop"
    assert {(file.owner(), file.group()) for file in (shop, *shop.rglob("*"))} == {("www-data", "www-data")}
    assert two.site.owner() == "root"


@pytest.mark.parametrize(("owner", "keeps"), [("root", False), ("nobody:root", False), ("nobody", True), ("", True)])
def test_a_file_that_gets_another_owner_loses_its_privileges(cluster, release, owner, keeps):
    first, two, _ = cluster.agents
    binds_low_ports = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)
    (tool := release / "tool").touch()
    os.chown(tool, 65534, 65534)
    tool.chmod(0o6755)
    os.setxattr(tool, "security.capability", binds_low_ports)
    (release / "css").chmod(0o2755)

    assert Deploying(first, release, owner=owner).end("commit") is None

    assert (two.site / "tool").stat().st_mode & 0o7777 == (0o6755 if keeps else 0o755)
    assert ("security.capability" in os.listxattr(two.site / "tool")) == keeps
    assert (two.site / "css").stat().st_mode & 0o7777 == 0o2755


def test_a_users_link_is_followed_only_to_that_users_release(cluster, release, tmp_path):
    first, two, _ = cluster.agents
    (link := tmp_path / "current").symlink_to("release")
    os.lchown(link, 65534, 65534)

    assert Deploying(first, link).end("commit") == "not-a-release"
    assert (two.site / "index.html").read_text() != "second"

    os.chown(release, 65534, 65534)
    assert Deploying(first, link).end("commit") is None
    assert (two.site / "index.html").read_text() == "second"


def test_each_node_ends_its_own_part_when_the_operation_goes_silent(cluster, release):
    """A node gets the means to go back, and has not used them yet. One that has not switched only ends its lease."""
    asked = SimpleQueue()
    for agent in cluster.agents:

        def note(roll, paths, revert, agent=agent):
            asked.put((agent.node.me, roll, paths, bool(revert), (agent.site / "index.html").read_text()[:6]))

        agent.node.go_back_alone = note
    job = Deploying(cluster.agents[0], release, roll="dead")
    job.tell("switch", "node2")

    job.job.turns.asked_s = -1000

    assert sorted(asked.get(timeout=60) for _ in cluster.agents) == [
        ("node1", "dead", ["site"], False, "first "),
        ("node2", "dead", ["site"], True, "second"),
        ("node3", "dead", ["site"], False, "first "),
    ]
    assert job.ended.exception(60).finding == "deploy-abandoned"
    assert_equal(cluster, 1)


def test_all_nodes_remember_why_a_deployment_failed(cluster, release):
    job = Deploying(cluster.agents[0], release, note="new prices")
    job.tell("switch", "node2")
    job.job.turns.commands.put(("abort", "check page fails"))
    job.ended.exception(60)

    for agent in cluster.agents:
        agent.stop()
        agent.start()
        (failure,) = agent.node.ledger["site"].failed
        assert (failure.version.note, failure.cause) == ("new prices", "check page fails")


class Steered(Deploying):
    """A publication or a rollback that goes node by node."""

    def __init__(self, agent, verb):
        self.steps = SimpleQueue()
        self.job = Publication(
            agent.node, SyncRequest(roll="id"), lambda step, _, values: self.steps.put((step, values))
        )
        self.ended = in_thread(getattr(self.job, verb))


def test_an_edit_and_its_rollback_are_loaded_node_by_node(cluster):
    first = cluster.agents[0]
    first.write("index.html", "edited")
    assert [step for step, *_ in first.do(prefers_turns=True)] == ["needs-turns"]

    for verb, old, new in (("publish", "first", "edited"), ("roll_back", "edited", "first")):
        job = Steered(first, verb)
        for count, node in enumerate(("node3", "node2", "node1"), start=1):
            job.tell("switch", node)
            assert loaded(cluster) == [old] * (3 - count) + [new] * count
        assert job.end("commit") is None

    assert_equal(cluster, 3)


def test_a_rollback_that_only_builds_switches_no_node_even_in_a_roll(cluster):
    first = cluster.agents[0]
    first.write("index.html", "edited")
    first.do()

    Publication(first.node, SyncRequest(roll="id", only_builds=True), lambda *_: None).roll_back()

    assert_equal(cluster, 2)


def test_an_edit_that_fails_on_another_node_stays_unpublished_and_unloaded_at_its_source(cluster):
    first = cluster.agents[0]
    first.write("index.html", "unloadable")
    job = Steered(first, "publish")

    assert "failure" in job.tell("switch", "node2")
    job.end("abort")

    assert loaded(cluster) == ["first"] * 3
    said = first.poll()
    assert (said["version"], said["changes"]) == (1, [{"name": "index.html", "kind": "changed"}])


def test_files_that_no_program_loads_need_no_turns(make_cluster):
    cluster = make_cluster(2, SITE)
    cluster.agents[0].write("index.html", "edited")

    cluster.agents[0].do(prefers_turns=True)

    assert_equal(cluster, 2)


def test_agents_that_have_just_started_can_open_their_gates_during_a_deployment(cluster, release):
    assert not any(agent.node.versions().is_sure for agent in cluster.agents)
    job = Deploying(cluster.agents[0], release, roll="id")
    job.until("prepared")

    assert all(agent.node.versions().is_sure for agent in cluster.agents)
    job.end("abort")


@pytest.mark.parametrize("is_archive", [False, True])
def test_the_private_files_of_a_checkout_reach_no_node_and_an_archive_is_taken_whole(cluster, release, is_archive):
    private = [".env", "css/notes.txt"]
    for name in private:
        (release / name).write_text("DB_PASSWORD=hunter2")
    (release / ".gitignore").write_text("*.txt\n")
    if not is_archive:
        subprocess.run(["git", "init", "-q", release], check=True)

    job = Deploying(cluster.agents[0], release, is_exact=is_archive)
    if not is_archive:
        assert job.until("left-out")["names"] == [".env", ".git", "css/notes.txt"]
    job.until("prepared")
    assert job.end("commit") is None

    for agent in cluster.agents:
        assert (agent.site / "index.html").read_text() == "second"
        assert [name for name in (*private, ".git") if (agent.site / name).exists()] == (private if is_archive else [])


def test_a_checkout_with_only_private_files_does_not_erase_the_site(cluster, tmp_path):
    subprocess.run(["git", "init", "-q", tmp_path / "new"], check=True)

    assert Deploying(cluster.agents[0], tmp_path / "new").ended.exception(60).finding == "not-a-release"
