# SPDX-License-Identifier: Apache-2.0
"""This server's configuration files: loads them, and installs those of a revision."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import ConfigError, FarmError, Refused
from farmd.cluster.engine.config_store import KeyedConfig
from farmd.config.farm import reader
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.control.revisions import folder
from farmd.control.revisions.archive import RevisionArchive
from farmd.control.revisions.files import FARM_KEY, ClusterFiles, shared, with_own
from farmd.control.revisions.revision import RevisionRank
from farmd.daemon.changes.host_rules import (
    check_attachment,
    check_node_table,
)
from farmd.daemon.runtime.configs import LocalConfigs

_READINGS = 5


def load_files(path: Path) -> tuple[KeyedConfig, ClusterFiles | None]:
    """Load the configuration at `path`, and return it with a snapshot of the files that it came from.

    The snapshot is None if the files cannot be collected. Somebody may edit them meanwhile, so they are read until they
    are the same before and after loading, at most `_READINGS` times. Raises ConfigError.
    """
    files = None
    for _ in range(_READINGS):  # A module may write into its own folder all the time.
        newest = KeyedConfig.load(path)
        before, files = files, folder.snapshot(newest.config)
        if files == before:
            break
    return newest, files


def reloaded_files(
    configs: LocalConfigs, archive: RevisionArchive, files: ClusterFiles | None
) -> dict[RevisionRank, ClusterFiles]:
    """Return the `files` that farmd has loaded, keyed by the rank of the newest revision, if they differ from it.

    The result is empty unless that revision of `archive` is installed and gives another configuration than the newest
    in `configs`. They differ after `farmctl node reload`; once in force, a change based on the revision's files would
    undo that reload.
    """
    archived, loaded = archive.newest(), configs.newest
    if archived is None or not archive.is_installed(archived.revision):
        return {}
    path, applied = loaded.config.path, archived.revision.files
    with suppress(FarmError):
        if files and (files := replace(files, farm_toml=shared(files.farm_toml))) != applied:
            ring = KeyRing.parse(applied.keys[FARM_KEY], path)
            if KeyedConfig(folder.check(applied, path), ring).id != loaded.id:
                return {archived.revision.rank: files}
    return {}


def after_undo(config: FarmConfig) -> FarmConfig | None:
    """Return the configuration that the timed undo of the newest revision would bring.

    Returns None if no undo is pending, or this node cannot tell its result.
    """
    archive = RevisionArchive(config.state_dir)
    newest = archive.newest()
    if newest is not None and newest.revision.confirm_s and (before := archive.before(newest.revision)):
        with suppress(FarmError):
            return parse_for_this_node(newest.revision.taken_back(before).files, config.path)
    return None


def parse_for_this_node(files: ClusterFiles, farm_toml: Path) -> FarmConfig:
    """Return the configuration that this node would have once `files` are installed. Raises as `folder.check` does."""
    return folder.check(files, farm_toml, _table_to_keep(files, farm_toml, folder.archive_of(farm_toml)))


def install(
    farm_toml: Path,
    archive: RevisionArchive,
    emit: Callable[[str], None] = lambda _: None,
    in_force: Iterable[ClusterFiles] = (),
) -> bool:
    """Write the files of the newest revision in `archive` beside `farm_toml`. Return False if there was nothing to do.

    Local edits that would be overwritten are set aside, and reported in words to `emit`; files that equal one of
    `in_force` count as no edit. An edit of the `[node]` table stays, unless this node could not use it.
    """
    newest = archive.newest()
    if newest is None or archive.is_installed(newest.revision):
        return False
    return folder.install_newest(
        farm_toml, archive, emit, _table_to_keep(newest.revision.files, farm_toml, archive), in_force
    )


def _table_to_keep(files: ClusterFiles, farm_toml: Path, archive: RevisionArchive) -> str | None:
    """Return the farm.toml text with which farmd started, if its `[node]` table must replace an edited one.

    That is so if the table in `farm_toml` was edited, and with the new `files` is refused by `check_node_table` or, on
    a node that has not left its cluster, by `check_attachment`. Return None if the table was not edited, or the edit
    may stay.
    """
    in_farm = archive.used()
    used = in_farm or archive.left()
    with suppress(FarmError, OSError):  # Another release wrote `used`, or the fault is not in the table.
        text = folder.text_here(farm_toml)
        if used is not None and with_own("", text) != with_own("", used.farm_toml):
            running = reader.parse(used.farm_toml, farm_toml)
            try:
                edited = reader.parse(with_own(files.farm_toml, text), farm_toml)
                if in_farm is not None:
                    check_attachment(edited, running)
                check_node_table(edited, running)
            except (ConfigError, Refused):
                return used.farm_toml
    return None
