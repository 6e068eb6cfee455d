# SPDX-License-Identifier: Apache-2.0
"""Root follows its own links, and a user's links to that user's files. No command follows any other."""

import os
import shutil
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.base.files.user_tree import create_file, open_file, pinned_folder, read_tree
from farmd.base.findings.catalogue.sync import NOT_A_RELEASE
from farmd.config.module.source import stage
from farmd.config.safekit.package import pack
from farmd.config.text_file import read_bytes
from farmd.interfaces.cli.deploy import _real_folder
from tests.raising import raises_kind

pytestmark = pytest.mark.root
USER = 65534


def users_link(link, target):
    link.symlink_to(target)
    os.lchown(link, USER, USER)
    return link


@pytest.fixture
def private(tmp_path):
    (folder := tmp_path / "private").mkdir(0o700)
    (folder / "module.toml").write_text("# secret\n")
    return folder


@pytest.fixture
def home(tmp_path):
    """A user's folder, in which `current` leads to `releases/7`."""
    (release := tmp_path / "home/releases/7").mkdir(parents=True)
    (release / "module.toml").write_text("# public\n")
    for path in (tmp_path / "home", *(tmp_path / "home").rglob("*")):
        os.chown(path, USER, USER)
    users_link(tmp_path / "home/current", "releases/7")
    return tmp_path / "home"


def test_links_of_root_and_links_to_their_owners_files_are_followed(home, private, tmp_path):
    users_link(home / "current/own", "module.toml")
    (home / "current/roots").symlink_to(private)

    stage(home / "current", copy := tmp_path / "copy", {})

    assert [(copy / name).read_text() for name in ("own", "roots/module.toml")] == ["# public\n", "# secret\n"]
    assert not any(path.is_symlink() for path in copy.rglob("*"))
    assert read_bytes(home / "current/own") == b"# public\n"
    assert _real_folder(home / "current") == str(home / "releases/7")


def test_a_users_link_to_roots_folder_is_refused_for_reading_and_writing(home, private, tmp_path):
    link = users_link(home / "build", private)
    remedy = f"chown -h root {link}"

    with raises_kind(NOT_A_RELEASE) as refusal:
        _real_folder(link)
    assert remedy in refusal.value.cause
    for source in (link, link / "module.toml"):
        with pytest.raises(ConfigError, match=remedy):
            stage(source, tmp_path / "copy", {})
    with pytest.raises(PermissionError, match=remedy):
        create_file(link / "new", b"")
    assert (os.listdir(private), (tmp_path / "copy").exists()) == (["module.toml"], False)


@pytest.mark.parametrize("target", ["private", "private/module.toml", "roots-link"])
def test_a_users_link_in_a_module_cannot_bring_roots_files_along(home, private, tmp_path, target):
    (tmp_path / "roots-link").symlink_to(private)
    users_link(home / "current/linked", tmp_path / target)

    with pytest.raises(ConfigError, match="chown -h root") as refusal:
        stage(home / "current", tmp_path / "copy", {})

    assert refusal.value.problems[0].file == str(home / "current/linked")


def test_a_pinned_folder_stays_when_a_link_takes_its_place(home, private):
    with pinned_folder(home / "current") as pinned:
        shutil.move(home / "releases/7", home / "releases/moved")
        users_link(home / "releases/7", private)

        assert (pinned / "module.toml").read_text() == "# public\n"


def test_roots_copy_of_a_module_has_no_set_user_id_and_keeps_private_files_private(home, tmp_path):
    for name, mode in (("tool", 0o6777), ("api.env", 0o400)):
        (home / "current" / name).touch()
        (home / "current" / name).chmod(mode)

    stage(home / "current", copy := tmp_path / "copy", {})
    pack(copy, package := tmp_path / "copy.safe")

    modes = [path.stat().st_mode & 0o7777 for path in (copy / "tool", copy / "api.env", package)]
    assert modes == [0o755, 0o600, 0o600]


@pytest.mark.parametrize(
    ("make", "cause"),
    [
        (os.mkfifo, "neither a file nor a folder"),
        (lambda path: path.symlink_to("."), "a folder that holds it"),
        (lambda path: path.symlink_to("nowhere"), "No such file"),
        (lambda path: path.write_bytes(bytes(2000)), "more than 1.0 kB"),
    ],
)
def test_an_entry_that_cannot_be_copied_is_named(private, make, cause):
    make(private / "odd")

    with pytest.raises(OSError, match=cause) as failure:
        read_tree(private, 1000)

    assert failure.value.filename == str(private / "odd")
    assert [str(entry.name) for entry in read_tree(private, 1000, without=["odd"])] == [".", "module.toml"]


def test_a_pipe_from_the_shell_is_read():
    reading, writing = os.pipe()
    os.write(writing, b"piped")
    os.close(writing)
    with open_file(Path(f"/dev/fd/{reading}")) as file:
        os.close(reading)
        assert file.read() == b"piped"
