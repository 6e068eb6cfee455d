# SPDX-License-Identifier: Apache-2.0
"""Returns a tree to the state that its undo log has kept.

A rollback changes only what the log has kept, and never takes the last name from an inode that it still needs. So
after a crash it can be repeated, or a resync can go on with the same log.

A confined process has written the log, so it is not trusted. Only inodes that are found in the tree or the attic are
opened. Finding them lists every directory, but reads no file.
"""

from __future__ import annotations

import errno
import json
import os
import secrets
import stat
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from farmd.base.files.handles import OpenFd, scoped, through
from farmd.files.copying import attributes, beneath
from farmd.files.copying.native import make_directory, punch, write_keeping_holes
from farmd.files.copying.undo.file import Kept, UndoEntry, UndoFile, damaged
from farmd.files.copying.undo.log import listing

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY


@dataclass(slots=True)
class _OldInode:
    """The old state of one inode, as the undo log has it."""

    facts: dict[str, Any]
    """See `Kept.INODE`."""
    contents: list[UndoEntry] = field(default_factory=list)
    names: dict[bytes, int] = field(default_factory=dict)
    has_all_names: bool = False

    def inode_at(self, name: bytes, present: int) -> int:
        """Return the inode that `name` led to in the old state, or 0 if none. `present` is the inode that it leads to
        now.
        """
        return self.names.get(name, 0 if self.has_all_names else present)


