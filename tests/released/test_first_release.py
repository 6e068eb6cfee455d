# SPDX-License-Identifier: Apache-2.0
"""Files that the code of commit a8d736c1 has written open whole. `tests/mirror/test_first_release.py` runs its mirrors.

In the recording, node 1 went on alone after node 2 was stopped, and was then stopped itself. A witness was the arbiter.
"""

from __future__ import annotations

import asyncio
import errno
import json
import shutil
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.cluster.engine.settings.key_file import read_key_file
from farmd.cluster.node_tls.keys import Keys
from farmd.config.farm import reader as farm_reader
from farmd.config.mirror import reader
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.runtime.events import EventLog
from farmd.host.launch import PlainProcesses
from farmd.mirror.datapath.replica_state import read_record
from farmd.model.mirror.arbiter import decode_register
from farmd.registers.voter import VoterAsk
from farmd.registers.voter_disk import ALONE, VoterDisk
from tests.released import recordings


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory):
    return recordings.unpack("a8d736c1", tmp_path_factory.mktemp("recorded"), "--exclude=journal")


@pytest.fixture
def first(unpacked, tmp_path):
    return shutil.copytree(unpacked, tmp_path / "first")


@pytest.fixture
def folder(first):
    return first / "node1/state/db"


@pytest.fixture
def status(first):
    """What node 1 said last."""
    return json.loads((first / "status.json").read_text())


def test_farmd_lists_the_mirror_with_all_its_settings(folder):
    settings = json.loads((folder / "mirror.json").read_text())

    listed = asyncio.run(Mirrors(folder.parent, PlainProcesses(), lambda *_: None).show()).data

    assert [(one["name"], one["role"], one["mirror"]) for one in listed] == [("db", "stopped", settings["mirror"])]
    now = reader.as_data(reader.load(folder))
    for directory in now["directories"]:
        assert directory.pop("created_with") == ""
    assert {key: now[key] for key in settings} == settings
    assert json.loads((folder / "mirror.json.migrated").read_text()) == settings


@pytest.mark.parametrize(("owner", "step"), [(reader, "replace_file"), (Path, "rename")])
def test_a_migration_that_was_interrupted_loses_nothing(folder, monkeypatch, owner, step, status):
    def power_cut(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patched.setattr(owner, step, power_cut)
        reader.load(folder)

    assert reader.mirror_names(folder.parent) == ["db"]
    assert reader.load(folder).mirror == status["mirror"]


def test_a_full_disk_is_named_and_the_old_file_stays(folder, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(reader, "replace_file", full)

    with pytest.raises(ConfigError, match=r"mirror\.json: .*No space left on device\. Make room"):
        reader.load(folder)
    assert (folder / "mirror.json").exists()


@pytest.mark.parametrize("text", ["", "[]", '{"name": "db"}', '{"directories": [1]}'])
def test_damaged_settings_are_named_and_stay(folder, text):
    (folder / "mirror.json").write_text(text)

    with pytest.raises(ConfigError, match=r"mirror\.json: it cannot be converted"):
        reader.load(folder)
    assert (folder / "mirror.json").read_text() == text
    assert not (folder / "mirror.toml").exists()


def test_the_records_keep_their_history_and_neither_node_looks_restored(first, status):
    one, two = (read_record(first / node / "state/db/record") for node in ("node1", "node2"))
    history = [entry["generation"] for entry in status["history"]]

    assert [str(entry.generation) for entry in one.history] == history
    assert [str(record.generation) for record in (two, one)] == history
    assert (one.consistent, one.peer_stale, two.consistent) == (True, True, True)
    assert (one.tally, two.tally) == (0, 0)


def test_the_witness_keeps_its_register_and_never_goes_back_to_it(first, status):
    name, old = status["mirror"], first / "witness" / status["mirror"]
    disk = VoterDisk(first / "witness", ALONE)

    disk.migrate()

    cell = disk.answer(VoterAsk(name)).cell
    assert str(decode_register(bytes.fromhex(name), cell.value).generation) == status["generation"]
    disk.answer(VoterAsk(name, ALONE.founded(), cell.promised._replace(counter=9), b"newer"))
    old.with_suffix(".migrated").rename(old)
    disk.migrate()
    assert disk.answer(VoterAsk(name)).cell.value == b"newer"


@pytest.mark.parametrize("node", [1, 2])
def test_the_keys_of_the_mirror_are_accepted(first, node):
    keys = Keys(first / f"keys/node-{node}")

    keys.check(node)

    assert keys.names() == [f"mirror-node-{node}"]


def test_the_files_of_a_farm_open(first):
    config = farm_reader.load(first / "farm/examples/farm.toml", host_name="node1")
    events = EventLog(first / "farm/state")
    events.close()

    assert len(config.members) == 3
    assert read_key_file(first / "farm/farm.key").render().split()[-1] in (first / "farm/farm.key").read_text()
    assert [event["type"] for event in events.since(0, 10)] == ["view.started", "member.drained"]
