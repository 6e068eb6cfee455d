# SPDX-License-Identifier: Apache-2.0
"""Reads the state of this node's replica from the files in a mirror's folder. Works while no agent runs."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path

from farmd.base.findings.catalogue.directories import REMOVAL_LEAVES_MIXTURE
from farmd.config.mirror.reader import FILE, Directory, MirrorConfig
from farmd.files.copying.beneath import SuppressGone, regular_file
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.protocol.record import SLOT_BYTES, MirrorRecord, RecordDamaged, decode_slots

BEFORE = "receiver/before"
"""The file with the replica's record from before a resync. While it holds a record, the replica is still unchanged.

The receiving process empties the file before its first change to the replica.
"""
SNAPSHOT = "snapshot"
"""The file with the record of the replica's snapshot. The snapshot itself is in `beside(directory, SNAPSHOT)`."""
SNAPSHOT_SUM = "snapshot.sum"
"""Only a snapshot of release f4aa1ade has this file: see `copied_snapshot`."""
UNTRUSTED = "receiver/untrusted"
"""This flag says that the replica's disk has failed a read or a write.

The agent or the receiving process (`cext/mirror/syncs.c`) sets it. It is cleared when a resync has read the whole
replica from the disk and made it equal.
"""
MUST_COMPARE_ALL = "repairing"
"""While this flag is set, the next resync must compare everything.

`directories.flag_unguarded_replicas` sets it, and so does the agent in four cases:

- during a repair, because the activity log does not name half-repaired files;
- at its start, if programs may have written to this node's replica without the mirror: a directory has no guard mount
  now, or the flag `guard_mounts.BYPASSED` says that such writes were possible earlier;
- while it waits for the data path to mark everything as out of sync in the activity log's journal;
- in place of writing that mark, if a killed data path may still write the journal once more.
"""
VERIFY_FINDING = "verified"
"""This flag is set if the last verify found differences between the replicas, or could not compare all files.

Despite the file's name, the flag is clear after a verify that found the replicas equal. `FlagFile.detail` holds the
counts as JSON (`farmd.mirror.node.replication.last_verify`). A repair or a resync that has compared everything clears
it, too.
"""


def read_record(path: Path) -> MirrorRecord | None:
    """Return the mirror record stored at `path`, or None if it is missing or damaged."""
    with SuppressGone(errno.EINVAL), suppress(RecordDamaged):
        return _read(path)
    return None


def _read(path: Path) -> MirrorRecord | None:
    """Return the mirror record at `path`, or None if none was ever written. Raises OSError or RecordDamaged.

    Opens only a regular file: a hostile receiving process could put a link or a FIFO in the place of BEFORE.
    """
    with regular_file(path, os.O_RDONLY) as fd:
        slot = decode_slots(os.read(fd, 2 * SLOT_BYTES))
    return slot[0] if slot else None


def beside(directory: Directory, what: str) -> Path:
    """Return the path of the hidden folder `.NAME.farmd-WHAT` beside a replicated `directory`."""
    path = Path(directory.path)
    return path.with_name(f".{path.name}.farmd-{what}")


def retired_snapshot(directory: Directory, folder: Path) -> Path:
    """Return the path to which a removal renames the snapshot, so that no new mirror deletes it. Raises OSError."""
    return beside(directory, f"{SNAPSHOT}-{(folder / SNAPSHOT).stat().st_mtime:.0f}")


def check_removal(config: MirrorConfig, folder: Path, *, force: bool) -> str:
    """Return the warnings about the replica that removing the mirror leaves, as sentences that each begin with ". ".

    Raises Refused for a half-synced replica, unless `force`: after the removal it would look like a consistent replica.
    """
    record = _read_record_if_readable(folder / "record")
    has_snapshot = (folder / SNAPSHOT).exists()
    if record is None or (record.is_blank and not (has_snapshot or record.is_mixed)):
        return ""
    is_mixed = record.half_synced and _read_record_if_readable(folder / BEFORE) is None
    if is_mixed and not force:
        raise REMOVAL_LEAVES_MIXTURE.error(mirror=config.name, has_snapshot=has_snapshot)
    sentences = []
    if is_mixed or (record.is_blank and record.is_mixed):
        sentences.append(f"Warning: {REMOVAL_LEAVES_MIXTURE.text}")
    elif record.peer_stale:
        sentences.append(
            "Warning: this may be the only current replica, because the other node was not in sync with it. "
            "Save these files before you set the mirror up again: a resync may overwrite them"
        )
    if not is_mixed and (record.peer_stale or not record.was_primary):  # A claim that was denied leaves `peer_stale`.
        sentences.append(
            "If the other node has been primary without this one, this replica lacks what was written there"
        )
    if FlagFile(folder / UNTRUSTED).is_set:
        sentences.append("Warning: the disk of this replica has failed a read or a write, so files may be damaged")
    if FlagFile(folder / VERIFY_FINDING).is_set:
        sentences.append(
            "Warning: the last verify found differences between the replicas, or could not compare all files"
        )
    if has_snapshot and not (folder / SNAPSHOT_SUM).exists():
        sentences.append("The removal rolls the unfinished resync back first, unless its undo log cannot be used")
    elif has_snapshot:
        places = ", ".join(str(retired_snapshot(directory, folder)) for directory in config.directories)
        sentences.append(f"A snapshot of the replica's last consistent state stays in {places}, until you delete it")
    return "".join(f". {sentence}" for sentence in sentences)


def has_generation(folder: Path) -> bool:
    """Return whether `folder` has a mirror whose replica might count as newer than that of a new mirror. True if in
    doubt.
    """
    if not ((folder / FILE).exists() and (folder / "record").exists()):
        return False
    with suppress(OSError, RecordDamaged):
        record = _read(folder / "record")
        return record is not None and not record.is_blank
    return True


def _read_record_if_readable(path: Path) -> MirrorRecord | None:
    with suppress(OSError):  # A mirror on a bad disk must be removable, too.
        return read_record(path)
    return None
