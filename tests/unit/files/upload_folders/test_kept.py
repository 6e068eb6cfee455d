# SPDX-License-Identifier: Apache-2.0
"""The versions that Syncthing has set aside: their names, their end, and their way back."""

from pathlib import Path

import pytest

from farmd.control.operations.deleted_uploads.undelete import oldest_versions
from farmd.files.upload_folders import kept
from farmd.model.upload_folders import KEPT_DAYS

NOON_S = 1798804800
NOON, ONE = "20270101-120000", "20270101-130000"


@pytest.fixture
def media(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "media").mkdir()
    return tmp_path / "media"


def keep(name):
    (path := Path("kept", name)).parent.mkdir(parents=True, exist_ok=True)
    path.write_text(name)


@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("a/b.tar.gz", f"a/b.tar~{NOON}.gz"),
        ("a.d/plain", f"a.d/plain~{NOON}"),
        (".htaccess", f"~{NOON}.htaccess"),
        (f"x~{ONE}.jpg", f"x~{ONE}~{NOON}.jpg"),
        (f"x.y~{ONE}", f"x~{NOON}.y~{ONE}"),
    ],
)
def test_a_version_comes_back_under_its_name(media, name, version):
    keep(version)
    assert kept.list_kept(media, NOON_S, "", "")["files"] == [
        {"name": name, "kept_at": NOON_S, "is_missing": True, "is_same": False}
    ]
    assert kept.bring_back(media, {name: NOON_S}, {}.get) == {"restored": 1, "failures": []}
    assert (media / name).read_text() == version


def test_only_the_oldest_version_of_the_time_and_the_place_is_listed(media):
    for version in (f"a/b~{NOON}", f"a/b~{ONE}", f"ab/c~{ONE}"):
        keep(version)
    times = [
        [file["kept_at"] for file in kept.list_kept(media, since_s, "a", "")["files"]] for since_s in (0, NOON_S + 1)
    ]
    assert times == [[NOON_S], [NOON_S + 3600]]


def test_a_directory_comes_back_with_its_permissions_or_else_closed(media):
    keep(f"a/b/c~{NOON}")
    kept.bring_back(media, {"a/b/c": NOON_S}, {"a": 0o775}.get)
    assert [(media / name).stat().st_mode & 0o777 for name in ("a", "a/b")] == [0o775, 0o700]


def test_a_name_outside_the_folder_or_without_a_version_changes_nothing(media):
    keep(f"../escape~{NOON}")
    outcome = kept.bring_back(media, {"../escape": NOON_S, "/etc/x": NOON_S, "new/none": NOON_S}, {}.get)
    assert (outcome["restored"], len(outcome["failures"]), list(media.iterdir())) == (0, 3, [])


def test_a_version_ends_by_when_it_was_set_aside(media):
    keep(f"old/a~{NOON}")
    keep(f"b~{ONE}")
    kept.delete_expired(NOON_S + KEPT_DAYS * 86400 + 1)
    assert [path.name for path in Path("kept").iterdir()] == [f"b~{ONE}"]


def test_each_file_keeps_its_newest_versions(media):
    for minute in range(kept.MOST_VERSIONS + 1):
        keep(f"a~20270101-{12 + minute // 60}{minute % 60:02}00.jpg")
    keep(f"*~{NOON}.jpg")
    kept.delete_expired(NOON_S)
    oldest = {file["name"]: file["kept_at"] for file in kept.list_kept(media, 0, "", "")["files"]}
    assert oldest == {"*.jpg": NOON_S, "a.jpg": NOON_S + 60}


def test_the_node_with_the_oldest_version_restores_it():
    first, second = ({"name": "a", "kept_at": at_s, "is_missing": False} for at_s in (1, 2))
    assert oldest_versions({"node1": [second], "node2": [first], "node3": []}) == [("node2", first)]
