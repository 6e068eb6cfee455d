# SPDX-License-Identifier: Apache-2.0
"""`module add` mirrors the settings that a service can rewrite, names the others, and says what it does not know."""

import os

import pytest

from farmd.host import settings_files
from farmd.modules.templates import discovery


@pytest.mark.parametrize(
    ("unit", "is_found"),
    [("shop-server", True), ("shopd.service", True), ("shop", True), ("shop@a", False), ("other", False)],
)
def test_a_folder_is_found_by_the_name_of_its_unit(tmp_path, monkeypatch, unit, is_found):
    monkeypatch.setattr(settings_files, "_ETC", tmp_path)
    (tmp_path / "shop").mkdir()
    assert settings_files.own_folder(unit) == f"{tmp_path}/shop" * is_found


@pytest.mark.root
@pytest.mark.parametrize(("uid", "expected"), [(1, ["redis", "ldap/slapd.d"]), (2, []), (0, [])])
def test_only_a_folder_that_the_service_owns_is_mirrored(tmp_path, uid, expected):
    for name in ("redis", "ldap/slapd.d"):
        (tmp_path / name).mkdir(parents=True)
        os.chown(tmp_path / name, 1, 1)
    places = [f"{tmp_path}/redis", f"{tmp_path}/ldap"]
    notes = []

    found = discovery.settings_to_mirror("shop", uid, places, ["/srv/shop"], notes)

    assert found == [f"{tmp_path}/{name}" for name in expected]
    assert f"{tmp_path}/ldap are compared" in notes[-1]
    assert discovery.settings_to_mirror("shop", uid, places, [f"{places[0]}/main", places[1]], []) == []


def test_each_doubt_about_the_data_gets_a_note():
    assert discovery.data_notes("shop", ["/var/lib/shop/db"], [], ["/var/lib/shop"]) == []
    in_memory, unseen, packaged = discovery.data_notes("shop", ["/dev/shm/shop"], None, ["/var/lib/shop"])
    assert "/dev/shm/shop is on a memory file system" in in_memory
    assert "could not find out which files" in unseen
    assert "whether shop keeps data in /var/lib/shop" in packaged
