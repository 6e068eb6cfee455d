# SPDX-License-Identifier: Apache-2.0
"""Publications between agents on plain directories."""

from __future__ import annotations

import errno
import os
import pwd
import random
import shutil
import subprocess
from dataclasses import replace

import pytest

from farmd.base.files.owners import user_id
from farmd.base.privacy import private
from farmd.config.shared_paths import SharedPath
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.sandbox import confined
from farmd.files.shared_paths.transaction import Transaction
from farmd.files.shared_paths.version_store import manifest, packs, store
from tests.unit.files.shared_paths.cluster import SITE, assert_equal, contents, refusal

pytestmark = pytest.mark.root


def test_every_kind_of_change_reaches_all_nodes_from_any_node(make_cluster):
    cluster = make_cluster()
    one, two, three = cluster.agents
    assert_equal(cluster, 1)
    two.write("css/site.css", "second").chmod(0o640)
    two.write(os.fsdecode(b"new/deep/caf\xe9\n"), "odd name")
    shutil.rmtree(two.site / "img/icons")
    two.write("img/icons", "a file in the place of a directory")
    (two.site / "link").symlink_to("index.html")
    (two.site / "css").chmod(0o750)
    os.setxattr(two.site / "index.html", "user.mark", b"1")

    two.do()

    assert_equal(cluster, 2)
    for other in (one, three):
        theirs, ours = (other.site / "css/site.css").stat(), (two.site / "css/site.css").stat()
        assert (theirs.st_mode, theirs.st_mtime_ns) == (ours.st_mode, ours.st_mtime_ns)
        assert (other.site / "css").stat().st_mode == (two.site / "css").stat().st_mode
        assert other.site.stat().st_mode == two.site.stat().st_mode
        assert os.getxattr(other.site / "index.html", "user.mark") == b"1"
    assert one.do()[-1] == ("unchanged", "node1", {"version": 2})


def test_an_edit_that_keeps_size_and_time_is_found_also_after_a_restart(make_cluster):
    """As in reproducible builds. The first edit comes before the node has cleared up."""
    cluster = make_cluster(2)
    one = cluster.agents[0]
    for number, text in ((2, "FIRST index.html"), (3, "first INDEX.html")):
        before = (one.site / "index.html").stat()
        os.utime(one.write("index.html", text), ns=(before.st_atime_ns, before.st_mtime_ns))
        if number == 3:
            one.stop()
            one.start()
            cluster.view(*cluster.agents)
        one.do()
        assert_equal(cluster, number)


def test_the_published_files_are_durable_on_the_publisher_too(make_cluster, monkeypatch):
    one = make_cluster(2).agents[0]
    synced = set()
    monkeypatch.setattr(os, "fsync", lambda fd: synced.add(os.fstat(fd).st_ino))
    file = one.write("img/new/file", "second")

    one.do()

    assert {each.stat().st_ino for each in (file, *file.parents[:2])} <= synced


def test_only_changed_blocks_travel_and_an_open_file_stays_whole(make_cluster):
    cluster = make_cluster(2)
    one, two = cluster.agents
    old = random.Random(1).randbytes(4 << 20)
    one.write("big", old)
    one.do()
    with (two.site / "big").open("rb") as download:
        one.write("big", old[:100] + b"x" + old[101:])
        steps = one.do()
        assert download.read() == old

    assert [values["bytes"] < 100_000 for step, _, values in steps if step == "received"] == [True]
    assert_equal(cluster, 3)


def test_changes_in_several_directories_arrive_in_one_rename(make_cluster):
    cluster = make_cluster(2, replace(SITE, exclude=("*.local",)))
    one, two = cluster.agents
    two.write("css/own.local", "stays")
    root, logo = two.site.stat().st_ino, (two.site / "img/logo.svg").stat().st_ino
    one.write("index.html", "second")
    one.write("css/site.css", "second")
    one.write("img/icons/a.svg", "second")

    steps = one.do()

    assert two.site.stat().st_ino != root
    assert (two.site / "img/logo.svg").stat().st_ino == logo
    assert "piecewise" not in [step for step, *_ in steps]
    assert contents(two.site) == contents(one.site) | {"css/own.local": b"stays"}
    two.poll()
    two.write("img/icons/a.svg", "the new directories are watched")
    assert two.poll()["changes"] == [{"name": "img/icons/a.svg", "kind": "changed"}]


