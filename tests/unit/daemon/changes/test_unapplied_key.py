# SPDX-License-Identifier: Apache-2.0
"""Which farm.key a farmd starts with, if the file has changed since it last came up."""

from __future__ import annotations

import stat
from dataclasses import replace
from pathlib import Path

import pytest

from farmd.cluster.engine.config_store import ConfigStore, KeyedConfig
from farmd.config.farm.keyring import KeyRing
from farmd.control.revisions import folder
from farmd.control.revisions.revision import Revision
from farmd.daemon.changes.startup import load_at_start
from tests.unit.alone import write_farm

NEW = KeyRing.new()


def came_up(home: Path, peers: tuple[str, ...] = ("10.77.0.12",)) -> KeyedConfig:
    before = KeyedConfig.load(write_farm(home, peers=peers))
    ConfigStore(before.config.state_dir).keep(before)
    folder.note_used(before.config)
    return before


def start_with(home: Path, ring: KeyRing, *, as_ordered: bool = False) -> tuple[KeyRing, str]:
    (home / "farm.key").write_text(ring.render())
    if as_ordered:
        files = folder.snapshot(KeyedConfig.load(home / "farm.toml").config)
        assert files is not None
        folder.archive_of(home / "farm.toml").store_checked(files)
    newest, _, told = load_at_start(home / "farm.toml", as_ordered=as_ordered)
    return newest.ring, told


@pytest.mark.parametrize("has_same_hash_key", [False, True])
def test_a_key_that_the_others_do_not_know_is_put_aside(tmp_path: Path, has_same_hash_key: bool) -> None:
    """Or each of two servers of the profile `available` would answer every client."""
    before, kept = came_up(tmp_path), tmp_path / "farm.key.edited"
    wrong = replace(NEW, hash_key=before.ring.hash_key) if has_same_hash_key else NEW

    ring, told = start_with(tmp_path, wrong)

    assert ring == before.ring
    assert "farmctl node reload" in told
    assert told.endswith(f"the edited farm.key is kept as {kept}")
    assert (kept.read_text(), stat.S_IMODE(kept.stat().st_mode)) == (wrong.render(), 0o600)
    assert not (tmp_path / folder.EDITED).exists()


def test_a_further_key_is_taken(tmp_path: Path) -> None:
    ring = came_up(tmp_path).ring
    more = replace(ring, keys={**ring.keys, 2: NEW.keys[1]})
    assert start_with(tmp_path, more) == (more, "")


def test_the_only_server_takes_any_key(tmp_path: Path) -> None:
    came_up(tmp_path, peers=())
    assert start_with(tmp_path, NEW) == (NEW, "")


def test_a_reload_hands_a_server_another_key(tmp_path: Path) -> None:
    came_up(tmp_path)
    assert start_with(tmp_path, NEW, as_ordered=True) == (NEW, "")


def test_a_reloaded_key_that_waits_for_a_view_outlasts_a_restart(tmp_path: Path) -> None:
    config = came_up(tmp_path).config
    ConfigStore(config.state_dir).keep(KeyedConfig(config, NEW))
    assert start_with(tmp_path, NEW) == (NEW, "")


def test_the_key_of_the_newest_revision_is_taken_also_beside_a_harmless_edit(tmp_path: Path) -> None:
    """`apply`, `join` and `restore` bring a key in this way."""
    config = came_up(tmp_path).config
    files = replace(folder.read(config), keys={"farm.key": NEW.render()})
    revision, archive = Revision(1, "2026-01-01T00:00:00.000Z", "ops", "a test", files), folder.archive_of(config.path)
    archive.add(revision)
    archive.set_installed(revision)
    config.path.write_text(f"{config.path.read_text()}# a remark\n")
    assert start_with(tmp_path, NEW) == (NEW, "")


def test_a_server_that_has_left_takes_any_key(tmp_path: Path) -> None:
    folder.archive_of(came_up(tmp_path).config.path).record_left()
    assert start_with(tmp_path, NEW) == (NEW, "")


@pytest.mark.parametrize("as_ordered", [False, True])
def test_an_edit_while_the_files_are_loaded_is_never_taken_for_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, as_ordered: bool
) -> None:
    """Or farmd would note the error as what it came up with, and could not start the next time."""
    config = came_up(tmp_path).config
    good, load = folder.snapshot(config), KeyedConfig.load
    assert good is not None
    folder.archive_of(config.path).store_checked(good)

    def load_and_edit(path: Path) -> KeyedConfig:
        monkeypatch.undo()
        loaded = load(path)
        path.write_text(path.read_text().replace("[farm]\n", '[farm]\nprofile = "wrong"\n'))
        return loaded

    monkeypatch.setattr(KeyedConfig, "load", load_and_edit)
    _, files, _ = load_at_start(config.path, as_ordered=as_ordered)

    assert files is not None
    assert "wrong" not in files.farm_toml
    assert "wrong" in (tmp_path / folder.EDITED).read_text()


def test_an_emptied_farm_toml_is_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An empty file names no `state_dir`, so this holds only for the default one."""
    before = came_up(tmp_path)
    monkeypatch.setattr(folder, "DEFAULT_STATE_DIR", before.config.state_dir)
    before.config.path.write_text("")
    assert "has restored" in start_with(tmp_path, before.ring)[1]
    assert KeyedConfig.load(before.config.path).id == before.id
