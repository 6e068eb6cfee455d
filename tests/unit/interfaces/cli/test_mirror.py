# SPDX-License-Identifier: Apache-2.0
"""`farmctl mirror`: what it writes, what it refuses, and with which exit code; no node runs."""

from __future__ import annotations

import asyncio
import json
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import BadRequest
from farmd.base.findings.catalogue.health import MIRRORS_NOT_IN_SYNC, VERIFY_FOUND_DIFFERENCES
from farmd.base.findings.catalogue.member_commands import NOT_IN_A_CLUSTER, TIEBREAKER_UNSAFE
from farmd.base.findings.catalogue.mirror_settings import DIRECTORIES_OVERLAP
from farmd.client import Client
from farmd.config.mirror.reader import FILE, load, parse_size, save_started_config
from farmd.daemon.mirrors.manager import Mirrors
from farmd.host.launch import PlainProcesses
from farmd.interfaces.cli.mirror.render import mirror_summary, next_steps
from farmd.interfaces.doctor import ask_farm
from farmd.interfaces.doctor.farm import mirror as judge_mirror
from farmd.mirror.datapath.directories import namespace_warnings
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.kernel_mounts import top
from farmd.mirror.datapath.removal import remove
from farmd.mirror.datapath.replica_state import BEFORE, SNAPSHOT, UNTRUSTED, VERIFY_FINDING, check_removal
from farmd.mirror.protocol.record import MirrorRecord, encode_slot
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.generation import Generation
from farmd.registers.files import FolderStore
from tests.unit.interfaces.cli.failing import fails


@pytest.fixture(autouse=True)
def _status_with_mirrors(farm, monkeypatch):
    """The stand-in for farmd has no modules, and lists the mirrors that the test creates."""
    plain_status = farm.backend.status

    async def status():
        shown = await Mirrors(farm.mirrors, PlainProcesses(), Mock()).show()
        return await plain_status() | {"mirrors": shown.data}

    monkeypatch.setattr(farm.backend, "status", status)
    monkeypatch.setattr(Client, "modules", Mock(side_effect=NOT_IN_A_CLUSTER.error()))


def _create(folder: Path, *more: str) -> list[str]:
    (folder / "data").mkdir(exist_ok=True)
    place = ["--directory", str(folder / "data"), "--number", "1", "--no-tls"]
    return ["mirror", "create", "db", *place, "--listen", "192.0.2.1:7800", "--peer", "192.0.2.2:7800", *more]


@pytest.mark.parametrize("more", [(), ("--id", "ab" * 16)], ids=["first node", "second node"])
def test_create_says_that_the_first_promotion_follows_the_start(ctl, tmp_path, more):
    out = ctl(*_create(tmp_path, *more)).out
    commands = [line.strip() for line in out.splitlines() if line.startswith("  farmctl ")]
    assert commands[-2:] == ["farmctl mirror start db", "farmctl node promote db --accept first"]


def test_what_is_created_is_in_the_file(ctl, tmp_path):
    words = _create(tmp_path, "--exclude", "*.tmp", "--exclude", "/cache", "--json")
    out = ctl(*words).out
    config = load(tmp_path / "mirrors/db")
    assert config.exclude == ("*.tmp", "/cache")
    assert not config.directories[0].own_mount
    assert json.loads(out)["data"]["directories"][0]["exclude"] == ["*.tmp", "/cache"]


@pytest.mark.parametrize(
    "more",
    [
        (),
        ("--exclude", "*.tmp", "--exclude", "/a b", "--ack", "barrier", "--arbiter", "file:/shared/db"),
        ("--directory", "wal={wal}", "--exclude", "wal:*.tmp", "--exclude", "/cache"),
    ],
)
def test_what_create_says_for_the_other_node_is_right(ctl, tmp_path, more):
    (tmp_path / "w al").mkdir()
    words = [word.format(wal=tmp_path / "w al") for word in more]
    out = ctl(*_create(tmp_path, *words)).out
    program, *words = shlex.split(out.splitlines()[1])
    assert program == "farmctl"
    one = load(tmp_path / "mirrors/db")
    (tmp_path / "mirrors/db/mirror.toml").unlink()  # The other node has none yet.
    ctl(*words)
    two = load(tmp_path / "mirrors/db")
    assert two == replace(one, node=2, listen=one.peer, peer=one.listen)