class Rollback:
    """One rollback of one tree. Nothing else may change the tree meanwhile."""

    def __init__(self, root: int, file: UndoFile, attic: int) -> None:
        """Prepare to roll the open directory `root` back by the undo log `file`, and change nothing.

        `attic` is the open folder with the hard links to removed files. Raises OSError: EUCLEAN if the old state is not
        complete.
        """
        self._root = root
        self._file = file
        self._attic = attic
        self._top = os.fstat(root).st_ino
        self._old: dict[int, _OldInode] = {}
        self._gone: set[int] = set()
        """Inodes that are made anew. Whatever has their numbers now is in the way."""
        self._handles: dict[int, bytes] = {}
        """By the number in the old state."""
        self._children: dict[int, dict[bytes, int]] = {}
        """Each directory's subdirectories, and its files that the log mentions, before the rollback."""
        self._places: dict[int, tuple[bytes, bytes]] = {}
        """Where each directory is now: its parent's handle, and its name."""
        if not file.belongs_to(root):
            raise damaged("the undo log belongs to another directory")
        try:
            self._read_log()
            self._find_inodes()
            self._needed = dict.fromkeys(self._old_tree())
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            raise damaged(f"the undo log is invalid: {error!r}") from error

    def run(self) -> None:
        """Return the tree to the state that the undo log has kept, durably, and empty the attic. Raises OSError.

        After a crash or an error, the rollback can be repeated.
        """
        self._file.settle()
        changed = [(number, self._old[number]) for number in self._needed if number in self._old]
        folders = [(number, old) for number, old in changed if stat.S_ISDIR(old.facts["type"])]
        with beneath.file_systems(self._root) as file_systems:
            for number, old in changed:  # First, because the disk may be full.
                self._free_room(number, old)
            for number, old in folders:
                self._park_wrong_names(number, old)
            for number, old in folders:
                self._give_names(number, old)
            beneath.sync_each(file_systems)  # The old names must be durable before the spare ones go.
            beneath.remove_at(self._root, self._file.spare_name)
            for name, _ in self._in_attic():
                os.unlink(name, dir_fd=self._attic)
            for number, old in changed:
                self._restore_inode(number, old)
            beneath.sync_each(file_systems)

    # ---- what there was, and what there is ----

    def _read_log(self) -> None:
        """Load the old state of each inode from the undo log, checking every payload."""
        for entry in self._file.entries():
            payload = self._file.payload(entry)
            match entry.kind:
                case Kept.INODE:
                    self._old[entry.inode] = _OldInode(json.loads(payload))
                case Kept.DATA | Kept.ZEROS:
                    self._old[entry.inode].contents.append(entry)
                case Kept.NAMES | Kept.ALL_NAMES:
                    old = self._old[entry.inode]
                    old.names |= {_name(name): int(number) for name, number in json.loads(payload).items()}
                    old.has_all_names = entry.kind is Kept.ALL_NAMES
                case Kept.GONE:
                    self._gone.add(entry.inode)

    def _find_inodes(self) -> None:
        """Walk the tree and the attic, to find the handles of all directories and of the files that
        the log mentions.
        """
        mentioned = set(self._old).union(*(old.names.values() for old in self._old.values()))
        self._handles[self._top] = beneath.handle_of(self._root)
        left = [self._top]
        while left:
            parent = left.pop()
            children = self._children[parent] = {}
            with self._open(parent, _DIRECTORY) as folder:
                for name, number, is_folder in listing(folder):
                    if is_folder or number in mentioned:
                        children[name] = number
                        self._handles[number] = _handle(folder, name)
                    if is_folder:
                        self._places[number] = (self._handles[parent], name)
                        left.append(number)
        for name, number in self._in_attic():
            self._handles[number] = _handle(self._attic, name)
        for number in self._gone:
            self._handles.pop(number, None)

    def _in_attic(self) -> list[tuple[bytes, int]]:
        return [(name, number) for name, number, _ in listing(self._attic) if name == b"%d" % number]

    def _old_tree(self) -> Iterator[int]:
        """Yield the inode numbers of the old state's directories and of its files that the log mentions, parents first.

        Raises OSError if one of them was deleted and cannot be made again.
        """
        seen = {0, self._top}
        left = [self._top]
        while left:
            number = left.pop()
            if number not in self._handles and number not in self._gone:
                raise damaged(f"a file that it needs was deleted (inode {number})")
            yield number
            names = {} if number in self._gone else self._children.get(number, {})
            if (old := self._old.get(number)) is not None:
                names = old.names if old.has_all_names else names | old.names
            left += set(names.values()) - seen
            seen.update(names.values())

    def _open(self, number: int, flags: int) -> OpenFd[int]:
        """Open with `flags` the inode that had `number` in the old state, for a `with` statement."""
        return scoped(beneath.open_by_handle(self._root, self._handles[number], flags))

    def _open_file(self, number: int) -> OpenFd[int]:
        """Open for writing the regular file that had `number` in the old state. Raises OSError if it is of another
        type.
        """
        with self._open(number, os.O_PATH) as fd:
            if not stat.S_ISREG(os.fstat(fd).st_mode):
                raise damaged(f"a file that it needs was replaced (inode {number})")
            return scoped(os.open(through(fd), os.O_RDWR | os.O_CLOEXEC))

    # ---- changes ----

    def _wrong_names(self, number: int, old: _OldInode) -> Iterator[tuple[int, bytes, int, bool]]:
        """Yield each entry of the directory `number` that the `old` state lacks: (open directory, name, inode, is a
        directory).
        """
        if number in self._gone:
            return
        with self._open(number, _DIRECTORY) as folder:
            for name, present, is_folder in listing(folder):
                if name != self._file.spare_name and (present in self._gone or old.inode_at(name, present) != present):
                    yield folder, name, present, is_folder

    def _free_room(self, number: int, old: _OldInode) -> None:
        """Free disk space before the rollback: delete a directory's surplus files, or give a file its old size."""
        if stat.S_ISDIR(old.facts["type"]):
            for folder, name, present, is_folder in self._wrong_names(number, old):
                if not is_folder and (present in self._gone or present not in self._needed):
                    os.unlink(name, dir_fd=folder)
        elif stat.S_ISREG(old.facts["type"]) and number not in self._gone:
            with self._open_file(number) as fd:
                attributes.give_size(fd, old.facts["size"])

    def _park_wrong_names(self, number: int, old: _OldInode) -> None:
        """Move the entries that the `old` directory lacked into a spare directory: they may belong elsewhere."""
        for folder, name, present, _ in self._wrong_names(number, old):
            with suppress(FileExistsError):
                make_directory(self._root, self._file.spare_name)
            with scoped(beneath.open_below(self._root, self._file.spare_name, _DIRECTORY)) as spare:
                parked = secrets.token_hex(16).encode()
                os.rename(name, parked, src_dir_fd=folder, dst_dir_fd=spare)
                if present in self._places:
                    self._places[present] = (beneath.handle_of(spare), parked)

    def _give_names(self, number: int, old: _OldInode) -> None:
        """Restore the missing names of the directory `number`, by creating, moving or linking their inodes."""
        with self._open(number, _DIRECTORY) as folder:
            present = {name for name, _, _ in listing(folder)}
            for name, child in old.names.items():
                if not child or name in present:
                    continue
                if child not in self._handles:
                    _make(folder, name, self._old[child].facts)
                    self._handles[child] = _handle(folder, name)
                elif child in self._places and child not in self._gone:
                    parent, present_name = self._places[child]
                    with scoped(beneath.open_by_handle(self._root, parent, _DIRECTORY)) as source:
                        os.rename(present_name, name, src_dir_fd=source, dst_dir_fd=folder)
                else:
                    with self._open(child, os.O_PATH) as fd:
                        beneath.link_inode(fd, folder, name)

    def _restore_inode(self, number: int, old: _OldInode) -> None:
        if stat.S_ISREG(old.facts["type"]):
            with self._open_file(number) as fd:
                attributes.give_size(fd, old.facts["size"])
                for entry in old.contents:
                    if entry.kind is Kept.DATA:
                        write_keeping_holes(fd, self._file.payload(entry), entry.offset)
                    else:
                        punch(fd, entry.offset, int(self._file.payload(entry)))
        with self._open(number, os.O_PATH) as fd:
            attributes.apply(fd, old.facts["attributes"])


def _name(text: str) -> bytes:
    """Decode a hexadecimal file name from the log. Raises ValueError if it is not a single valid name."""
    name = bytes.fromhex(text)
    if name in (b"", b".", b"..") or b"/" in name or b"\0" in name:
        raise ValueError(f"{name!r} is no name in a directory")
    return name


def _handle(folder: int, name: bytes) -> bytes:
    """Return the file handle of `name` in `folder`. Raises OSError if it is on another subvolume."""
    with scoped(beneath.open_below(folder, name, os.O_PATH)) as fd:
        if os.fstat(fd).st_dev != os.fstat(folder).st_dev:  # A subvolume numbers its inodes by itself.
            raise OSError(errno.EXDEV, "move this subvolume out of the replica", os.fsdecode(name))
        return beneath.handle_of(fd)


def _make(folder: int, name: bytes, facts: dict[str, Any]) -> None:
    """Create `name` in `folder` as the directory, symlink, empty file or special file that `facts` describe."""
    if stat.S_ISDIR(facts["type"]):
        make_directory(folder, name)
    elif stat.S_ISLNK(facts["type"]):
        os.symlink(bytes.fromhex(facts["target"]), name, dir_fd=folder)
    else:
        os.mknod(name, facts["type"] | 0o600, facts.get("rdev", 0), dir_fd=folder)
