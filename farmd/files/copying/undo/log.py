# SPDX-License-Identifier: Apache-2.0
"""Keeps the old state of each page, name and inode of a tree, before it first changes.

The log holds states, not operations, and each only once. So it does not matter which of the later changes a crash
leaves, nor how often a place changes. It is also harmless to keep something that then does not change. Callers use
that to keep many things ahead of time, for one sync.

Inodes are known by their numbers, which no rename changes. A file that loses a name gets one in the *attic*, a folder
outside of the tree: its other names may be outside, too, where a rollback would not find it. That costs no copy, and
its number stays taken. Where no link can be made, the log gets the contents of a file that loses its last name.
"""

from __future__ import annotations

import errno
import json
import os
import stat
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import closing
from dataclasses import dataclass, field

from farmd.base.files import btrfs
from farmd.base.files.handles import path_of, scoped, through
from farmd.files.copying import attributes
from farmd.files.copying.beneath import SuppressGone, each_below, link_inode
from farmd.files.copying.undo.file import Kept, UndoFile, damaged

TO_THE_END = 1 << 63
_PAGE_BYTES = 4096
_CHUNK_PAGES = 256
"""One mask of kept pages, and one entry, covers at most this many."""
_ZEROS = bytes(_CHUNK_PAGES * _PAGE_BYTES)
_LISTED_PER_SYNC_BYTES = 32 << 10
"""To keep all names in a directory of this size takes about as long as one sync."""
_to_json = json.JSONEncoder(separators=(",", ":")).encode


@dataclass(slots=True)
class _KeptInode:
    """The index of what the undo log has saved of one inode."""

    number: int
    size: int = 0
    """Of a regular file, in the old state. Nothing beyond it is kept."""
    end: int = 0
    """Where its last entry ends in the log."""
    pages: dict[int, int] = field(default_factory=dict)
    """A mask of the kept pages, for each chunk."""
    names: set[bytes] = field(default_factory=set)
    surprises: int = 0
    """How often a name had to be kept just before its change."""
    is_complete: bool = False
    """Nothing more need be kept while the inode exists."""
    is_foreign: bool = False
    """The old state does not need the inode that has this number now: see `Kept.GONE` and `Kept.NEW`."""


