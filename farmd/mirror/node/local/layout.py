# SPDX-License-Identifier: Apache-2.0
"""Before an agent starts: gives its mirror the *layout* (directories and exclusions) that farmd has left in NEXT.

The new layout is tried first. If it cannot be opened, the mirror starts with the old one, and NEXT_REFUSED says why.
Otherwise NEXT becomes mirror.toml by one rename. After a crash before that rename, the next start does it all again.
The record stays as it is, and no file in the directories is touched.

farmd writes NEXT only when the register keeps this change from costing data: see
`farmd.daemon.modules.on_mirrors.layout`.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.mirror_changes import DIRECTORY_IS_ANOTHER
from farmd.config.mirror.reader import FILE, NEXT, NEXT_REFUSED, STARTED_WITH, MirrorConfig, load, overlap_error, parse
from farmd.config.toml_text import read_text
from farmd.files.copying.beneath import remove_private
from farmd.mirror.datapath import directories, directory_identity, guard_mounts
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.image import Image
from farmd.mirror.datapath.replica_state import SNAPSHOT, beside, read_record
from farmd.mirror.datapath.snapshot_files import FILES
from farmd.mirror.node.local.journal import NodeJournal
from farmd.mirror.node.local.own_files import OwnFiles


def take_next_layout(folder: Path) -> None:
    """Apply the new layout in the file NEXT of `folder`, if there is one, or record why it was refused.

    Raises FarmError or OSError; the next start tries again.
    """
    if not (folder / NEXT).exists():
        return
    with scoped(directories.lock(folder / "lock")):
        old, new = load(folder), parse(read_text(folder / NEXT), folder / NEXT)
        if old.image_bytes:  # A killed agent has left its mounts.
            Image(Path(old.directory), folder, old.directories[0].name).drop()
        directories.clear(old, folder)
        try:
            _test_layout(old, new, folder)
        except (FarmError, OSError) as error:
            with suppress(OSError):  # A full disk must not keep the mirror from starting.
                replace_file(folder / NEXT_REFUSED, reason_and_file(error).encode(errors="replace"))
            (folder / NEXT).unlink()
        else:
            _switch_layout(old, new, folder)
        sync_folder(folder)


def _without(config: MirrorConfig, other: MirrorConfig) -> MirrorConfig:
    """Return `config` with only those directories that `other` lacks."""
    return replace(
        config,
        directories=tuple(directory for directory in config.directories if Path(directory.path) not in other.paths),
    )


def _test_layout(old: MirrorConfig, new: MirrorConfig, folder: Path) -> None:
    """Test that the directories of the configuration `new` can be guarded and opened in place of those of `old`.

    On success the added directories keep their guard mounts. Otherwise those are removed again, and FarmError or
    OSError is raised. `folder` is the mirror's state folder.
    """
    added = _without(new, old)
    kept = _without(new, added)
    if (refused := overlap_error(new, folder.parent)) is not None:
        raise refused
    directories.refuse_subvolumes(added)
    guard_mounts.flag_removed_guard_mounts(kept, folder)
    bypass = FlagFile(folder / guard_mounts.BYPASSED)
    was_bypassed = bypass.is_set
    try:
        os.close(directories.open_root(new, folder))
        for directory in kept.directories if (folder / directory_identity.FILE).exists() else ():
            if not directory_identity.is_remembered(folder, guard_mounts.backing(folder, directory)):
                raise DIRECTORY_IS_ANOTHER.error(path=directory.path)
    except (FarmError, OSError):
        guard_mounts.unguard(added, folder)
        if not was_bypassed:  # A program in a directory that is not mirrored yet has bypassed nothing.
            bypass.clear()
        raise
    guard_mounts.close_replicas(folder)


def _switch_layout(old: MirrorConfig, new: MirrorConfig, folder: Path) -> None:
    """Make the file NEXT in `folder` the mirror's mirror.toml, which changes its directories from `old` to `new`.

    The next resync is made to compare everything. Dropped directories lose their guard mounts and snapshots.
    """
    # The activity log knows nothing of the new files, and names the others by their directory's number.
    NodeJournal(folder, bytes.fromhex(new.mirror), new.exclude).mark_everything()
    OwnFiles(old, folder, read_record(folder / "record"))  # Release 80bd2e1d has not noted what was mirrored.
    dropped = _without(old, new)
    guard_mounts.unguard(dropped, folder)
    for directory in dropped.directories:
        with suppress(OSError):
            remove_private(beside(directory, SNAPSHOT), FILES)
    # Both describe the old layout, and the agent writes them again. `_test_layout` has just checked the identities.
    for file in (directory_identity.FILE, STARTED_WITH):
        (folder / file).unlink(missing_ok=True)
    sync_folder(folder)
    (folder / NEXT).rename(folder / FILE)