@pytest.mark.parametrize(
    ("more", "code", "said"),
    [
        (("--exclude", "a/../b"), 2, "name nothing below"),
        (("--exclude", "*"), 2, "everything"),
        (("--image", "5X"), 2, "not a size"),
        (("--image", "1M"), 2, "at least 16 MiB"),
        (("--image", "32M", "--exclude", "x"), 2, "nothing can be excluded"),
        (("--ack", "later"), 2, "strict, barrier, async"),
        (("--arbiter", "me"), 2, "names no store"),
    ],
)
def test_an_error_is_reported_and_changes_nothing(ctl, tmp_path, more, code, said):
    assert said in ctl(*_create(tmp_path, *more), code=code).err
    assert not (tmp_path / "mirrors").exists()
    assert list((tmp_path / "data").iterdir()) == []


@pytest.mark.parametrize(("prefix", "name"), [("wal=", "wal"), ("", "data")])
def test_an_exclusion_may_name_the_only_directory(ctl, tmp_path, prefix, name):
    words = _create(tmp_path, "--exclude", f"{name}:*.tmp", "--exclude", "other:x")
    words[words.index("--directory") + 1] = f"{prefix}{tmp_path}/data"
    ctl(*words)
    assert load(tmp_path / "mirrors/db").exclude == ("*.tmp", "other:x")


def test_several_directories_are_named_and_have_their_own_exclusions(ctl, tmp_path):
    for name in ("pg_wal", "archive"):
        (tmp_path / name).mkdir()
    more = ["--directory", f"wal={tmp_path}/pg_wal", "--directory", str(tmp_path / "archive")]
    more += ["--exclude", "*.tmp", "--exclude", "wal:/cache", "--exclude", "other:x"]
    ctl(*_create(tmp_path, *more))
    config = load(tmp_path / "mirrors/db")
    assert [(each.name, Path(each.path).name) for each in config.directories] == [
        ("data", "data"),
        ("wal", "pg_wal"),
        ("archive", "archive"),
    ]
    assert [each.exclude for each in config.directories] == [
        ("*.tmp", "other:x"),
        ("*.tmp", "/cache", "other:x"),
        ("*.tmp", "other:x"),
    ]
    out = ctl("status", "--verbose").out
    assert "as data" in out
    assert str(tmp_path / "pg_wal") in out
    assert "wal:/cache" in out


@pytest.mark.parametrize(
    ("second", "code", "said"),
    [
        ("data", 2, "is the same"),
        ("link", 2, "is the same"),
        ("data/below", 2, "is below"),
        ("other/data", 2, "has the name 'data' already"),
        ("missing", 4, "no such directory"),
        ("a b", 2, "letters, digits"),
    ],
)
def test_directories_that_cannot_be_together(ctl, tmp_path, second, code, said):
    for name in ("data/below", "other/data", "a b"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "link").symlink_to("data")
    assert said in ctl(*_create(tmp_path, "--directory", str(tmp_path / second)), code=code).err
    assert not (tmp_path / "mirrors").exists()


def test_a_directory_of_another_mirror_is_refused(ctl, tmp_path):
    ctl(*_create(tmp_path))
    words = _create(tmp_path)
    words[words.index("db")] = "other"
    fails(words, 8, DIRECTORIES_OVERLAP, other="db")
    assert not (tmp_path / "mirrors/other").exists()


def test_a_mirror_that_does_not_run_is_shown_and_named(ctl, tmp_path):
    ctl(*_create(tmp_path))
    assert "STOPPED" in ctl("status", "--verbose").out
    out = ctl("status", "db", "--json").out
    assert json.loads(out)["data"]["mirror"]["role"] == "stopped"
    fails(["status", "db", "--check"], 3, MIRRORS_NOT_IN_SYNC)
    verbs = ("demote", "resync", "verify", "diff", "stop")
    for command in (["node", "promote"], ["switchover"], *(["mirror", verb] for verb in verbs)):
        assert "farmctl mirror start db" in ctl(*command, "db", code=6).err, command
        ctl(*command, "other", code=4)


@pytest.mark.parametrize("has_snapshot", [True, False])
def test_a_half_synced_replica_is_not_removed_without_force(ctl, tmp_path, has_snapshot):
    ctl(*_create(tmp_path))
    folder = tmp_path / "mirrors/db"
    (folder / "record").write_bytes(encode_slot(MirrorRecord(bytes(16), NodeId(1), Generation(1, 1)), 0))
    if has_snapshot:
        (folder / SNAPSHOT).touch()
        (folder / "snapshot.sum").touch()  # Of release f4aa1ade: a whole tree, which outlives its mirror.

    error = ctl("mirror", "remove", "db", code=8).err

    assert ("half-synced" in error, "--accept stale" in error) == (True, has_snapshot), error
    warnings = check_removal(load(folder), folder, force=True)
    assert ("half-synced" in warnings, f"{tmp_path}/.data.farmd-snapshot" in warnings) == (True, has_snapshot)
    if has_snapshot:
        (old := tmp_path / ".data.farmd-snapshot").mkdir()
        remove(folder)
        (kept,) = tmp_path.glob(f"{old.name}-*")
        assert f"{kept}," in warnings