class UndoLog:
    """The log of one tree. The descriptors stay the caller's. Every method may raise OSError.

    Each `keep_` method returns whether the change may be made at once. If not, it must wait for `sync`.
    """

    def __init__(self, file: UndoFile, attic: int | None = None) -> None:
        """Go on with the undo log in `file`: index its entries, and cut off one that a crash has torn.

        `attic` is an open folder for hard links to removed files, or None. It must be opened through the same mount as
        the tree.
        """
        self._file = file
        self._attic = attic
        self._inodes: dict[int, _KeptInode] = {}
        self._load()
        file.settle()

    def _load(self) -> None:
        """Rebuild from the log's entries the index of what is already saved of each inode."""
        for entry in self._file.entries():
            inode = self._inodes.setdefault(entry.inode, _KeptInode(entry.inode))
            match entry.kind:
                case Kept.INODE:
                    inode.size = json.loads(self._file.payload(entry))["size"]
                case Kept.DATA:
                    _mark(inode, entry.offset, entry.size)
                case Kept.ZEROS:
                    _mark(inode, entry.offset, int(self._file.payload(entry)))
                case Kept.NAMES:
                    inode.names.update(map(bytes.fromhex, json.loads(self._file.payload(entry))))
                case Kept.ALL_NAMES | Kept.GONE | Kept.NEW:
                    inode.is_complete = True
                    inode.is_foreign = entry.kind is not Kept.ALL_NAMES

    def sync(self) -> None:
        """Sync all saved old state to disk."""
        self._file.sync()

    def keep_attributes(self, fd: int) -> bool:
        """Save the owner, mode, time, size and extended attributes of `fd`. Return whether that is durable already.

        Call this method before they change. All other `keep_` methods include it.
        """
        return self._is_durable(self._inode(fd))

    def keep_overwritten(self, fd: int, offset: int, length: int, new: bytes | None = None) -> bool:
        """Save the pages of `fd` that a write at `offset` will overwrite. Return whether they are durable already.

        Given the `new` contents, only the pages that differ are saved.
        """
        inode = self._inode(fd)
        if not inode.is_complete:
            self._keep_pages(inode, fd, offset, min(offset + length, inode.size), None if offset % _PAGE_BYTES else new)
        return self._is_durable(inode)

    def keep_discarded(self, fd: int, offset: int, length: int = TO_THE_END) -> bool:
        """Save the data of `fd` in a range that will be cut off or zeroed. Return whether it is durable already.

        Holes cost nothing.
        """
        inode = self._inode(fd)
        if not inode.is_complete:
            for start, end in _data_ranges(fd, offset, min(offset + length, inode.size)):
                self._keep_pages(inode, fd, start, end, None)
        return self._is_durable(inode)

    def keep_names(self, folder: int, names: Collection[bytes]) -> bool:
        """Save which inodes `names` in `folder` lead to, before they are made or moved. Return whether that is durable.

        After enough such calls it saves all of the directory's names. No inode may lose a name for good: see
        `keep_removed`.
        """
        inode = self._inode(folder)
        if not inode.is_complete and not inode.names.issuperset(names):
            inode.surprises += 1
            if inode.surprises * _LISTED_PER_SYNC_BYTES >= os.fstat(folder).st_size:
                return self.keep_folder(folder)
        return self.keep_only_names(folder, names)

    def keep_only_names(self, folder: int, names: Collection[bytes]) -> bool:
        """Save which inodes exactly these `names` in `folder` lead to. Return whether that is durable already."""
        inode = self._inode(folder)
        if not inode.is_complete and (missing := set(names) - inode.names):
            self._append(
                inode, Kept.NAMES, _to_json({name.hex(): _inode_number(folder, name) for name in missing}).encode()
            )
            inode.names |= missing
        return self._is_durable(inode)

    def keep_folder(self, folder: int) -> bool:
        """Save the list of all names in `folder`, so that any may change. Return whether that is durable already."""
        inode = self._inode(folder)
        if not inode.is_complete:
            numbers = {name.hex(): number for name, number, _ in listing(folder) if name not in inode.names}
            self._append(inode, Kept.ALL_NAMES, _to_json(numbers).encode())
            inode.is_complete = True
        return self._is_durable(inode)

    def keep_removed(self, folder: int, names: Collection[bytes]) -> bool:
        """Save `names` in `folder` and all below them, before their removal. Return whether that is durable already.

        Call this method just before the removal, not ahead of time: it adds hard links in the attic.
        """
        is_durable = self.keep_names(folder, names)
        lost_names = Counter[int]()
        with closing(each_below(folder, names)) as descriptors:
            for fd in descriptors:
                status = os.fstat(fd)
                lost_names[status.st_ino] += 1
                is_folder = stat.S_ISDIR(status.st_mode)
                is_in_attic = not is_folder and self._link_into_attic(fd, status.st_ino)
                if is_folder or (not is_in_attic and lost_names[status.st_ino] == status.st_nlink):
                    is_durable &= self._keep_whole(fd, status)
        if self._attic is not None and btrfs.is_on_btrfs(self._attic):
            os.fsync(self._attic)  # The journals of ext4 and XFS keep a file's link and unlink in order by themselves.
        return is_durable

    def note_made(self, fd: int, name: bytes = b"") -> bool:
        """Record that the inode `fd`, or `name` in it, is new, so that its changes need not be saved. Always returns
        True.
        """
        number = _inode_number(fd, name) if name else os.fstat(fd).st_ino
        self._file.append(Kept.NEW, number)
        self._inodes[number] = _KeptInode(number, is_complete=True, is_foreign=True)
        return True

    def _inode(self, fd: int) -> _KeptInode:
        """Return the index entry of the inode `fd`. At its first use, append the inode's type, size and attributes."""
        status = os.fstat(fd)
        if (inode := self._inodes.get(status.st_ino)) is None:
            inode = _KeptInode(status.st_ino, status.st_size if stat.S_ISREG(status.st_mode) else 0)
            old = {"type": stat.S_IFMT(status.st_mode), "size": inode.size, "attributes": attributes.read(fd, status)}
            if stat.S_ISLNK(status.st_mode):
                old["target"] = os.readlink(b"", dir_fd=fd).hex()
            elif status.st_rdev:
                old["rdev"] = status.st_rdev
            self._append(inode, Kept.INODE, _to_json(old).encode())
            self._inodes[inode.number] = inode
        return inode

    def _link_into_attic(self, fd: int, number: int) -> bool:
        """Hard-link the inode `fd` into the attic under its `number`, to preserve it. Return whether that was done."""
        if self._attic is None or (number in self._inodes and self._inodes[number].is_foreign):
            return False
        try:
            link_inode(fd, self._attic, b"%d" % number)
        except OSError:  # For example, XFS refuses a link into another project's quota.
            return False
        return True

    def _keep_whole(self, fd: int, about: os.stat_result) -> bool:
        """Save all of the inode `fd` before it is deleted, and mark it as gone. Return whether that
        is durable already.
        """
        inode = self._inode(fd)
        if not inode.is_foreign:
            if stat.S_ISDIR(about.st_mode):
                self.keep_folder(fd)
            elif stat.S_ISREG(about.st_mode):
                with scoped(os.open(through(fd), os.O_RDONLY | os.O_CLOEXEC)) as readable:
                    self.keep_discarded(readable, 0)
            self._append(inode, Kept.GONE)
            inode.is_complete = True
            inode.is_foreign = True
        return self._is_durable(inode)

    def _keep_pages(self, inode: _KeptInode, fd: int, offset: int, end: int, new: bytes | None) -> None:
        """Append the pages of `fd` from `offset` to `end` that are not saved yet; with `new`, only those that it
        changes.
        """
        for start, stop in _unkept(inode, offset, end):
            old = _read(fd, start, min(stop, inode.size) - start)
            parts = [(0, len(old))] if new is None else _differing(old, new[start - offset : stop - offset])
            for first, last in parts:
                data = old[first:last]
                if _ZEROS.startswith(data):
                    self._append(inode, Kept.ZEROS, b"%d" % len(data), start + first)
                else:
                    self._append(inode, Kept.DATA, data, start + first)
                _mark(inode, start + first, len(data))

    def _append(self, inode: _KeptInode, kind: Kept, payload: bytes = b"", offset: int = 0) -> None:
        """Append an entry of `kind` for `inode`, and remember up to where the log must be synced for it."""
        self._file.append(kind, inode.number, payload, offset)
        inode.end = self._file.end

    def _is_durable(self, inode: _KeptInode) -> bool:
        """Return whether all entries for `inode` have been synced to disk."""
        return inode.end <= self._file.synced


