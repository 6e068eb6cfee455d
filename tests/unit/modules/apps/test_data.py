# SPDX-License-Identifier: Apache-2.0
"""An application with `data` is one mirror module, and its release only has links to the data."""

import os
import pwd
import subprocess
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.application_data import DATA_KEY_ADDED, DATA_KEY_CHANGED, DATABASE_IN_RELEASE
from farmd.config.app.reader import parse_app
from farmd.config.module.reader import parse_module
from farmd.control.operations.apps.data import make_first_data, refuse_other_data
from farmd.control.operations.apps.working_copy import copy_release
from farmd.control.operations.deploying import archive
from farmd.host import datafolders
from farmd.modules.apps import data_links, layout
from farmd.modules.apps.review import brought_data, review_release
from farmd.modules.apps.translation import module_changes, with_both
from tests.raising import raises_variant

PAIR = {"nodes": ["node1", "node2"], "mirror_port": 7801}
DJANGO = """\
data = "db.sqlite3"
uploads = ["media"]
static = { "/media/" = "media" }
worker.mail = { command = "mail" }
timer.cleanup = { command = "cleanup", schedule = "daily UTC" }
"""


def app(keys):
    return parse_app(f'name = "shop"\nhosts = ["shop.example.com"]\nweb.command = "serve"\n{keys}')


def modules_of(keys):
    return module_changes(app(keys), {}, pair=PAIR)


def write(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    return folder


def files_in(folder):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())


def test_all_its_processes_and_uploads_are_in_one_mirror_module():
    [text] = modules_of(DJANGO).values()

    shop = parse_module(text, Path("shop/module.toml"))

    assert (shop.pair.nodes, shop.pair.directories) == (("node1", "node2"), ("/srv/farm/shop/data",))
    assert (shop.pair.ack, shop.uploads) == ("strict", ())
    assert shop.services[:2] == ("farm-app-shop@web", "farm-app-shop@worker-mail")
    assert [timer.name for timer in shop.timers] == ["cleanup"]
    assert shop.site.static == {"/media/": "/srv/farm/shop/data/media"}


def test_a_later_release_keeps_the_nodes_that_the_mirror_has_by_then():
    healed = {"shop": modules_of(DJANGO)["shop"].replace("node2", "node3")}
    following = app('data = "db.sqlite3"')

    assert module_changes(with_both(app(DJANGO), following), healed) == {}
    shop = parse_module(module_changes(following, healed)["shop"], Path("shop/module.toml"))
    assert (shop.pair.nodes, shop.services, shop.timers) == (("node1", "node3"), ("farm-app-shop@web",), ())


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ('data = "../db"', "not a folder or a database"),
        ('data = "/var/lib/db"', "not a folder or a database"),
        ('data = "."', "not a folder or a database"),
        ('data = "farm-app.toml"', "not a folder or a database"),
        ('data = "media/db.sqlite3"\nuploads = ["media"]', "overlaps"),
        ('data = "storage"\ndisposable = ["storage/cache"]', "among the data"),
        ('data = "public/db.sqlite3"\nstatic = { "/" = "public" }', "could download"),
    ],
)
def test_data_that_would_be_unsafe_are_refused(keys, cause):
    with pytest.raises(ConfigError, match=cause):
        app(keys)


def test_an_edit_cannot_take_the_mirror_from_the_data():
    text = modules_of(DJANGO)["shop"].replace('["/srv/farm/shop/data"]', '["/srv/other"]')

    with pytest.raises(ConfigError, match="all or none"):
        parse_module(text, Path("shop/module.toml"))


@pytest.mark.parametrize(
    ("before", "after", "kind"),
    [("", DJANGO, DATA_KEY_ADDED), (DJANGO, "", DATA_KEY_CHANGED), (DJANGO, 'data = "storage"', DATA_KEY_CHANGED)],
)
def test_a_release_cannot_add_drop_or_change_the_key(before, after, kind):
    refuse_other_data(app(before), modules_of(before))
    with raises_variant(kind):
        refuse_other_data(app(after), modules_of(before))


@pytest.mark.parametrize(("file", "data"), [("db.sqlite3", "db.sqlite3"), ("storage/production.sqlite3", "storage")])
def test_the_refusal_of_a_database_names_the_value_that_ends_it(tmp_path, file, data):
    write(tmp_path, file)

    with raises_variant(DATABASE_IN_RELEASE, data=data):
        review_release(app(""), tmp_path)
    review_release(app(f'data = "{data}"'), tmp_path)


def test_a_first_deployment_brings_a_database_that_git_ignores_with_its_log(tmp_path, monkeypatch):
    source = write(tmp_path / "source", "var/db.sqlite3", "var/db.sqlite3-wal", "var/debug.log", "media/.keep", "code")
    (source / ".gitignore").write_text("var\n")
    subprocess.run(["git", "init", "-q", source], check=True)
    monkeypatch.setattr(archive, "make_private_folder", lambda: (tmp_path / "copy").mkdir() or tmp_path / "copy")
    monkeypatch.setattr(layout, "ROOT", tmp_path)
    monkeypatch.setattr(layout, "REMOVED", tmp_path / "removed")
    monkeypatch.setattr(layout, "data_folder", lambda name: tmp_path / name / "data")
    write(tmp_path / "shop/data", "earlier")
    shop = app('data = "var/db.sqlite3"\nuploads = ["media"]')

    copied = copy_release(source, is_built_on_nodes=False, data=brought_data(shop, source))
    list(make_first_data(shop, copied.folder))

    assert "var/debug.log" not in files_in(copied.folder)
    assert files_in(tmp_path / "shop/data") == ["var/db.sqlite3", "var/db.sqlite3-wal"]
    assert [Path(name).name for name in files_in(tmp_path / "removed")] == ["earlier"]


def test_a_link_brings_no_data(tmp_path):
    (write(tmp_path, "elsewhere/db.sqlite3") / "var").symlink_to("elsewhere")

    assert brought_data(app('data = "var/db.sqlite3"'), tmp_path) == []


def test_nothing_is_linked_to_a_folder_that_is_no_mount(tmp_path):
    with pytest.raises(OSError, match="on another node"):
        data_links.link_data(["storage"], tmp_path / "release", tmp_path)


def test_a_link_takes_the_place_of_an_empty_folder_but_of_no_file(tmp_path, monkeypatch):
    monkeypatch.setattr(data_links, "is_mounted_writable", lambda _: True)
    release, mirror = write(tmp_path / "release", "full/file"), tmp_path / "data"
    (release / "media").mkdir()

    data_links.link_data(["db.sqlite3", "media"], release, mirror)
    write(release, "db.sqlite3", "media/photo")

    assert files_in(mirror) == ["db.sqlite3", "media/photo"]
    with pytest.raises(OSError, match="move it away"):
        data_links.link_data(["full"], release, mirror)
    assert (release / "full/file").exists()


@pytest.mark.root
def test_the_user_gets_all_files_but_none_behind_a_link(tmp_path):
    mirror, outside = write(tmp_path / "data", "a/b/file"), write(tmp_path / "outside", "file")
    (mirror / "a/folder").symlink_to(outside)
    (mirror / "file").symlink_to(outside / "file")

    datafolders.assign("nobody", str(mirror))

    names = (".", "a", "a/b/file", "file")
    assert {os.lstat(mirror / name).st_uid for name in names} == {pwd.getpwnam("nobody").pw_uid}
    assert {outside.stat().st_uid, (outside / "file").stat().st_uid} == {0}
