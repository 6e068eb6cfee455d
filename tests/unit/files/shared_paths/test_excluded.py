# SPDX-License-Identifier: Apache-2.0
"""Excluded files survive whatever a version does to their directories."""

from __future__ import annotations

import errno
import itertools
import os
import shutil
import stat
from dataclasses import replace
from pathlib import Path

import pytest

from farmd.base import libc
from farmd.base.errors import FarmError
from farmd.base.files.handles import scoped
from farmd.control.operations.deploying.sync import _step_lines
from farmd.files.shared_paths import stage, trees
from farmd.files.shared_paths.transaction import Transaction
from tests.unit.files.shared_paths.cluster import SITE

pytestmark = pytest.mark.root


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(2, replace(SITE, exclude=("uploads", "*.log", "/img/private")))


def kept(agent, name):
    """The contents of `name` in each folder that an event has named."""
    agent.poll()
    files = [Path(data["kept"], name) for kind, data in agent.events if kind == "sync.set_aside"]
    return [file.read_text() for file in files if file.exists()]


def test_uploads_follow_a_rename_its_rollback_and_its_discard(cluster):
    one = cluster.agents[0]
    for each in cluster.agents:
        each.write("img/icons/uploads/photo", each.settings.me)

    for verb, folder in (("publish", "pictures"), ("roll_back", "img"), ("discard", "img")):
        if verb != "roll_back":
            (one.site / "img").rename(one.site / "pictures")
        one.do(verb)
        for each in cluster.agents:
            assert each.poll()["changes"] == []
            assert (each.site / folder / "icons/uploads/photo").read_text() == each.settings.me


def test_nothing_follows_to_a_name_that_would_be_published(cluster):
    one, two = cluster.agents
    two.write("img/private", "secret")
    (one.site / "img").rename(one.site / "pictures")

    one.do()

    assert kept(two, "img/private") == ["secret"]


def test_a_rename_does_not_publish_what_was_excluded_by_its_path(cluster):
    one, two = cluster.agents
    one.write("img/private/photo", "secret")
    (one.site / "img").rename(one.site / "pictures")

    with pytest.raises(FarmError) as refused:
        one.do()

    assert "pictures/private" in str(refused.value)
    assert not (two.site / "pictures").exists()
    (one.site / "pictures").rename(one.site / "img")
    one.write("new.html", "new")
    one.do()
    assert (one.site / "img/private/photo").read_text() == "secret"
    assert (two.site / "new.html").exists()


@pytest.mark.parametrize("successor", ["nothing", "file", "link", "other directory"])
def test_an_upload_under_way_is_set_aside_and_the_command_says_where(cluster, successor):
    one, two = cluster.agents
    shutil.rmtree(one.site / "img")
    if successor == "link":
        (one.site / "img").symlink_to("css")
    elif successor != "nothing":
        one.write("img" if successor == "file" else "other/logo.svg", "new")

    with two.write("img/uploads/photo", "begin").open("a") as upload:
        steps = one.do()
        upload.write(" end")

    assert kept(two, "img/uploads/photo") == ["begin end"]
    said = [_step_lines({"step": step, "node": node, "values": values}, is_whole=False) for step, node, values in steps]
    (warning,) = [line for line, kind in itertools.chain(*said) if kind == "warning"]
    assert str(next(two.home.glob("kept/*"))) in warning


def test_uploads_survive_on_a_file_system_that_cannot_exchange(cluster, monkeypatch):
    one, two = cluster.agents
    call = libc.call

    def without_flags(name, *arguments):
        if name == "renameat2":
            raise OSError(errno.EINVAL, "not supported")
        return call(name, *arguments)

    monkeypatch.setattr(libc, "call", without_flags)
    two.write("img/private", "secret")
    shutil.rmtree(one.site / "img")
    one.write("img", "a file")
    one.do()

    assert kept(two, "img/private") == ["secret"]


def test_uploads_wait_in_the_stage_while_another_disk_has_no_room_for_them(cluster, mount):
    one, two = cluster.agents
    mount(two.home / "kept", "-t", "tmpfs", "-o", "size=1m", "test")
    filler = two.write("filler", "x" * 900_000, "kept")
    photo = two.write("img/uploads/photo", "y" * 500_000)
    os.mknod(photo.with_name("socket"), stat.S_IFSOCK)
    shutil.rmtree(one.site / "img")
    one.do()
    one.write("index.html", "third")

    with pytest.raises(FarmError, match=os.strerror(errno.ENOSPC)):
        one.do()
    filler.unlink()
    one.do()

    assert kept(two, "img/uploads/photo") == ["y" * 500_000]


def test_no_version_takes_mounted_uploads_away(cluster, mount):
    one, two = cluster.agents
    mount(two.site / "img/uploads", "-t", "tmpfs", "test")
    photo = two.write("img/uploads/photo", "mine")
    shutil.rmtree(one.site / "img")

    with pytest.raises(FarmError, match="mount point"):
        one.do()

    assert photo.read_text() == "mine"


def test_what_programs_do_during_and_after_a_switch_holds(cluster, monkeypatch):
    one, two = cluster.agents
    swap = trees.swap

    def late(*arguments):
        two.write("css/uploads/photo", "stays")
        two.write("img/uploads/photo", "set aside")
        swap(*arguments)

    monkeypatch.setattr(trees, "swap", late)
    deleted = two.write("css/deleted.log", "old")
    shutil.rmtree(one.site / "img")
    one.write("index.html", "second")
    one.write("css/site.css", "second")
    with scoped(os.open(two.site / "css", os.O_RDONLY)) as displaced:
        one.do()
        os.mknod("late.log", dir_fd=displaced)
    deleted.unlink()

    assert kept(two, "img/uploads/photo") == ["set aside"]
    assert (two.site / "css/uploads/photo").read_text() == "stays"
    assert [file.name for file in two.home.rglob("*.log")] == ["late.log"]
    assert (two.site / "css/late.log").exists()


class Crash(BaseException):
    pass


def test_a_crash_before_any_step_loses_no_upload(cluster, monkeypatch):
    one = cluster.agents[0]
    left = -1

    def crashing(function):
        def step(*arguments):
            nonlocal left
            left -= 1
            if left == 0:
                raise Crash
            return function(*arguments)

        return step

    for module, name in ((trees, "move"), (trees, "flush"), (trees, "swap"), (stage, "_move_back")):
        monkeypatch.setattr(module, name, crashing(getattr(module, name)))
    monkeypatch.setattr(Transaction, "__exit__", lambda *_: None)
    outcomes = set()
    for steps in itertools.count(1):
        name = f"new/uploads/{steps}"
        photo = one.write(name, "mine")
        one.write("index.html", "edited")
        left = steps
        try:
            one.do("discard")
            break
        except Crash:
            one.stop()
            one.start()
        outcomes.add((len(kept(one, name)), photo.exists()))
    assert outcomes == {(0, True), (1, False)}