def test_an_excluded_directory_stays_in_its_place(make_cluster):
    one, two = make_cluster(2, replace(SITE, exclude=("/cache",))).agents
    cache = two.write("cache/x", "own").parent.stat().st_ino
    one.write("index.html", "second")
    one.write("css/site.css", "second")

    assert ("piecewise", "node2", {"path": "site", "count": 2}) in one.do()
    assert (two.site / "cache").stat().st_ino == cache
    assert contents(two.site) == contents(one.site) | {"cache": True, "cache/x": b"own"}


def test_what_is_written_between_stage_and_switch_is_not_lost(make_cluster, monkeypatch):
    one, two = make_cluster(2).agents
    commit = Transaction.commit

    def late(self):
        if self._node is two.node:
            two.write("img/late", "new")
            two.write("index.html", "late edit")
        commit(self)

    monkeypatch.setattr(Transaction, "commit", late)
    one.write("index.html", "second")
    one.write("css/site.css", "second")
    one.write("img/icons/a.svg", "second")
    one.do()

    assert two.poll()["changes"] == [{"name": "img/late", "kind": "added"}]
    assert [file.read_text() for file in two.home.glob("kept/*/index.html")] == ["late edit"]


def test_a_node_that_lacks_certbots_files_names_the_command_that_shares_them(make_cluster):
    said = "nginx: [emerg] open() /etc/letsencrypt/options-ssl-nginx.conf failed"
    validate = f'! grep -qs ssl "$FARMD_PATH/index.html" || {{ echo "{said}" >&2; exit 1; }}'
    first, _ = make_cluster(2, replace(SITE, validate=validate)).agents
    first.write("index.html", "ssl")

    assert "farmctl cluster certbot -d NAME --keep" in refusal(first).next_step


def test_no_node_switches_if_one_rejects_the_version_that_it_sees_at_the_path(make_cluster):
    validate = 'cd "$FARMD_PATH" && ! touch x 2>/dev/null && ! grep -sf forbidden index.html'
    reload = 'cat "$FARMD_PATH/index.html" >> "$FARMD_PATH.reloaded"'
    cluster = make_cluster(3, replace(SITE, validate=validate, reload=reload, exclude=("/forbidden",)))
    one, two, three = cluster.agents
    three.write("forbidden", "bad")
    before = contents(two.site)
    one.write("index.html", "bad")
    one.write("new/file", "x")

    error = refusal(one)

    assert (error.finding, error.values["me"], error.values["said"]) == ("sync-invalid", "node3", private("bad"))
    assert [each.poll()["version"] for each in cluster.agents] == [1, 1, 1]
    assert contents(two.site) == before == two.stored()
    assert one.poll()["change_count"] == 2
    one.write("index.html", " good")
    one.do()
    assert (two.home / "site.reloaded").read_text() == "first index.html good"


def test_validation_sees_exactly_what_the_switch_brings(make_cluster):
    look = 'cd "$FARMD_PATH"; { find . -printf "%p %M %l\\n"; grep -r .; } | sort > "$FARMD_PATH.'
    one, two = make_cluster(2, replace(SITE, validate=f'{look}seen"', reload=f'{look}got"', exclude=("own",))).agents
    two.write("img/own/file", "excluded")
    one.write("img/new/file", "second")
    one.write("index.html", "second")
    (one.site / "img/logo.svg").unlink()
    (one.site / "link").symlink_to("img")
    (one.site / "css").chmod(0o700)

    one.do()

    assert (two.home / "site.seen").read_text() == (two.home / "site.got").read_text()
    assert "img/new/file:second" in (two.home / "site.seen").read_text()


def test_a_failed_reload_is_told_and_tried_again(make_cluster):
    one, two = make_cluster(2, replace(SITE, reload='test ! -e "$FARMD_PATH.broken"')).agents
    (two.home / "site.broken").touch()
    one.write("index.html", "second")

    assert refusal(one).finding == "sync-incomplete"
    assert two.node.state_of(two.node.trees["site"]) == "not-reloaded"
    (two.home / "site.broken").unlink()
    assert two.poll()["state"] == "current"


def test_an_unpublished_change_elsewhere_is_named_and_then_kept(make_cluster):
    cluster = make_cluster()
    one, two, three = cluster.agents
    two.write("css/site.css", "mine")
    three.write("index.html", "second")
    (three.site / "img/logo.svg").touch()
    one.write("index.html", "second")

    error = refusal(one)
    assert (error.finding, error.values["me"], error.values["names"]) == ("sync-conflict", "node2", "css/site.css")

    one.do(accept=["overwrite"])
    assert_equal(cluster, 2)
    assert [file.read_text() for file in two.home.glob("kept/*/css/site.css")] == ["mine"]
    assert not (three.home / "kept").exists()


