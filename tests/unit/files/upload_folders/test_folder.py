# SPDX-License-Identifier: Apache-2.0
"""An upload folder on a real disk: when its index may be kept, and what Syncthing is told."""

import os
import shutil
import signal
import sqlite3
import time
from contextlib import closing
from dataclasses import replace

import pytest

from farmd.base.files.upload_names import NameFault
from farmd.files.upload_folders import announcer as announcing
from farmd.files.upload_folders import deletions
from farmd.files.upload_folders.announcer import ChangeAnnouncer, FolderReplaced
from farmd.files.upload_folders.deletions import DeletionGuard, RecentDeletions
from farmd.files.upload_folders.folder import forget, prepare
from farmd.files.upload_folders.ignore_file import ignore_text
from farmd.files.upload_folders.records import AgentSettings, AgentState, FolderOwner, Halted


@pytest.fixture
def media(tmp_path):
    (tmp_path / "media").mkdir()
    (tmp_path / "media/a.jpg").write_text("a")
    return tmp_path / "media"


@pytest.fixture
def settings(tmp_path, media):
    return AgentSettings(str(media), str(tmp_path / "homes/media"), "", "share", "192.0.2.1", 4900)


@pytest.fixture
def folder(settings):
    folder = prepare(settings)
    (folder.syncthing_home / "index").touch()
    return folder


def replace_by_copy(media):
    shutil.copytree(media.rename(media.with_name("former")), media)


@pytest.mark.parametrize(
    "mistake",
    [
        shutil.rmtree,
        replace_by_copy,
        lambda media: (media / ".stfolder").rmdir(),
    ],
)
def test_any_other_folder_begins_without_the_index(settings, media, folder, mistake):
    assert (prepare(settings).syncthing_home / "index").exists()
    mistake(media)
    assert not (prepare(settings).syncthing_home / "index").exists()
    assert (media / ".stfolder").is_dir()


def test_an_emptied_folder_keeps_its_index_until_a_refill_is_ordered(settings, media, folder):
    (media / "a.jpg").unlink()
    assert (prepare(settings).syncthing_home / "index").exists()
    folder.order_refill()
    assert not (prepare(settings).syncthing_home / "index").exists()
    assert not prepare(settings).wants_refill()


def test_another_cluster_does_not_get_the_index(settings, folder):
    assert not (prepare(replace(settings, share="other")).syncthing_home / "index").exists()


def test_a_missing_folder_is_made_only_for_a_known_owner(settings, media):
    shutil.rmtree(media)
    for owner in (None, FolderOwner("no-such-user", "0", 0o750)):
        with pytest.raises(Halted) as halt:
            prepare(replace(settings, make_as=owner))
        assert (halt.value.state, media.exists()) == (AgentState.MISSING, False)
    prepare(replace(settings, make_as=FolderOwner(str(os.getuid()), str(os.getgid()), 0o750)))
    assert media.stat().st_mode & 0o777 == 0o750


def make_database(path):
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE t (n)")


def test_a_database_is_refused_at_first_but_no_visitor_halts_the_folder_with_one(settings, media):
    (media / "Thumbs.db").write_text("no database")
    make_database(media / "site.sqlite3")
    with pytest.raises(Halted) as halt:
        prepare(settings)
    assert (halt.value.state, halt.value.cause) == (AgentState.DATABASE, str(media / "site.sqlite3"))
    (media / "site.sqlite3").unlink()
    prepare(settings)
    make_database(media / "uploaded.db")
    assert prepare(settings).is_same()


def test_forgetting_leaves_the_uploads_and_the_kept_files(settings, media, folder):
    forget(settings)
    assert (os.listdir(media), folder.syncthing_home.exists()) == (["a.jpg"], False)
    assert os.path.isdir(folder.record.kept_in)


class Scans:
    """An announcer, with a stand-in for the index that records the scanned names."""

    def __init__(self, folder):
        self.names, self.failure = [], None
        self.directories, self._root = {}, folder.path
        self.directory_mode = self.directories.get
        guard = DeletionGuard(self, RecentDeletions(folder.syncthing_home / "recent"), is_on=False)
        self.announcer = ChangeAnnouncer(folder, self, guard)
        self.announcer.scan_all()
        self.during(0)

    def unknown_entries(self, directory):
        return [f"{directory}/{entry}" for entry in os.listdir(self._root / directory)]

    def file_count(self):
        return 1

    def scan(self, names):
        if self.failure:
            raise self.failure
        self.names += names

    def during(self, seconds):
        self.names, until_s = [], time.monotonic() + seconds
        self.announcer.step()
        while time.monotonic() < until_s:
            self.announcer.step()
        return sorted(set(self.names))


@pytest.fixture
def scans(folder, monkeypatch):
    monkeypatch.chdir(folder.record.kept_in)
    for name in ("_IDLE_POLL_S", "_AGAIN_S", "_ABSENT_S"):
        monkeypatch.setattr(announcing, name, 0.05)
    monkeypatch.setattr(deletions, "_QUIET_S", 0.05)
    former = signal.signal(signal.SIGIO, signal.SIG_IGN)
    yield Scans(folder)
    signal.signal(signal.SIGIO, former)


