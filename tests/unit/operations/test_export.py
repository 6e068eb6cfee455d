# SPDX-License-Identifier: Apache-2.0
"""An export over a folder that has one already."""

import resource
from pathlib import Path

import pytest

from farmd.base.errors import FarmError
from farmd.operations.cluster_folder import InForce, export
from farmd.revisions.files import ClusterFiles, StoredFile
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


def test_it_replaces_the_modules_and_keeps_other_files(folder):
    export(NOW, folder, replaces=True)

    expected = {"farm.toml": NOW.files.farm_toml, "modules/README.md": "Ours.", "modules/db/module.toml": MODULE}
    assert files_in(folder) == expected


def test_a_write_that_fails_leaves_the_folder_as_it_was(folder):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(MODULE) // 2, limits[1]))
    try:
        with pytest.raises(FarmError) as failure:
            export(NOW, folder, replaces=True)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert (failure.value.finding, files_in(folder)) == ("file-unwritable", BEFORE)