def test_the_first_version_does_not_overwrite_other_files_unasked(make_cluster):
    cluster = make_cluster(2, is_published=False)
    one, two = cluster.agents
    one.write("index.html", "stock")
    two.write("index.html", "stock")
    two.write("shop/a", "the real site")

    assert refusal(one).values["names"] == "shop"
    two.do()
    assert_equal(cluster, 1)


@pytest.mark.parametrize("is_removed", [False, True])
def test_an_empty_source_erases_nothing_and_can_be_restored(make_cluster, is_removed):
    cluster = make_cluster(2)
    one = cluster.agents[0]
    shutil.rmtree(one.site)
    if not is_removed:
        one.site.mkdir()

    assert refusal(one).finding == "sync-source-lost"
    assert one.poll()["state"] == "empty"
    one.do("discard")
    assert_equal(cluster, 1)
    assert (one.site / "img/icons/a.svg").exists()


def test_a_mount_point_is_shared_and_what_lies_under_it_is_not(make_cluster, mount, tmp_path):
    (tmp_path / "node2/site").mkdir(parents=True)
    (tmp_path / "node2/site/stale").touch()
    mount(tmp_path / "node2/site", "-t", "tmpfs", "test")
    cluster = make_cluster(2)
    one, two = cluster.agents
    assert_equal(cluster, 1)
    subprocess.run(["umount", two.site], check=True)

    assert refusal(two).values["state"] == "unmounted"
    one.write("index.html", "second")
    assert ("skipped", "node2", {"is_gone": False}) in one.do()
    two.upkeep.follow_others()
    assert contents(two.site) == {"stale": b""}


def test_a_directory_that_a_container_has_mounted_is_not_exchanged(make_cluster, mount, tmp_path):
    one, two = make_cluster(2).agents
    mount(tmp_path / "container", "--bind", two.site)
    one.write("img/icons/a.svg", "second")
    one.write("index.html", "second")
    one.write("css/site.css", "second")

    one.do()

    assert contents(tmp_path / "container") == contents(one.site)


@pytest.mark.parametrize("full", ["state", "site"])
def test_a_full_disk_leaves_the_old_version_everywhere(make_cluster, mount, tmp_path, full):
    mount(tmp_path / "node2" / full, "-t", "tmpfs", "-o", "size=1m", "test")
    cluster = make_cluster(2)
    one = cluster.agents[0]
    one.write("index.html", "second")
    big = one.write("big", random.Random(1).randbytes(2 << 20))

    assert os.strerror(errno.ENOSPC) in refusal(one).cause
    big.unlink()
    one.do("discard")
    assert_equal(cluster, 1)


def test_owners_go_by_name(make_cluster, monkeypatch):
    one, two = make_cluster(2).agents
    daemon = pwd.getpwnam("daemon").pw_uid
    os.chown(one.write("img/new/own", "x"), daemon, 4242)
    elsewhere = {"daemon": "nobody"}  # On node2 that name has another number.
    monkeypatch.setattr(manifest, "user_id", lambda name: user_id(elsewhere.get(name, name)))
    one.do()
    found = (two.site / "img/new/own").stat()
    assert (found.st_uid, found.st_gid) == (pwd.getpwnam("nobody").pw_uid, 4242)

    elsewhere["daemon"] = "no-such-user"
    one.write("img/new/own", "y")
    assert refusal(one, accept=["overwrite"]).finding == "sync-unknown-owner"


def test_a_link_in_the_place_of_a_directory_leads_no_write_elsewhere(make_cluster, tmp_path):
    cluster = make_cluster(2)
    one, two = cluster.agents
    (outside := tmp_path / "outside").mkdir()
    shutil.rmtree(two.site / "css")
    (two.site / "css").symlink_to(outside)
    one.write("css/site.css", "second")

    one.do(accept=["overwrite"])

    assert not contents(outside)
    assert_equal(cluster, 2)


def test_a_confined_thread_writes_only_where_it_may(tmp_path):
    (tmp_path / "allowed").mkdir()
    confined((tmp_path / "allowed/file").touch, tmp_path / "allowed")
    with pytest.raises(PermissionError):
        confined((tmp_path / "file").touch, tmp_path / "allowed")
    (tmp_path / "file").touch()


