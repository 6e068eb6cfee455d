# SPDX-License-Identifier: Apache-2.0
"""A project's files into a release, into the mirror, and back."""

import os
import shutil
from dataclasses import replace

import pytest

from farmd.config import stacks
from farmd.modules.compose import data, reading
from farmd.modules.compose.engine import ContainerEngine
from tests.unit.modules.compose.shop import bind, shop


@pytest.fixture
def stack(tmp_path, monkeypatch):
    monkeypatch.setattr(stacks, "ROOT", tmp_path / "farm")
    stacks.top_folder("shop").mkdir(parents=True)
    folder = tmp_path / "shop"
    for name in ("compose.yaml", ".env", ".git/HEAD", "media/logo", "media/thumbs/1", "app.conf", "conf/site"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    os.mkfifo(folder / "pipe")
    written = [str(folder / name) for name in ("media", "media/thumbs", "app.conf")]
    mounts = [*(bind(source, source) for source in written), bind(str(folder / "conf"), "/conf", read_only=True)]
    return shop("web", folder=str(folder), data_binds=written, web={"volumes": mounts})


def files(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def release(stack):
    shutil.rmtree(stacks.release_folder("shop"), ignore_errors=True)
    reading.write_release(stack, stacks.release_folder("shop"), {mount.place for mount in stack.data_mounts()})


def take_over(stack):
    places = data.plain_places(ContainerEngine("docker"), stack, [])
    data.copy_in("shop", places)
    release(stack)
    return places


def test_a_release_has_settings_and_secrets_but_no_data(stack):
    release(stack)
    assert files(stacks.release_folder("shop") / "project").keys() == {"compose.yaml", ".env", "app.conf", "conf/site"}


@pytest.mark.root
def test_a_release_keeps_the_numbers_of_owners(stack, tmp_path):
    os.chown(tmp_path / "shop/conf/site", 1234, 1235)
    release(stack)
    status = (stacks.release_folder("shop") / "project/conf/site").stat()
    assert (status.st_uid, status.st_gid) == (1234, 1235)


@pytest.mark.parametrize(("name", "counts"), [("conf/site", True), ("app.conf", True), ("compose.yaml", False)])
def test_only_files_that_containers_get_count_as_a_change(stack, tmp_path, name, counts):
    before = reading.files_digest(stack)
    (tmp_path / "shop" / name).write_text("new")
    assert (reading.files_digest(stack) != before) == counts


def test_data_go_back_and_what_was_there_is_kept(stack, tmp_path):
    before = files(tmp_path / "shop")
    places = take_over(stack)
    assert (places.keys(), files(tmp_path / "shop")) == ({"project/media", "project/app.conf"}, before)
    (stacks.data_folder("shop") / "project/media/logo").rename(stacks.data_folder("shop") / "project/media/new")

    data.copy_out(stacks.data_folder("shop"), places, tmp_path / "aside")

    assert files(tmp_path / "shop/media") == {"new": "media/logo", "thumbs/1": "media/thumbs/1"}
    assert files(tmp_path / "aside").keys() == {"project/media/logo", "project/media/thumbs/1", "project/app.conf"}


@pytest.mark.parametrize(("written", "after"), [("", "deployed"), ("a row", "a row")])
def test_a_mounted_file_follows_the_release_unless_a_container_has_changed_it(stack, tmp_path, written, after):
    take_over(stack)
    mirrored = stacks.data_folder("shop") / "project/app.conf"
    if written:
        mirrored.write_text(written)
    (tmp_path / "shop/app.conf").write_text("deployed")
    release(stack)

    data.make_missing(ContainerEngine("docker"), "shop", stack)

    assert mirrored.read_text() == after


def test_a_change_in_a_mirrored_folder_is_noticed(stack, tmp_path):
    stack = replace(stack, data_binds=stack.data_binds[:1])
    changed_ns = (tmp_path / "shop/media/thumbs/1").stat().st_mtime_ns
    assert reading.changed_data_folders(stack, changed_ns) == []
    assert reading.changed_data_folders(stack, changed_ns - 1) == [tmp_path / "shop/media"]


def test_a_link_that_gets_another_target_is_a_change(stack, tmp_path):
    (link := tmp_path / "shop/conf/current").symlink_to(tmp_path)
    before = reading.files_digest(stack)
    link.unlink()
    link.symlink_to(tmp_path / "shop")
    assert reading.files_digest(stack) != before


def test_uploads_come_from_the_users_folder_and_never_from_a_release(stack, tmp_path, monkeypatch):
    stack = replace(stack, is_mirrored=False, uploads=["media"])
    release(stack)
    for node, home in (("first", stack.home), ("later", "/nowhere")):
        monkeypatch.setattr(data, "STACK_UPLOADS", tmp_path / node)
        data.make_upload_folders(ContainerEngine("docker"), "shop", replace(stack, home=home), ["media"])

    assert files(tmp_path / "first/shop/media").keys() == {"logo", "thumbs/1"}
    assert list((tmp_path / "later/shop/media").iterdir()) == []


def test_a_folder_of_the_node_that_is_new_in_the_mirror_brings_its_files(stack, tmp_path):
    take_over(stack)
    (outside := tmp_path / "outside").mkdir()
    (outside / "rows").write_text("all rows")
    stack = shop("web", data_binds=[str(outside)], web={"volumes": [bind(str(outside), "/db")]})

    data.make_missing(ContainerEngine("docker"), "shop", stack)

    assert files(stacks.data_folder("shop") / stack.data_mounts()[0].place) == {"rows": "all rows"}


def test_a_release_has_only_those_ignored_files_that_the_stack_needs(stack, tmp_path):
    texts = {
        ".gitignore": "*.env\nconf/\n*.sql\ncompose.override.yaml\n",
        "compose.override.yaml": "services:\n  web:\n    env_file: ./web.env\n",
        **dict.fromkeys(("web.env", "staging.env", "dump.sql"), "private"),
    }
    for name, text in texts.items():
        (tmp_path / "shop" / name).write_text(text)
    release(stack)

    needed = {"compose.yaml", "compose.override.yaml", ".env", "web.env", "app.conf", "conf/site", ".gitignore"}
    assert files(stacks.release_folder("shop") / "project").keys() == needed
