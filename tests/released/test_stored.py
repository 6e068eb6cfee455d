# SPDX-License-Identifier: Apache-2.0
"""What real servers of each release have stored opens whole: see `recordings`."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from ipaddress import ip_address

import pytest

from farmd.cluster.engine.config_store import ConfigStore, KeyedConfig
from farmd.cluster.node_tls.keys import Keys
from farmd.config.mirror import reader as mirror_reader
from farmd.control.access import accounts
from farmd.control.joining import founding
from farmd.control.revisions import folder as cluster_folder
from farmd.control.revisions.archive import RevisionArchive
from farmd.daemon.runtime.events import EventLog
from farmd.files.shared_paths.version_store import unpacked_store
from farmd.files.shared_paths.version_store.store import PathStore, VersionLedger
from farmd.interfaces.cli.cluster import backup
from farmd.interfaces.cli.main import run
from farmd.mirror.activitylog import journal_file
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.replica_state import MUST_COMPARE_ALL, UNTRUSTED, read_record
from farmd.mirror.node.local.journal import NodeJournal
from farmd.model.mirror.arbiter import decode_register
from farmd.registers.voter import VoterAsk
from farmd.registers.voter_disk import VoterDisk
from tests.released import recordings


@pytest.fixture(scope="module")
def said(recorded):
    """What node1 answered just before its files were copied, by path."""
    return {path: answer["data"] for path, answer in recordings.answers(recorded, "database")["node1"].items()}


@pytest.fixture(scope="module")
def state(recorded):
    return recorded / "node1/var/lib/farmd"


@pytest.fixture(scope="module")
def loaded(recorded):
    return KeyedConfig.load(recorded / "node1/etc/farmd/farm.toml")


def test_the_configuration_is_the_same_one_for_the_protocol(loaded, state, said):
    """With another id, an upgraded node would not get into the view of the others."""
    store = ConfigStore(state)

    assert [module.name for module in loaded.config.modules] == ["db"]
    assert loaded.id == store.in_force()
    assert store.find(loaded.id, loaded.config) is not None
    assert f"{loaded.id:016x}" == said["/v1/status"]["config_hash"]
    assert store.voter_set() == (state / "voters").read_text()


def test_all_revisions_are_there_and_the_files_are_the_newest(loaded, state, said):
    archive = RevisionArchive(state)

    found = archive.summaries()

    released = said["/v1/configuration/revisions"]["revisions"]
    assert [{key: one[key] for key in old} for one, old in zip(found, released, strict=True)] == released
    assert archive.used().farm_toml == loaded.config.path.read_text()
    assert archive.newest().revision.files == cluster_folder.read(loaded.config)


def test_the_accounts_are_there(state, said):
    found = accounts.parse((state / "accounts.json").read_text())

    assert {name: one.role for name, one in found.items()} == {
        one["name"]: one["role"] for one in said["/v1/users"]["users"]
    }


def test_the_events_are_there(state, said, tmp_path):
    shutil.copy(state / "events.jsonl", tmp_path)
    events = EventLog(tmp_path)
    events.close()

    released = said["/v1/events?limit=1000"]["events"]
    assert events.since(0, len(released)) == released


@pytest.mark.parametrize("node", ["node1", "node2"])
def test_the_mirror_needs_no_resync(recorded, node):
    state = recorded / node / "var/lib/farmd"
    folder, status = state / "mirrors/db", recordings.answers(recorded, "database")[node]["/v1/mirrors/db"]["data"]

    config, record = mirror_reader.load(folder), read_record(folder / "record")

    assert mirror_reader.as_text(config) == (folder / "mirror.toml").read_text()
    assert [each.path for each in config.directories] == [each["path"] for each in status["directories"]]
    assert record.consistent
    assert [str(entry.generation) for entry in record.history] == [one["generation"] for one in status["history"]]
    journal = NodeJournal(folder, record.mirror, config.exclude)
    assert not journal_file.load(journal.path, journal.owner).everything
    assert not any(FlagFile(folder / flag).is_set for flag in (MUST_COMPARE_ALL, UNTRUSTED))
    Keys(state / "mirror-keys" / f"node-{config.node}").check(config.node)


def test_a_voter_still_has_the_register(recorded, said):
    name = said["/v1/mirrors/db"]["mirror"]
    disks = [VoterDisk(recorded / node / "var/lib/farmd/registers") for node in ("node1", "node2")]

    newest = max((disk.answer(VoterAsk(name)).cell for disk in disks), key=lambda cell: cell.accepted)

    assert str(decode_register(bytes.fromhex(name), newest.value).generation) == said["/v1/mirrors/db"]["generation"]


def test_a_backup_restores_the_files_of_the_cluster(recorded, loaded, state, tmp_path, monkeypatch, capsys):
    """No unit is started here: `tests/servers/test_previous.py` restores it on real servers."""
    etc = tmp_path / "etc"
    etc.mkdir()
    (etc / "farm.toml").write_text(f'[node]\nname = "node1"\nstate_dir = "{tmp_path}/state"\n')
    monkeypatch.setattr(founding, "FOLDER", etc)
    monkeypatch.setattr(founding, "check_new", lambda _: None)
    monkeypatch.setattr(founding, "own_addresses", lambda: [ip_address("10.77.0.11")])
    monkeypatch.setattr(backup, "start_units", lambda *_, **__: None)

    code = run(["cluster", "restore", str(recorded / "backup.json")])

    assert code == 0, capsys.readouterr().err
    assert KeyedConfig.load(etc / "farm.toml").id == loaded.id
    assert json.loads((tmp_path / "state/accounts.json").read_text()) == json.loads(
        (state / "accounts.json").read_text()
    )


@pytest.mark.root
@pytest.mark.parametrize("last", ["settled", "committed", "interrupted"])
def test_the_versions_of_a_shared_path_are_there(tmp_path, last):
    """Shared paths came with format 3, which has trees instead of packs."""
    folder = next(
        recordings.unpack(recordings.FORMAT_3, tmp_path).glob("node2/var/lib/farmd/sync/**/ledger.json")
    ).parent
    ledger = VersionLedger(folder)
    store = PathStore(folder, "/srv/site", "seed")
    history = ledger["/srv/site"].history
    if last != "settled":
        (store.folder / "undo" / str(history[-1].at_ns)).rename(store.folder / "pending")
    if last == "interrupted":
        ledger.update({"/srv/site": {"history": history[:-1]}})

    with closing(store.packs):
        store.settle()
        unpacked_store.migrate(ledger, store, "/srv/site")
        store.packs.load()
        record = VersionLedger(folder)["/srv/site"]
        pages = {one.note: store.packs.get(store.manifest(record, one).entry("page").data) for one in record.history}

    assert pages == {"first": b"first\n"} | ({} if last == "interrupted" else {"second": b"second\n"})
    assert [one.name for one in store.folder.iterdir()] == ["1.pack"]


@pytest.mark.parametrize("node", ["node1", "node2"])
@pytest.mark.parametrize("release", [recordings.FORMAT_4, recordings.FORMAT_5, recordings.FORMAT_6])
def test_the_packed_versions_of_a_shared_path_are_there(tmp_path, release, node):
    """`tests/acceptance` rolls back to a version of the latest release."""
    state = recordings.unpack(release, tmp_path) / node / "var/lib/farmd"
    folder = next(state.glob("sync/**/ledger.json")).parent
    record = VersionLedger(folder)["/srv/site"]
    store = PathStore(folder, "/srv/site", json.loads((state / "sync/settings.json").read_text())["seed"])

    with closing(store.packs):
        store.packs.load()
        pages = [store.packs.get(store.manifest(record, version).entry("page").data) for version in record.history]

    assert pages == [b"first\n", b"second\n"]