def test_a_removal_warns_of_a_replica_that_may_be_old_or_damaged(ctl, tmp_path):
    ctl(*_create(tmp_path))
    folder = tmp_path / "mirrors/db"
    (folder / BEFORE).parent.mkdir()
    whole = MirrorRecord(bytes(16), NodeId(1), Generation(1, 1), consistent=True)

    def warnings(record: MirrorRecord) -> str:
        (folder / "record").write_bytes(encode_slot(record, 0))
        return check_removal(load(folder), folder, force=False)

    assert warnings(replace(whole, was_primary=True)) == ""
    assert "the only current replica" in warnings(replace(whole, peer_stale=True))
    assert "this replica lacks" in warnings(whole)
    assert "this replica lacks" in warnings(replace(whole, peer_stale=True)), "as after a claim that was denied"
    (folder / BEFORE).write_bytes(encode_slot(whole, 0))  # The resync has changed nothing yet.
    assert warnings(replace(whole, consistent=False)) == warnings(whole)
    FlagFile(folder / UNTRUSTED).set()
    assert "files may be damaged" in warnings(whole)
    assert "verify" not in warnings(whole)
    FlagFile(folder / VERIFY_FINDING).set()
    assert "the last verify found differences" in warnings(whole)


def test_a_mirror_with_an_error_in_its_file_hides_no_other(ctl, tmp_path):
    ctl(*_create(tmp_path))
    path = tmp_path / "mirrors/broken/mirror.toml"
    path.parent.mkdir()
    path.write_text('name = "broken"\nnode = 3\n')
    out = ctl("status", "--verbose").out
    assert (str(tmp_path / "data") in out, f"{path}" in out) == (True, True), out
    assert ("node 0" in out, out.count("  directory ")) == (False, 1), out
    assert f"{path}:" in ctl("mirror", "start", "broken", code=9).err


def test_a_directory_without_its_guard_mount_is_named_even_if_the_file_has_an_error(ctl, tmp_path, farm):
    def said() -> list[str]:
        shown = asyncio.run(Mirrors(farm.mirrors, PlainProcesses(), Mock()).show())
        findings = [judge_mirror(each) for each in ask_farm.mirrors(farm.path)]
        return [ctl("status", "--verbose").out, str(shown.problems), str(findings)]

    ctl(*_create(tmp_path))
    assert not any("not guarded" in text for text in said()), "it was never started"
    folder = tmp_path / "mirrors/db"
    (folder / "record").touch()
    save_started_config(folder, load(folder))
    (folder / FILE).write_text("no = [")

    for text in said():
        assert f"{tmp_path}/data is not guarded" in text
    assert f"db  node 1  STOPPED  {folder / FILE}" in said()[0]


@pytest.mark.parametrize(
    ("found", "advice"),
    [
        ((1, 0, 0), "save both versions outside the mirror"),
        ((1, 0, 1), "save both versions outside the mirror"),
        ((0, 1, 0), "shorten paths"),
        ((0, 0, 1), "kept changing"),
    ],
)
def test_verify_advises_a_repair_only_where_it_helps(
    monkeypatch: pytest.MonkeyPatch, found: tuple[int, int, int], advice: str
) -> None:
    differences, errors, changing = found
    result = {"counters": {"errors": errors, "files_changing": changing}, "differences": differences, "disk_errors": 0}
    monkeypatch.setattr("farmd.interfaces.cli.mirror.commands._run_comparison", lambda *_: result)
    assert advice in fails(["mirror", "verify", "db"], 3, VERIFY_FOUND_DIFFERENCES).values["remedy"]


@pytest.mark.parametrize(("here", "there"), [("/keys/node-1", "/keys/node-2"), ("/etc/farmd/db", "/etc/farmd/db")])
def test_the_other_node_is_told_its_own_keys(ctl, tmp_path, here, there):
    ctl(*_create(tmp_path))
    config = replace(load(tmp_path / "mirrors/db"), keys=here)
    assert f"--keys {there} " in next_steps(config, is_first=True)


