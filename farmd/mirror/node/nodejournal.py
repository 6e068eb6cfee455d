# SPDX-License-Identifier: Apache-2.0
"""The journal (the activity log's file) of a node that has nothing mounted, and the node's flag files.

While the directory is mounted, the data path's process writes the journal (`farmd.mirror.activitylog.logkeeper`). At
other times the agent itself reads and replaces it, as the core commands.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

from farmd.base.durable import sync_folder
from farmd.mirror.activitylog.extents import Bitmap
from farmd.mirror.activitylog.inodepaths import hides_unreadable
from farmd.mirror.activitylog.journal import JournalDamaged
from farmd.mirror.activitylog.journalfile import clear, load
from farmd.mirror.datapath.beneath import file_systems, sync_each
from farmd.mirror.datapath.covers import BYPASSED
from farmd.mirror.resync.frames import MAX_META, Meta
from farmd.mirror.resync.logresync import differences_by_path

FILE = "journal"
MUST_COMPARE_ALL = "repairing"
"""While this file exists, the next resync must compare everything.

The agent makes it in four cases:

- during a repair, because no log names half-repaired files;
- at its start, if the backing directory was not covered, so that programs could write there;
- while it waits for the data path to write "everything" into the journal;
- in place of writing "everything" into the journal, if a killed data path may still write the journal once more.
"""
UNTRUSTED = "receiver/untrusted"
"""This file says that the copy's disk has failed a read or a write.