def test_a_rollback_is_a_new_version_and_leaves_certificates_alone(make_cluster):
    cluster = make_cluster(2, replace(SITE, keep=4), SharedPath("certs", certbot=True))
    one, two = cluster.agents
    first = contents(one.site)
    one.write("img/icons/a.svg", "second")
    (one.site / "css").chmod(0o700)
    one.do()
    second = contents(one.site)
    shutil.rmtree(one.site / "img")
    one.write("new/x", "third")
    one.do()
    for text in ("old", "renewed"):
        one.write("cert", text, "certs")
        one.do()

    two.do("roll_back")
    assert_equal(cluster, 6)
    assert contents(one.site) == second
    two.do("roll_back", version=1)
    assert_equal(cluster, 7)
    assert (contents(one.site), (one.site / "css").stat().st_mode & 0o777) == (first, 0o755)
    assert (one.home / "certs/cert").read_text() == "renewed"
    one.do("roll_back", version=3)
    assert refusal(one, "roll_back", version=1).finding == "no-such-version"


@pytest.mark.parametrize("keep", [10, 1])
def test_a_node_that_was_away_is_behind_until_it_has_fetched_the_version(make_cluster, keep):
    cluster = make_cluster(3, replace(SITE, keep=keep))
    one, two, three = cluster.agents
    cluster.view(one, two)
    for text in ("second", "third"):
        one.write(f"img/{text}/x", text)
        one.write("index.html", text)
        one.do()
    three.write("index.html", "edited while away")
    assert refusal_without_waiting(three).finding == "sync-without-lease"
    cluster.view(*cluster.agents)

    assert refusal(three).finding == "sync-stale"
    assert three.poll()["state"] == "behind"
    three.upkeep.follow_others()

    assert_equal(cluster, 3)
    assert three.node.sure_ns > three.node.view.away_ns
    assert [file.read_text() for file in three.home.glob("kept/*/index.html")] == ["edited while away"]


def refusal_without_waiting(agent):
    settings, agent.node.settings = agent.node.settings, replace(agent.node.settings, slack=0)
    try:
        return refusal(agent)
    finally:
        agent.node.settings = settings


def test_a_witness_tells_a_returning_node_that_it_is_behind(make_cluster):
    cluster = make_cluster(3, witnesses=("node3",))
    one, two, witness = cluster.agents
    cluster.view(one, witness)
    one.write("index.html", "second")
    one.do()
    cluster.view(two, witness)

    two.upkeep.follow_others()

    assert (two.poll()["state"], witness.site.exists()) == ("behind", False)
    two.do(accept=["stale"])
    cluster.view(*cluster.agents)
    one.upkeep.follow_others()
    assert (one.site / "index.html").read_text() == "first index.html"
    assert ("sync.bypassed", {"path": "site", "version": 2}) in one.events


def test_auto_publishes_when_the_directory_is_quiet(make_cluster):
    cluster = make_cluster(2, replace(SITE, auto=True))
    two = cluster.agents[1]
    two.poll()
    two.write("index.html", "second")
    two.upkeep.poll()
    assert two.node.ledger["site"].version.number == 1

    two.poll()

    assert_equal(cluster, 2)


class Crash(BaseException):
    pass


@pytest.mark.parametrize("stride", [2, pytest.param(1, marks=pytest.mark.long)])
def test_a_crash_before_any_step_leaves_the_old_or_the_new_version_whole(make_cluster, monkeypatch, stride):
    """The excluded directory makes the switch take several renames."""
    cluster = make_cluster(2, replace(SITE, exclude=("/cache",)))
    one, two = cluster.agents
    (two.site / "cache").mkdir()
    (one.site / "cache").mkdir()
    left, outcomes = [None], set()

    def crashing(function):
        def step(*arguments, **more):
            if left[0] is not None:
                left[0] -= 1
                if left[0] < 0:
                    raise Crash
            return function(*arguments, **more)

        return step

    for module, name in ((packs, "sync_folder"), (trees, "flush"), (store, "replace_file"), (trees, "swap")):
        monkeypatch.setattr(module, name, crashing(getattr(module, name)))
    monkeypatch.setattr(Transaction, "__exit__", lambda *_: None)
    for steps in range(0, 100, stride):
        old = contents(two.site)
        cluster.view(one)
        for name in ("index.html", "css/site.css", f"img/{steps}/new"):
            one.write(name, f"version {steps}")
        shutil.rmtree(one.site / f"img/{steps - stride}", ignore_errors=True)
        one.do()
        cluster.view(one, two)
        two.poll()
        one.poll()
        left[0] = steps
        try:
            two.upkeep.follow_others()
            break
        except Crash:
            left[0] = None
        two.stop()
        two.start()
        cluster.view(one, two)
        assert two.poll()["changes"] == []
        assert contents(two.site) in (old, contents(one.site))
        outcomes.add(contents(two.site) == old)
        two.upkeep.follow_others()
    assert outcomes == {True, False}