def test_the_summary_says_what_is_special() -> None:
    data: dict[str, Any] = {
        "name": "db", "node": 1, "role": "primary", "why": "in sync with node 2", "directory": "/srv/db",
        "exclude": [], "image_bytes": 20 << 30, "generation": "3-aa", "encrypted": False, "ack": "strict",
        "peer": {"address": "192.0.2.2:7800", "connected": True}, "lag": {"bytes": 4096}, "arbiter": "operator",
        "dirty": {"bytes": 65536, "files": 2, "more": True}, "resync": None, "last_resync": None, "trouble": "",
        "split": False, "in_sync": True,
    }  # fmt: skip
    assert "behind" not in mirror_summary(data | {"in_sync": False})
    assert "not known yet" in mirror_summary(data | {"dirty": {"bytes": 0, "files": 0, "more": True}})
    sent = data | {"last_resync": {"names": 1, "bytes_moved": 1, "seconds": 1}}
    roles = ("primary", "target", "secondary")
    assert ["last resync" in mirror_summary(sent | {"role": role}) for role in roles] == [True, False, False]
    assert "on the primary shows how far" in mirror_summary(sent | {"role": "target"})
    text = mirror_summary(data)
    for part in ("PRIMARY", "an image of 21.5 GB", "not encrypted", "4.1 kB behind", "at least 65.5 kB in 2 files"):
        assert part in text
    assert "*.tmp" in mirror_summary(data | {"exclude": ["*.tmp"]})
    work = {"what": "verify", "phase": "contents", "share": 0.5, "bytes_sent": 0, "eta_s": None}
    slow = {"rate_bytes_s": 12_000_000, "why": "writes take 3.1 times as long as without this work"}
    assert "12.0 MB/s at most: writes take 3.1 times" in mirror_summary(data | {"resync": work, "pace": slow})
    fast = {"rate_bytes_s": 0, "why": "nobody writes"}
    assert "no limit: nobody writes" in mirror_summary(data | {"resync": work, "pace": fast})


def test_a_mount_that_is_not_seen_from_here_is_reported(tmp_path: Path) -> None:
    assert namespace_warnings({}) == []
    assert namespace_warnings({"/proc": top(Path("/proc")).device}) == []
    (text,) = namespace_warnings({str(tmp_path): "0:1"})
    assert str(tmp_path) in text
    assert "another mount namespace" in text


@pytest.mark.parametrize(("text", "wanted"), [("512M", 512 << 20), ("20G", 20 << 30), ("2TiB", 2 << 40), ("7", 7)])
def test_sizes(text: str, wanted: int) -> None:
    assert parse_size(text) == wanted
    with pytest.raises(BadRequest):
        parse_size(text + "!")


@pytest.mark.parametrize(("verb", "is_offered"), [("resync", True), ("start", False)])
def test_help_offers_node_only_where_it_works(ctl, verb, is_offered):
    assert ("--node" in ctl("mirror", verb, "--help").out) == is_offered


def test_create_refuses_a_store_that_ignores_conditions(ctl, tmp_path, monkeypatch):
    words = _create(tmp_path, "--arbiter", "https://store.example/votes")
    monkeypatch.setattr("farmd.daemon.runtime.store_check.DEFAULT_CONFIG", tmp_path / "farm.toml")
    monkeypatch.setattr("farmd.daemon.runtime.store_check.open_store", lambda *_: Mock())  # It makes every swap.
    fails(words, 8, TIEBREAKER_UNSAFE)
    assert not (tmp_path / "mirrors/db").exists()

    monkeypatch.setattr("farmd.daemon.runtime.store_check.open_store", lambda *_: FolderStore(tmp_path))
    ctl(*words)


def test_create_on_the_second_node_names_what_its_start_may_replace(ctl, tmp_path):
    out = ctl(*_create(tmp_path, "--id", "ab" * 16)).out
    assert out.index(f"{tmp_path / 'data'} now is then set aside") < out.index("farmctl mirror start")


@pytest.mark.parametrize(("line", "code"), [("status -v", 0), ("status db", 0), ("switchover db", 6)])
def test_status_and_switchover_warn_of_data_outside_of_the_mirror(ctl, tmp_path, monkeypatch, line, code):
    ctl(*_create(tmp_path))
    found = AsyncMock(side_effect=lambda status, _: {**status, "outside": ["/srv/wal"]})
    monkeypatch.setattr("farmd.daemon.mirrors.symlinks.OutsideData.added_to", found)
    assert "mirror db has a link to /srv/wal" in ctl(*line.split(), code=code).err