def begin(fd: int, root: int, at_s: int) -> None:
    """Make the empty file `fd` the undo log of the open directory `root`, and sync it. Raises OSError.

    The tree's present state must be durable; `at_s` is its Unix time.
    """
    file = UndoFile.create(fd, root, at_s)
    UndoLog(file).keep_only_names(root, [file.spare_name])
    file.sync()


def listing(folder: int) -> list[tuple[bytes, int, bool]]:
    """Return each name in `folder` with its inode number, and whether it is a directory. Raises OSError."""
    with os.scandir(os.fsencode(through(folder))) as entries:
        return [(entry.name, entry.inode(), entry.is_dir(follow_symlinks=False)) for entry in entries]


def _inode_number(folder: int, name: bytes) -> int:
    with SuppressGone(errno.ENAMETOOLONG):
        return os.stat(name, dir_fd=folder, follow_symlinks=False).st_ino
    return 0


def _read(fd: int, offset: int, length: int) -> bytes:
    """Read `length` bytes of `fd` from `offset`, padded with zeros beyond the end of the file.

    That part was a hole: if it had been data, it would have been saved when it was cut off. A bad block counts as
    damage, because the old state is not complete then. Waiting would keep the resync from ever mending it.
    """
    try:
        data = os.pread(fd, length, offset)
        while len(data) < length and (more := os.pread(fd, length - len(data), offset + len(data))):
            data += more  # A read ends early before a bad block. Only the next read reports the error.
    except OSError as error:
        if error.errno == errno.EIO:
            raise damaged(f"the disk cannot read a part of {os.fsdecode(path_of(fd))}") from error
        raise
    return data.ljust(length, b"\0")


def _data_ranges(fd: int, offset: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield start and end of each range of `fd` between `offset` and `end` that has data, not a hole."""
    with SuppressGone(errno.ENXIO):  # Only a hole follows.
        while offset < end and (start := os.lseek(fd, offset, os.SEEK_DATA)) < end:
            offset = min(os.lseek(fd, start, os.SEEK_HOLE), end)
            yield start, offset


def _mark(inode: _KeptInode, offset: int, length: int) -> None:
    """Mark the pages in the given byte range of `inode` as saved. The range must lie within one chunk."""
    chunk, first = divmod(offset // _PAGE_BYTES, _CHUNK_PAGES)
    count = -(-length // _PAGE_BYTES)
    inode.pages[chunk] = inode.pages.get(chunk, 0) | ((1 << count) - 1) << first


def _unkept(inode: _KeptInode, offset: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield start and end of each run of pages from `offset` to `end` that is not saved yet. No run
    leaves its chunk.
    """
    page = offset // _PAGE_BYTES
    end_page = -(-end // _PAGE_BYTES) if offset < end else page
    while page < end_page:
        chunk, first = divmod(page, _CHUNK_PAGES)
        kept = inode.pages.get(chunk, 0) >> first
        changes = ~kept if kept & 1 else kept | 1 << (_CHUNK_PAGES - first)
        run_end = min(page + (changes & -changes).bit_length() - 1, end_page)  # The lowest set bit ends the run.
        if not kept & 1:
            yield page * _PAGE_BYTES, run_end * _PAGE_BYTES
        page = run_end


def _differing(old: bytes, new: bytes) -> list[tuple[int, int]]:
    """Return start and end of each run of pages in `old` that `new` would change."""
    runs: list[tuple[int, int]] = []
    view = memoryview(old)
    for start in range(0, len(old), _PAGE_BYTES):
        end = start + _PAGE_BYTES
        if not new.startswith(view[start:end], start):
            runs.append((runs.pop()[0] if runs and runs[-1][1] == start else start, end))
    return runs
