# SPDX-License-Identifier: Apache-2.0
"""An export over a folder that has one already."""

import os
import resource
from dataclasses import replace
from pathlib import Path

import pytest

from farmd.base.errors import FarmError
from farmd.control.operations.apply.cluster_folder import InForce, export
from farmd.control.revisions.files import ClusterFiles, StoredFile
from tests.unit import farms

BEFORE = {
    "farm.toml": "# old\n",
    "modules/README.md": "Ours.",
    "modules/db/template.toml": "old",
    "modules/legacy.safe": "old",
}
MODULE = "# new\n" * 1000
NOW = InForce(
    1, farms.config(), ClusterFiles('[farm]\nname = "web"\n', {}, {"db/module.toml": StoredFile(MODULE.encode())})
)


@pytest.fixture
def folder(tmp_path):
    for name, text in BEFORE.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def files_in(folder: Path):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def test_it_sets_aside_what_it_replaces_and_leaves_other_files(folder):
    kept = export(NOW, folder, replaces=True)

    expected = {"farm.toml": NOW.files.farm_toml, "modules/README.md": "Ours.", "modules/db/module.toml": MODULE}
    aside = {name: text for name, text in BEFORE.items() if "README" not in name} | {".gitignore": "*\n"}
    assert files_in(folder) == expected | {f"{kept.name}/{name}": text for name, text in aside.items()}
    assert kept.stat().st_mode & 0o777 == 0o700


def test_a_second_export_sets_aside_only_a_module_that_a_person_has_touched(folder):
    export(NOW, folder, replaces=True)
    assert export(NOW, folder, replaces=True) is None
    (folder / "modules/db/notes.txt").write_text("Not applied yet.")

    kept = export(NOW, folder, replaces=True)

    assert files_in(kept / "modules") == {"db/module.toml": MODULE, "db/notes.txt": "Not applied yet."}
    assert not (kept / "farm.toml").exists()


def test_a_write_that_fails_leaves_the_folder_as_it_was(folder):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(MODULE) // 2, limits[1]))
    try:
        with pytest.raises(FarmError) as failure:
            export(NOW, folder, replaces=True)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert (failure.value.finding, files_in(folder)) == ("file-unwritable", BEFORE)


def test_no_other_user_can_read_what_was_exported(folder):
    (folder / "farm.toml").chmod(0o644)
    modules = {"db/api.env": StoredFile(b"secret"), "db/bin/start": StoredFile(b"secret", is_program=True)}

    export(replace(NOW, files=replace(NOW.files, modules=modules)), folder, replaces=True)

    names = ("farm.toml", "modules/db/api.env", "modules/db/bin/start", "modules/db")
    assert [(folder / name).stat().st_mode & 0o777 for name in names] == [0o600, 0o600, 0o700, 0o700]


@pytest.mark.root
@pytest.mark.parametrize("name", ["cluster", "cluster/modules"])
def test_a_users_link_does_not_choose_which_of_roots_folders_is_replaced(folder, tmp_path_factory, name):
    home = tmp_path_factory.mktemp("home")
    (link := home / name).parent.mkdir(exist_ok=True)
    link.symlink_to(folder)
    os.lchown(link, 65534, 65534)

    with pytest.raises(FarmError, match="chown -h root"):
        export(NOW, home / "cluster", replaces=True)

    assert files_in(folder) == BEFORE