def test_a_file_is_announced_when_it_is_closed_and_ignored_until_then(scans, media):
    (media / "new/deep").mkdir(parents=True)
    with (media / "new/deep/slow").open("w"):
        assert scans.during(0.1) == ["new"]
        assert "/new/deep/slow\n" in (media / ".stignore").read_text()
    assert scans.during(0.1) == ["new/deep/slow"]
    assert "slow" not in (media / ".stignore").read_text()


def test_a_failed_scan_is_repeated(scans, media):
    scans.failure = OSError("Syncthing is starting")
    (media / "b.jpg").touch()
    assert scans.during(0.1) == []
    scans.failure = None
    assert scans.during(0) == ["b.jpg"]


def test_a_deletion_is_announced_later_than_a_new_file(scans, media):
    (media / "b.jpg").touch()
    (media / "a.jpg").unlink()
    assert scans.during(0) == ["b.jpg"]
    assert scans.during(0.3) == ["a.jpg"]


def test_a_file_that_syncthing_has_fetched_is_announced_only_if_it_is_changed(scans, media):
    for name in ("b.jpg", "c.jpg"):
        (media / f".syncthing.{name}.tmp").touch()
        (media / f".syncthing.{name}.tmp").rename(media / name)
        os.utime(media / name, (1, 1))
    assert scans.during(0.1) == []
    (media / "c.jpg").chmod(0o600)
    assert scans.during(0.1) == ["c.jpg"]


def test_of_a_directory_that_the_cluster_has_only_the_files_are_scanned(scans, media):
    (media / "new/deep").mkdir(parents=True)
    (media / "new/deep/b.jpg").touch()
    scans.directories.update({name: (media / name).stat().st_mode & 0o777 for name in ("new", "new/deep")})
    assert scans.during(0.1) == ["new/deep/b.jpg"]
    os.utime(media / "new")
    assert scans.during(0.3) == []
    (media / "new").chmod(0o711)
    assert scans.during(0.3) == ["new"]


@pytest.mark.parametrize("make", [os.mkdir, lambda path: path.symlink_to("elsewhere")])
def test_what_replaces_a_directory_waits_like_a_deletion(scans, media, make):
    (media / "old").mkdir()
    assert scans.during(0) == ["old"]
    (media / "old").rename(media.parent / "away")
    make(media / "old")
    assert scans.during(0) == []
    assert scans.during(0.3) == ["old"]


def test_nothing_is_announced_of_a_replaced_folder(scans, media):
    replace_by_copy(media)
    with pytest.raises(FolderReplaced):
        scans.during(5)
    assert scans.names == []


def test_the_loser_of_a_conflict_leaves_the_folder(scans, media, folder):
    name = "a.sync-conflict-20270101-120000-ABCDEFG.jpg"
    (media / name).write_text("loser")
    assert (scans.during(0), (media / name).exists()) == ([], False)
    assert os.listdir(f"{folder.record.kept_in}/conflicts") == [name]


def test_no_name_of_a_visitor_becomes_a_directive():
    assert ignore_text(["a\n#include [x]{*}\\ "]).split("\n")[-2] == "/a[\t-\v]#include \\[x\\]\\{\\*\\}\\\\[ ]"


@pytest.mark.parametrize(
    ("name", "reported", "fault"),
    [
        ("a/cafe\u0301.jpg", "", NameFault.DECOMPOSED),
        ("a/caf\udce9/b.jpg", "a/caf\udce9", NameFault.NOT_UTF8),
        ("a/~syncthing~b.jpg", "", NameFault.RESERVED),
        ("a/.syncthing.b", "", NameFault.RESERVED),
        (".stversions/b", ".stversions", NameFault.RESERVED),
        (".stfolder/b", "", NameFault.RESERVED),
        ("lost+found", "", NameFault.RESERVED),
        ("b.sync-conflict-20270101-120000-ABCDEFG.jpg", "", NameFault.RESERVED),
    ],
)
def test_a_name_that_is_not_sent_is_known_at_once_after_a_start_and_until_it_goes(
    scans, media, folder, monkeypatch, name, reported, fault
):
    def faults():
        monkeypatch.setattr(scans.announcer.unsent, "_next_review_s", 0)
        scans.during(0)
        return scans.announcer.unsent.faults

    (media / name).parent.mkdir(parents=True, exist_ok=True)
    (media / name).touch()
    assert faults() == Scans(folder).announcer.unsent.faults == {reported or name: fault}
    (media / (reported or name)).rename(media / "plain")
    assert faults() == {}


def test_an_upload_in_the_place_of_the_ignore_file_is_kept_and_all_is_scanned_again(scans, media):
    (media / "upload").write_text("*")
    (media / "upload").rename(media / ".stignore")
    assert "" in scans.during(0.5)
    assert "\n*\n" not in (media / ".stignore").read_text()
    assert [path.read_text() for path in media.glob(".syncthing.*")] == ["*"]
