# SPDX-License-Identifier: Apache-2.0
"""Chooses the files that farmd starts with: an edit that nobody has applied must not take this node out."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import ConfigError, FarmError, KernelError
from farmd.base.log import log
from farmd.base.privacy import with_private_causes
from farmd.cluster.engine.config_store import ConfigStore, KeyedConfig
from farmd.config.farm import reader
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.control.revisions import folder
from farmd.control.revisions.archive import RevisionArchive
from farmd.control.revisions.files import FARM_KEY, ClusterFiles, shared
from farmd.daemon.changes import rules
from farmd.daemon.changes.files import install, load_files, parse_for_this_node
from farmd.daemon.changes.host_rules import host_faults
from farmd.daemon.changes.mirror_ends import is_put_aside, is_removed_by_reload, mirrors_of
from farmd.daemon.changes.proposal import Proposal, Via
from farmd.host.net import addresses, interfaces
from farmd.model.cluster.nodes import Role


def load_at_start(path: Path, *, as_ordered: bool) -> tuple[KeyedConfig, ClusterFiles | None, str]:
    """Load the configuration at `path`, and return it, its files, and a note on any edit that was set aside.

    The newest revision is installed first. If the files hold an edit that is invalid, would take this server out of its
    cluster or would end a mirror, go back to the files with which farmd last came up; the note, otherwise "", then says
    where the edit is. Raises ConfigError if nothing can be loaded.

    `as_ordered` says that farmd restarts for a reload or an applied change. The files that this has just checked are
    then no such edit; if somebody has edited them since, they are the files to go back to.
    """
    archive = folder.archive_of(path)
    try:
        install(path, archive)
    except FarmError as error:
        cause = with_private_causes(error)
        log("farmd", "configuration.late", f"this node starts with its previous configuration: {cause}")
    newest, files, checked = None, None, archive.take_checked() if as_ordered else None
    with suppress(FarmError):
        newest, files = load_files(path)
    if checked is not None:
        if newest is not None and files == checked:
            return newest, files, ""
        with suppress(OSError):
            archive.set_used(checked)
    try:
        if newest is None:
            newest, files = load_files(path)
        _check_edit(archive, newest)
        _check_modules(archive, newest.config, files)
    except FarmError as error:
        with suppress(FarmError):
            if edit := folder.go_back(path, archive):
                return *load_files(path), _set_aside_text(error, edit)
        if newest is None:
            raise
    return newest, files, ""


def _set_aside_text(error: FarmError, edit: str) -> str:
    """Return the event text for an edit that was set aside: the `error`, then `edit`, which says where it is now."""
    stop = "" if str(error).endswith((".", "?")) else "."
    return f"{with_private_causes(error)}{stop} {edit}"


def _check_edit(archive: RevisionArchive, newest: KeyedConfig) -> None:
    """Raise Refused if farmd must not start with the configuration `newest`, as it may be an unapplied edit.

    It is compared with the files that farmd last used, from `archive`, and refused if it would put this node in a
    cluster of its own, or end a node's service.
    """
    config, used = newest.config, archive.used()
    if used is None:
        return
    with suppress(ConfigError):  # Another release of farmd wrote `used`.
        before = reader.parse(used.farm_toml, config.path)
        # A stored text has passed the checks at an earlier reload, and may still wait for a view.
        stored = ConfigStore(config.state_dir).find(newest.id, config)
        keys = _keys_in_use(archive, used, stored, config.key_file) if len(before.members) > 1 else []
        is_accepted = stored is not None
        rules.check(Proposal(Via.START, before, config, key=newest.ring, keys_in_use=keys, is_accepted=is_accepted))


def _keys_in_use(archive: RevisionArchive, used: ClusterFiles, stored: KeyedConfig | None, path: Path) -> list[KeyRing]:
    """Return the key rings that the other nodes may have; none if this release cannot read one of them.

    They are those of the files `used` at farmd's last start, of the newest revision in `archive`, and of `stored`, a
    configuration that a reload has accepted. `path` names the key file in errors.
    """
    file_sets = [used, *([applied.revision.files] if (applied := archive.newest()) else [])]
    with suppress(ConfigError):
        return [KeyRing.parse(files.keys[FARM_KEY], path) for files in file_sets] + ([stored.ring] if stored else [])
    return []


def _check_modules(archive: RevisionArchive, edited: FarmConfig, files: ClusterFiles | None) -> None:
    """Raise Refused if `files` would end or change a mirror that farmd last started with, and no command did that.

    `edited` is their parsed form.
    """
    used, newest, path = archive.used(), archive.newest(), edited.path
    if used is None or files is None or files.modules == used.modules:
        return
    try:
        before = parse_for_this_node(replace(used, farm_toml=shared(used.farm_toml)), path)
        applied = before if newest is None else parse_for_this_node(newest.revision.files, path)
    except FarmError:  # Another release wrote those files, or the disk could not take them back either.
        return
    may_end = [
        name
        for name in mirrors_of(before) - mirrors_of(edited)
        # A revision that takes a mirror away puts its files aside.
        if (name not in mirrors_of(applied) and is_put_aside(path, name)) or is_removed_by_reload(edited, name)
    ]
    rules.check(Proposal(Via.START_MODULES, before, edited, requested=applied, may_end=may_end))


def undo_unfit_edit(config: FarmConfig, archive: RevisionArchive) -> str:
    """Restore the files with which farmd last started, if they fit this host and `config` does not.

    Returns the event text that says so, or "" if nothing was restored.
    """
    used = archive.used() or archive.left()
    with suppress(FarmError):
        if used and (faults := examine(config)) and not examine(reader.parse(used.farm_toml, config.path)):
            edit = folder.go_back(config.path, archive)
            return _set_aside_text(faults[0], edit) if edit else ""
    return ""


def examine(
    config: FarmConfig, keeps_farmd_out: bool = True, now: FarmConfig | None = None, *, has_left: bool = False
) -> list[FarmError]:
    """Return the reasons why this host could not serve with `config`, such as an unusable interface or address.

    With `keeps_farmd_out`, only the interfaces are examined: farmd starts in spite of faults of addresses, VIPs and
    directories. The switch and the services are tested only for a change from the present configuration `now`. A node
    that `has_left` the cluster and lacks its address has no faults, since it may get that address later.
    """
    faults: list[FarmError] = []
    if has_left and not addresses.interface_of(config.me.addresses[0]):
        return faults
    try:
        if not keeps_farmd_out:
            faults += host_faults(config, now or config)
        if config.me.role is Role.NODE:
            interfaces.facts(interfaces.for_clients(config))
    except KernelError as error:
        faults.append(error)
    return faults
