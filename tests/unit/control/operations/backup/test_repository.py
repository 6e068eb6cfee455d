# SPDX-License-Identifier: Apache-2.0
"""The cluster's repository with the real restic, and what a plan says about its snapshots."""

import shutil
import subprocess
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from farmd.base.findings.catalogue import cluster_backups as findings
from farmd.control.operations import clock
from farmd.control.operations.backup import history
from farmd.control.operations.backup.repository import CLUSTER_ID, LOCATION, PASSWORD, Repository, ResticSnapshot
from farmd.control.operations.progress import wait_until
from tests.raising import raises_kind


@pytest.fixture(scope="module")
def empty(tmp_path_factory):
    folder = tmp_path_factory.mktemp("empty") / "repository"
    new = Repository({LOCATION: str(folder), PASSWORD: "secret"})
    assert not new.exists()
    new.create()
    return folder


@pytest.fixture
def repository(empty, tmp_path):
    shutil.copytree(empty, tmp_path / "repository")
    return Repository({LOCATION: str(tmp_path / "repository"), PASSWORD: "secret", CLUSTER_ID: "ours"})


def changed(repository, **variables):
    return replace(repository, variables={**repository.variables, **variables})


def test_a_folder_comes_back_and_its_snapshot_names_the_release_of_then(repository, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/rows").write_text("first")
    cluster = Mock()
    release = {"path": "/srv/farm/shop/release", "release": {"version": 7, "note": "abc123 Fix a, b"}}
    cluster.on().client().sync().data = {"paths": [release, {"path": "/var/www"}]}
    ident = repository.save("db", [str(tmp_path / "data")], history.release_tags(cluster, ["node1"]))

    (snapshot,) = repository.snapshots("db")
    repository.restore(ident, tmp_path / "fetched")

    assert (tmp_path / f"fetched{tmp_path}/data/rows").read_text() == "first"
    assert history.releases_text(snapshot) == "The cluster then ran shop version 7 (abc123 Fix a, b)"
    assert history.releases_text(snapshot, "chat") == ""
    assert 0 <= time.time() - snapshot.at_s < 600


def test_a_wrong_password_is_not_taken_for_a_missing_repository(repository):
    with raises_kind(findings.WRONG_REPOSITORY_PASSWORD):
        changed(repository, RESTIC_PASSWORD="wrong").exists()


def test_a_cluster_that_has_not_taken_the_repository_over_neither_adds_nor_deletes(repository):
    reader = Repository({name: repository.variables[name] for name in (LOCATION, PASSWORD)})
    for write in (reader.forget_old, lambda: reader.save_text("db", "rows", "none")):
        with raises_kind(findings.NO_REPOSITORY):
            write()


def test_old_snapshots_are_deleted_once_a_lock_is_gone_and_those_of_others_stay(repository, tmp_path, monkeypatch):
    restic = ["restic", "--no-cache", "backup", "--quiet", "--stdin", "--host=db"]
    environment = {"PATH": "/usr/bin", **repository.variables}
    for hour, tags in ((1, "farmd,cluster=ours"), (2, "by-hand"), (3, "farmd,cluster=ours"), (4, "farmd,cluster=ours")):
        old = [f"--time=2020-01-01 0{hour}:00:00", f"--tag={tags}"]
        subprocess.run([*restic, *old], input=b"old", env=environment, check=True)
    superseded = repository.snapshots()[1]
    newest = repository.save_text("db", "rows", "new")
    with subprocess.Popen(restic, stdin=subprocess.PIPE, env=environment) as holder:
        assert wait_until(lambda: any((tmp_path / "repository/locks").iterdir()), 60)
        monkeypatch.setattr(clock, "sleep", lambda _: holder.communicate(b"end"))
        repository.forget_old()
        assert holder.returncode == 0

    kept = repository.snapshots()
    assert (superseded in kept, kept[-1].ident.startswith(newest)) == (False, True)
    assert repository.read_text(kept[-1], "rows") == "new"
    assert len(list((tmp_path / "repository/snapshots").iterdir())) == len(kept) + 2


def test_no_message_has_the_password_of_a_url():
    assert Repository({LOCATION: "rest:https://ops:p@ss@example.com/shop"}).name == "rest:https://ops@example.com/shop"


def test_a_backup_is_chosen_by_the_beginning_of_its_id():
    snapshots = [ResticSnapshot("aa11", "db", 0), ResticSnapshot("ab22", "db", time.time() - 7200)]

    def choose(backup, among=snapshots):
        return history.chosen_snapshot(among, backup, repository="/srv/restic", subject="db")

    assert [choose(backup).ident for backup in ("", "aa")] == ["ab22", "aa11"]
    assert history.age_text(choose("")).endswith("which is 2h00m old")
    for unclear in ("a", "c"):
        with raises_kind(findings.NO_SUCH_BACKUP):
            choose(unclear)
    with raises_kind(findings.NO_BACKUP_YET):
        choose("", [])
