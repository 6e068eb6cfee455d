# SPDX-License-Identifier: Apache-2.0
"""The journal (the activity log's file) of a node that has nothing mounted, and the node's flag files.

From the mount until its own end, the data path's process writes the journal (`farmd.mirror.activitylog.log_manager`).
That includes a resigning primary's last checkpoint, which follows the unmount.
At other times the agent itself reads and replaces it, as the core commands.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import threading
from contextlib import ExitStack
from pathlib import Path

from farmd.base import libc
from farmd.base.errors import writing
from farmd.base.files.durable import sync_folder
from farmd.files.copying.beneath import file_systems, sync_each
from farmd.mirror.activitylog.extents import Bitmap
from farmd.mirror.activitylog.inode_paths import hides_unreadable
from farmd.mirror.activitylog.journal import JournalDamaged
from farmd.mirror.activitylog.journal_file import clear, load
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.guard_mounts import BYPASSED
from farmd.mirror.datapath.replica_state import MUST_COMPARE_ALL, UNTRUSTED, VERIFY_FINDING
from farmd.mirror.resync.frames import MAX_META, Meta
from farmd.mirror.resync.log_resync import differences_by_path

FILE = "journal"


class NodeJournal:
    """One node's journal and flag files. What a method writes is durable on return. Every method may raise OSError."""

    def __init__(self, folder: Path, mirror: bytes, excluded: tuple[str, ...] = (), root: int = -1) -> None:
        """Describe the journal in `folder` of the mirror with the identity `mirror`, without reading it.

        A journal that was made with other `excluded` patterns counts as damaged: it lacks the changes to files that
        were excluded then and are replicated now. `root` is a descriptor of the replica, which `sync` needs, or -1 for
        none.
        """
        patterns = "\n".join(excluded).encode(errors="surrogateescape")
        self.path = folder / FILE
        self._untrusted, self._bypassed = FlagFile(folder / UNTRUSTED), FlagFile(folder / BYPASSED)
        self._compare_all = FlagFile(folder / MUST_COMPARE_ALL)
        self._verify_finding = FlagFile(folder / VERIFY_FINDING)
        self.owner = hashlib.blake2b(patterns, key=mirror, digest_size=len(mirror)).digest() if excluded else mirror
        """The id that the journal file must carry: the mirror's id, hashed with the `excluded` patterns if any."""
        self.has_unsynced_data = False
        """The journal says "everything" only because this node has not synced what it received as secondary.

        `PrimarySide.mount` passes this attribute to the data path, and then clears it.
        """
        self._opened, self._file_systems = ExitStack(), list[int]()
        self._syncing = threading.Lock()
        """One thread syncs at a time. Linux reports a failure only once, so the next thread must see UNTRUSTED set."""
        self._has_failed = False
        """True from `distrust` until `clear`. It keeps the replica untrusted even if UNTRUSTED could not be written."""
        self._has_failed_anew = False
        """The disk has failed a read or a write since the last call of `watch_disk` or `clear`."""
        if root >= 0:
            self.watch_disk(root)

    def watch_disk(self, root: int) -> None:
        """Reopen the file systems below `root`, so that `sync` notices every write that fails from now on.

        Call this again before a pass that reads the whole copy from the disk: that pass repairs what failed before.
        """
        with self._syncing:
            opened = ExitStack()
            self._file_systems, self._has_failed_anew = opened.enter_context(file_systems(root)), False
            self._opened.close()
            self._opened = opened

    def recover(self, *, is_new: bool) -> bool:
        """Return whether the journal can be trusted to name all differences. With `is_new`, start an empty one."""
        if is_new:
            with writing(self.path, "Fix that: this file, the activity log, needs 32 MiB"):
                self.clear()
            return True
        return self._bitmap() is not None

    def _bitmap(self) -> Bitmap | None:
        """Return the journal's bitmap, or None if the journal cannot be trusted to name all differences."""
        if self.must_compare_all or self.is_untrusted:
            return None
        try:
            return load(self.path, self.owner)
        except JournalDamaged:
            return None

    def clear(self) -> None:
        """Empty the journal, and clear the flags MUST_COMPARE_ALL, BYPASSED and UNTRUSTED: the replicas are equal."""
        clear(self.path, self.owner)
        self.has_unsynced_data = False
        self.clear_must_compare_all()
        self.forget_bypass()
        self._has_failed = self._has_failed_anew = False
        self._untrusted.clear()

    def sync(self, *, ends_resync: bool = False) -> None:
        """Sync the replica to its disk. Raises OSError if that fails; the replica is untrusted from then on.

        With `ends_resync` it also raises for an earlier failure that the resync has not fixed. Otherwise:
        1. A slow sync begins. 2. A resync begins, and trusts the page cache. 3. The sync fails. 4. The resync ends,
        and clears UNTRUSTED.
        """
        with self._syncing:
            try:
                sync_each(self._file_systems)
                if ends_resync and self._has_failed_anew:
                    raise OSError(errno.EIO, os.strerror(errno.EIO))
            except OSError:
                self.distrust()
                raise

    def distrust(self) -> None:
        """Flag the replica as untrusted: its disk failed a read or write.

        Also delete the checksum engine's *memos*, which would let the next comparison skip files that seem unchanged.
        """
        self._has_failed = self._has_failed_anew = True
        self._untrusted.set()
        for memo in self._untrusted.path.parent.glob("checksum*"):
            memo.unlink()
        sync_folder(self._untrusted.path.parent)

    @property
    def is_untrusted(self) -> bool:
        """Whether the disk may lack data that the page cache shows."""
        return self._has_failed or self._untrusted.is_set

    @property
    def must_read_disk(self) -> bool:
        """Whether a resync that compares everything must read this copy from the disk, not from the page cache.

        After a disk error or a verify's finding, the cache may hold good data that hide a bad block on the disk.
        A verify reads both disks directly, but drops no cached pages on the primary. After a swap the former primary
        is the target of the resync, and its cache still hides the bad block.
        """
        return self.is_untrusted or self._verify_finding.is_set

    @property
    def bypassed(self) -> str:
        """The path of a directory that programs may have written to without the mirror; "" if there is none."""
        if not self._bypassed.is_set:
            return ""
        return os.fsdecode(self._bypassed.detail) or "a replicated directory"  # A damaged flag names none.

    def forget_bypass(self) -> None:
        """Clear the flag BYPASSED: a promotion kept the writes that bypassed the mirror, or a resync undid them."""
        self._bypassed.clear()

    def mark_everything(self) -> None:
        """Begin a journal that says "everything": the next resync must compare all of both replicas."""
        clear(self.path, self.owner, Bitmap(everything=True))
        self.has_unsynced_data = False
        self.clear_must_compare_all()

    def set_must_compare_all(self) -> None:
        """Set the flag MUST_COMPARE_ALL: the journal lacks some differences, for example during a repair."""
        self._compare_all.set()

    def clear_must_compare_all(self) -> None:
        """Clear the flag MUST_COMPARE_ALL: the repair is complete, or the journal now says "everything"."""
        self._compare_all.clear()

    def mark_unsynced_data(self) -> None:
        """Make the journal say "everything" before a promotion, because this node has not synced what it received.

        A power loss could take that data, and no log names it. The caller begins to sync the replica at once, which
        takes seconds. After the sync the journal names only single extents again. Listing the exact extents instead
        would cost the secondary a note for every write.
        """
        try:
            bitmap = load(self.path, self.owner)
        except JournalDamaged:
            return  # a damaged journal counts as "everything" already
        if not bitmap.everything:
            bitmap.everything = True
            # `clear` returns False if the marks do not fit into the journal. Then "everything" stays after the sync.
            self.has_unsynced_data = clear(self.path, self.owner, bitmap)

    @property
    def must_compare_all(self) -> bool:
        """Whether the flag MUST_COMPARE_ALL is set: a repair runs, or a comparison of everything is still due."""
        return self._compare_all.is_set

    def paths_that_differ(self, root: int) -> Meta:
        """Return, as JSON data, the paths at which the replica at the descriptor `root` may differ from the peer's.

        The result says "everything" if the journal cannot be trusted, or names an inode that the disk cannot read. This
        may search the whole replica.
        """
        bitmap = self._bitmap()
        if bitmap is None or hides_unreadable(root, bitmap.marks, bitmap.last_seen):
            bitmap = Bitmap(everything=True)
        return differences_by_path(root, bitmap)


def as_memory_file(meta: Meta) -> int:
    """Return the descriptor of a new file in memory that holds `meta` as JSON, positioned at its beginning.

    If the JSON is too long for a frame, the file says "everything" instead.
    """
    text = json.dumps(meta)
    fd = libc.memfd_create("farmd-bitmap")
    with os.fdopen(os.dup(fd), "w") as file:
        file.write(text if len(text) <= MAX_META else '{"everything": true}')
    os.lseek(fd, 0, os.SEEK_SET)
    return fd