The agent or the receiving process (`cext/mirror/syncs.c`) makes it. It is removed when a resync has read the whole copy
from the disk and made it equal.
"""


class NodeJournal:
    """One node's journal and flag files. What a method writes is durable on return. Every method may raise OSError."""

    def __init__(self, folder: Path, mirror: bytes, excluded: tuple[str, ...] = (), root: int = -1) -> None:
        """A journal that was made with other `excluded` patterns counts as damaged.

        Such a journal lacks the changes to files that were excluded then and are replicated now.
        `root` is the copy, which `sync` needs; -1: none.
        """
        patterns = "\n".join(excluded).encode(errors="surrogateescape")
        self.path = folder / FILE
        self.owner = hashlib.blake2b(patterns, key=mirror, digest_size=len(mirror)).digest() if excluded else mirror
        """Identity in the journal file: the mirror's, mixed with the patterns if there are any."""
        self.has_unsynced_data = False
        """The journal says "everything" only because this node has not synced what it received as secondary."""
        self._opened, self._file_systems = ExitStack(), list[int]()
        self._syncing = threading.Lock()
        """One thread syncs at a time. Linux reports a failure only once, so the next thread must find the flag set."""
        self._has_failed = False
        """Says what the file UNTRUSTED says, also if there was no room to make that file."""
        self._has_failed_anew = False
        """The disk has failed a write since `watch_disk`."""
        if root >= 0:
            self.watch_disk(root)

    def watch_disk(self, root: int) -> None:
        """From now on `sync` notices each write that the copy's disk fails, also if another program hears of it first.

        Call this again before a pass that reads the whole copy from the disk: that pass mends what failed before.
        """
        with self._syncing:
            opened = ExitStack()
            self._file_systems, self._has_failed_anew = opened.enter_context(file_systems(root)), False
            self._opened.close()
            self._opened = opened

    def recover(self, *, is_new: bool) -> bool:
        """Return whether the journal names all differences. A new node (`is_new`) gets an empty one."""
        if is_new:
            self.clear()
            return True
        return self._bitmap() is not None

    def _bitmap(self) -> Bitmap | None:
        """What the journal holds; None if it does not name all differences."""
        if self.must_compare_all or self.is_untrusted:
            return None
        try:
            return load(self.path, self.owner)
        except JournalDamaged:
            return None

    def clear(self) -> None:
        """Begin an empty journal and remove the flag files: both copies are equal."""
        clear(self.path, self.owner)
        self.has_unsynced_data = False
        self.clear_must_compare_all()
        self.forget_bypass()
        self._has_failed = self._has_failed_anew = False
        if os.path.lexists(self._untrusted):
            self._untrusted.unlink()
            sync_folder(self._untrusted.parent)

    def sync(self, *, ends_resync: bool = False) -> None:
        """Sync the copy to its disk. Raises OSError if that fails; the copy is untrusted from then on.

        With `ends_resync` it also raises for an earlier failure that the resync has not mended. Otherwise: 1. a resync
        begins and trusts the page cache; 2. a slow sync from before it fails; 3. the resync ends, and removes the flag.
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
        """Flag the copy as untrusted: its disk failed a read or write. The checksum engine's memos are deleted."""
        self._has_failed = self._has_failed_anew = True
        with suppress(FileExistsError):  # Any file of that name counts. Do not open it: the receiver may be hostile.
            os.mknod(self._untrusted)
        for memo in self._untrusted.parent.glob("checksum*"):
            memo.unlink()
        sync_folder(self._untrusted.parent)

    @property
    def is_untrusted(self) -> bool:
        """Whether the disk may lack data that the page cache shows."""
        return self._has_failed or os.path.lexists(self._untrusted)

    @property
    def bypassed(self) -> str:
        """The directory that something has used without the mirror; "" if there is none."""
        with suppress(FileNotFoundError):
            return os.fsdecode(self.path.with_name(BYPASSED).read_bytes())
        return ""

    def forget_bypass(self) -> None:
        """Remove the file BYPASSED: what was written there counts as the mirror's data now, or is overwritten."""
        with suppress(FileNotFoundError):
            self.path.with_name(BYPASSED).unlink()
            sync_folder(self.path.parent)

    def mark_everything(self) -> None:
        """Begin a journal that says "everything": the next resync must compare all of both copies."""
        clear(self.path, self.owner, Bitmap(everything=True))
        self.has_unsynced_data = False
        self.clear_must_compare_all()

    def set_must_compare_all(self) -> None:
        """Make the file MUST_COMPARE_ALL: the journal lacks some differences, for example during a repair."""
        self._compare_all_mark.touch()
        sync_folder(self.path.parent)

    def clear_must_compare_all(self) -> None:
        """The repair is complete, or the journal now says "everything"."""
        if self.must_compare_all:
            self._compare_all_mark.unlink()
            sync_folder(self.path.parent)

    def mark_unsynced_data(self) -> None:
        """Before a promotion: let the journal say "everything", because this node has not synced what it received.

        A power loss could take that data, and no log names it. The caller begins to sync the copy at once, which takes
        seconds. After the sync the journal names only single extents again. Listing the exact extents instead would
        cost the secondary a note for every write.
        """
        try:
            bitmap = load(self.path, self.owner)
        except JournalDamaged:
            return  # a damaged journal counts as "everything" already
        if not bitmap.everything:
            bitmap.everything = True
            clear(self.path, self.owner, bitmap)
            self.has_unsynced_data = True

    @property
    def must_compare_all(self) -> bool:
        """Whether the file MUST_COMPARE_ALL exists: a repair runs, or a comparison of everything is still due."""
        return self._compare_all_mark.exists()

    @property
    def _untrusted(self) -> Path:
        return self.path.parent / UNTRUSTED

    @property
    def _compare_all_mark(self) -> Path:
        return self.path.with_name(MUST_COMPARE_ALL)

    def paths_that_differ(self, root: int) -> Meta:
        """The paths at which this copy may differ. This may have to search the whole copy."""
        bitmap = self._bitmap()
        if bitmap is None or hides_unreadable(root, bitmap.marks, bitmap.last_seen):
            bitmap = Bitmap(everything=True)
        return differences_by_path(root, bitmap)


def as_memory_file(meta: Meta) -> int:
    """Return a file in memory that holds `meta` as JSON, to be read from its beginning.

    If it is too long for a frame, it says "everything" instead.
    """
    text = json.dumps(meta)
    fd = os.memfd_create("farmd-bitmap")
    with os.fdopen(os.dup(fd), "w") as file:
        file.write(text if len(text) <= MAX_META else '{"everything": true}')
    os.lseek(fd, 0, os.SEEK_SET)
    return fd
