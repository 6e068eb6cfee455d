# SPDX-License-Identifier: Apache-2.0
"""Files from before a standby's move do not move it back."""

import tomllib

import pytest

from farmd.base.findings.catalogue.spares import ONLY_STANDBY_DIFFERS
from farmd.config.farm import reader
from farmd.control.operations.apply.cluster_folder import InForce, stage_folder
from farmd.control.revisions.files import ClusterFiles, StoredFile
from farmd.control.revisions.folder import write_modules
from farmd.daemon.changes.edits import rolled_back_files
from tests.raising import raises_kind

FARM = '[farm]\nname = "web"\n' + "".join(
    f'[[member]]\nname = "node{n + 1}"\nnumber = {n}\naddresses = ["192.0.2.{n + 1}"]\n' for n in range(3)
)
BEFORE = """\
mode = "mirror"
nodes = ["node1", "node2"]
default_primary = "node2"
services = ["db"]
directories = ["/srv/db"]
[[vip]]
address = "192.0.2.100"
[[rule]]
port = 5432
"""
MOVED = BEFORE.replace("node2", "node3")
EDIT = 'ack = "barrier"\n'


def files(text):
    return ClusterFiles(FARM, {}, {"db/module.toml": StoredFile(text.encode())})


def module_of(cluster_files):
    return tomllib.loads(cluster_files.modules["db/module.toml"].data.decode())


def test_a_rollback_undoes_an_earlier_edit_and_keeps_the_standby():
    restored, _ = rolled_back_files(1, files(BEFORE), files(EDIT + MOVED))
    assert restored == files(MOVED)


def test_a_move_alone_cannot_be_rolled_back():
    with raises_kind(ONLY_STANDBY_DIFFERS):
        rolled_back_files(1, files(BEFORE), files(MOVED))


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("module.toml", BEFORE, MOVED),
        ("module.toml", EDIT + BEFORE, EDIT + MOVED),
        ("template.toml", 'template = "postgresql"\nvip = "192.0.2.100"\nnodes = ["node1", "node2"]\n', MOVED),
    ],
)
def test_a_folder_with_the_old_pair_keeps_the_standby_and_says_so(tmp_path, name, text, expected):
    etc, folder, staging = (tmp_path / part for part in ("etc", "folder", "staging"))
    for path in (etc, folder / "modules/db", staging):
        path.mkdir(parents=True)
    (etc / "farm.toml").write_text(f'{FARM}[node]\nname = "node1"\n')
    write_modules(files(MOVED).modules, etc)
    (folder / "modules/db" / name).write_text(text)

    now = InForce(2, reader.load(etc / "farm.toml"), files(MOVED))
    staged = stage_folder(folder, now, staging, None, prunes=False)

    assert module_of(staged.files) == tomllib.loads(expected)
    assert any("node3" in remark for remark in staged.remarks)
