# SPDX-License-Identifier: Apache-2.0
"""A publication leaves running applications whole, or goes back."""

from __future__ import annotations

import json
import os
import stat
import subprocess

import pytest

from farmd.files.shared_paths import publication, trees
from farmd.files.shared_paths.publication import Publication
from tests.unit.files.shared_paths.cluster import assert_equal, contents, refusal

pytestmark = pytest.mark.root


def test_a_neighbour_and_what_programs_have_made_keep_their_inodes(make_cluster):
    one, two = make_cluster(2).agents
    two.write("css/cache/page", "made at run time")
    for each in (one, two):
        os.mknod(each.site / "app.sock", stat.S_IFSOCK)
    names = ("", "img", "img/icons", "css/cache", "css/cache/page", "app.sock")
    before = [(two.site / name).stat().st_ino for name in names]
    one.write("index.html", "second")
    one.write("css/site.css", "second")

    assert ("staying", "node2", {"path": "site", "names": "css/cache"}) in one.do()

    assert two.poll()["changes"] == [{"name": "css/cache", "kind": "added"}]
    assert [(two.site / name).stat().st_ino for name in names] == before
    assert (two.site / "css/site.css").read_text() == "second"


def test_a_program_sees_the_new_files_in_its_working_directory(make_cluster):
    one, two = make_cluster(2).agents
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["cat", "-", "a", "b"], cwd=two.site / "css", **pipes) as program:
        one.write("css/a", "new ")
        one.write("css/b", "files")
        one.do()

        assert program.communicate()[0] == b"new files"


def test_no_link_dangles_at_any_moment_of_a_switch(make_cluster, monkeypatch):
    one, two = make_cluster(2).agents
    swap = trees.swap
    dangling = []

    def watched(*arguments):
        swap(*arguments)
        dangling.append([each.name for each in two.site.rglob("*") if not each.exists()])

    monkeypatch.setattr(trees, "swap", watched)
    one.write("releases/2/page", "second")
    (one.site / "current").symlink_to("releases/2")
    (one.site / "css/a").symlink_to("../current/page")
    one.do()

    assert dangling == [[]] * 3


def test_each_publication_says_that_a_mounted_file_stays_old(make_cluster, tmp_path):
    one, two = make_cluster(2).agents
    (mounted := tmp_path / "mounted").touch()
    subprocess.run(["mount", "--bind", two.site / "css/site.css", mounted], check=True)
    try:
        for text in ("second", "third"):
            one.write("css/site.css", text)
            assert ("mount-outdated", "node2", {"path": "site", "names": "css/site.css"}) in one.do()
    finally:
        subprocess.run(["umount", mounted], check=True)


def test_a_source_whose_check_fails_is_refused_unless_it_fails_everywhere(make_cluster):
    cluster = make_cluster(2)
    one = cluster.agents[0]
    for each in cluster.agents:
        each.checked = each.site / "index.html"
    one.write("index.html", "broken page")

    error = refusal(one)
    assert (error.finding, error.values["said"]) == ("sync-source-unhealthy", "broken page")
    one.do(accept=["unhealthy"])
    one.write("index.html", "less broken")
    one.do()

    assert_equal(cluster, 3)


def test_all_nodes_go_back_if_a_check_fails_afterwards_and_the_history_has_the_edit(make_cluster, monkeypatch):
    monkeypatch.setattr(publication, "_RECOVERS_S", 0)
    cluster = make_cluster(2)
    one, two = cluster.agents
    before = contents(one.site)
    two.checked = two.site / "index.html"
    one.write("index.html", "broken on node2")

    error = refusal(one)

    assert (error.finding, error.values["peer"], error.values["said"]) == ("sync-undone", "node2", "broken on node2")
    assert_equal(cluster, 3)
    assert contents(one.site) == before
    one.do("roll_back", version=2)
    assert (one.site / "index.html").read_text() == "broken on node2"


@pytest.fixture
def checked(make_cluster, monkeypatch):
    """Three nodes with version 2, on which a page that says "broken" fails node2's check."""
    monkeypatch.setattr(publication, "_RECOVERS_S", 0)
    cluster = make_cluster(3)
    one, two, _ = cluster.agents
    two.checked = two.site / "index.html"
    one.write("index.html", "good")
    one.do()
    return cluster


def publish_broken(agent):
    agent.write("index.html", "broken")
    assert refusal(agent).finding == "sync-undone"


def forget_rejections(agent):
    """Leave its ledger as release 8c51dd8b writes it."""
    agent.stop()
    file = agent.home / "state/ledger.json"
    ledger = json.loads(file.read_text())
    assert [version.pop("rejected_ns", None) for version in ledger["paths"]["site"]["history"]][-1]
    file.write_text(json.dumps(ledger))
    view = agent.node.view
    agent.start()
    agent.node.view = view


@pytest.mark.parametrize("is_old_ledger", [False, True])
def test_a_rollback_after_an_undo_changes_nothing_on_any_node(checked, is_old_ledger):
    publish_broken(checked.agents[0])

    for agent in checked.agents:
        if is_old_ledger:
            forget_rejections(agent)
        assert [step for step, *_ in agent.do("roll_back")] == ["undone-already", "unchanged"]

    assert_equal(checked, 4)
    assert (agent.site / "index.html").read_text() == "good"
    assert ("was-rejected", "node3", {"path": "site", "version": 3}) in agent.do("roll_back", version=3)


def test_a_node_that_has_missed_the_undo_does_not_roll_back_to_the_rejected_version(checked, monkeypatch):
    one, two, three = checked.agents
    undo = Publication._undo

    def undo_without_node3(*arguments):
        checked.view(one, two)
        return undo(*arguments)

    monkeypatch.setattr(Publication, "_undo", undo_without_node3)
    publish_broken(one)
    one.write("index.html", "better")
    one.do()
    checked.view(one, two, three)
    three.upkeep.follow_others()
    assert [version.number for version in three.node.ledger["site"].history] == [1, 2, 3, 5]

    three.do("roll_back")

    assert_equal(checked, 6)
    assert (one.site / "index.html").read_text() == "good"


def test_files_that_the_application_wrote_neither_prevent_an_undo_nor_get_lost(checked, monkeypatch):
    one, two, _ = checked.agents
    undo = Publication._undo

    def write_and_undo(*arguments):
        two.write("invoices/1001.pdf", "in the version's folder")
        two.write("img/upload.jpg", "in an old folder")
        return undo(*arguments)

    monkeypatch.setattr(Publication, "_undo", write_and_undo)
    one.write("invoices/template", "new")
    publish_broken(one)

    assert two.poll()["changes"] == [{"name": "img/upload.jpg", "kind": "added"}]
    assert (two.site / "index.html").read_text() == "good"
    (folder,) = [data["kept"] for kind, data in two.events if kind == "sync.overwritten"]
    assert (two.home / folder / "invoices/1001.pdf").read_text() == "in the version's folder"
