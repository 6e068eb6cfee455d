# SPDX-License-Identifier: Apache-2.0
"""Makes the files of a version. Raises OSError and FarmError."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.files.durable import write_all
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.sync import SYNC_UNKNOWN_OWNER
from farmd.files.copying import attributes
from farmd.files.copying.batches import PlainFile, make_plain
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.changes import parent_of
from farmd.files.shared_paths.version_store.manifest import (
    BLOCK_BYTES,
    LABEL,
    Listing,
    Manifest,
    ManifestEntry,
    OwnerNames,
)
from farmd.files.shared_paths.version_store.packs import Digest

_ZEROS = bytes(BLOCK_BYTES)


class TreeExtractor:
    """Writes `version` of the shared path `path` on the node `me`. `count` gets the bytes of each piece."""

    def __init__(
        self,
        version: Manifest,
        path: str,
        me: str,
        patterns: trees.Patterns,
        count: Callable[[int], None] = lambda _: None,
    ) -> None:
        """Prepare to write the files of `version`, except those that match the exclude `patterns`.

        Errors name the shared path `path` and the node `me`. `count` gets the bytes of each piece that is written.
        """
        self.version = version
        self._subject = {"path": path, "me": me}
        self._patterns = patterns
        self._count = count
        self._owners = OwnerNames()
        self._linked: dict[str, str] = {}
        self.begin_file: Callable[[str, int], Sequence[Digest]] = lambda _, __: ()
        """Gets a new file's name and descriptor. It may give that some blocks, and returns their digests."""

    def give_permissions(self, root: Path, directories: Iterable[str]) -> None:
        """Give these `directories` of `root` the owner, mode and attributes that they have in the version."""
        for name in directories:
            if (entry := self.version.entry(name)) is not None:
                with trees.opened(root, name) as fd:
                    self._apply_attributes(fd, entry)

    def extract(self, root: Path, names: Iterable[str]) -> None:
        """Create the version's entries `names` in `root`, with everything below them.

        `root` must have their parent directories, and be out of other users' reach.
        """
        tops: dict[str, Listing] = {}
        for name in sorted(names):
            if (entry := self.version.entry(name)) is not None:
                tops.setdefault(parent_of(name), {})[os.path.basename(name)] = entry
        left = [below for folder, listing in tops.items() for below in self._fill(root, folder, listing)]
        while left:
            folder, directory = left.pop()
            left += self._fill(root, folder, self.version.listing(directory))

    def _fill(self, root: Path, folder: str, listing: Listing) -> list[tuple[str, ManifestEntry]]:
        """Create the entries of `listing` in the directory `folder`, and return the still empty
        directories among them.
        """
        directories = []
        plain = []
        with trees.opened(root, folder) as parent:
            inherits = bool(attributes.extended(parent).keys() - {LABEL})  # Such as a default ACL.
            for last, entry in listing.items():
                name = trees.joined(folder, last)
                if trees.is_excluded(self._patterns, name):
                    continue
                if not stat.S_ISREG(entry.mode):
                    self._make_other(parent, last, entry)
                    directories += [(name, entry)] if entry.is_directory else []
                elif not (inherits or entry.extended or entry.inode or entry.size > BLOCK_BYTES):
                    plain.append(last)
                elif not (entry.inode and self._link(root, parent, name, entry)):
                    self._make_file(parent, name, entry)
            make_plain(parent, (self._plain(last, listing[last]) for last in plain))
        return directories

    def _plain(self, last: str, entry: ManifestEntry) -> PlainFile:
        """Return the description of the small file `entry`, named `last`, that `make_plain` needs to write it."""
        uid, gid = self._owner_ids(entry)
        self._count(entry.size)
        return last, entry.mode, uid, gid, entry.mtime_ns, self.version.packs.get(entry.data)

    def _link(self, root: Path, parent: int, name: str, entry: ManifestEntry) -> bool:
        """Create `name` as a hard link if a file with the same `entry` was extracted into `root` before.

        `parent` is the open directory that gets the link. Return False if the caller must write the file; later equal
        entries then link to the first one.
        """
        if (first := self._linked.setdefault(repr(entry), name)) != name:
            with suppress(OSError):
                os.link(root / first, os.path.basename(name), dst_dir_fd=parent, follow_symlinks=False)
                return True
        return False

    def _make_file(self, parent: int, name: str, entry: ManifestEntry) -> None:
        """Write the regular file `entry` into `parent`, the open directory of `name`. Blocks of zeros stay holes."""
        with scoped(os.open(os.path.basename(name), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent)) as fd:
            present = iter(self.begin_file(name, fd) if entry.size > BLOCK_BYTES else ())
            offset = 0
            for digest in self.version.blocks(entry):
                if digest != (earlier := next(present, None)):
                    block = self.version.packs.get(digest)
                    if block != _ZEROS or earlier:
                        write_all(fd, block, offset)
                    self._count(len(block))
                offset += BLOCK_BYTES
                if not offset % trees.WRITE_BEHIND_BYTES:
                    trees.begin_flush(fd)
            if entry.size >= BLOCK_BYTES:
                os.ftruncate(fd, entry.size)
            self._apply_attributes(fd, entry)

    def _make_other(self, parent: int, last: str, entry: ManifestEntry) -> None:
        """Create the directory, symbolic link or special file `entry` as `last` in the open directory `parent`."""
        if entry.is_directory:
            os.mkdir(last, 0o700, dir_fd=parent)
        elif stat.S_ISLNK(entry.mode):
            os.symlink(entry.data, last, dir_fd=parent)
        else:
            os.mknod(last, stat.S_IFMT(entry.mode), int(entry.data), dir_fd=parent)
        with scoped(os.open(last, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)) as fd:
            self._apply_attributes(fd, entry)

    def _apply_attributes(self, fd: int, entry: ManifestEntry) -> None:
        """Give the open file `fd` the owner, mode, time and extended attributes of `entry`."""
        uid, gid = self._owner_ids(entry)
        label = {name: value for name, value in attributes.extended(fd).items() if name == LABEL}
        mtime_ns = time.time_ns() if entry.is_directory else entry.mtime_ns
        mode = stat.S_IMODE(entry.mode)
        attributes.apply(fd, {"m": mode, "u": uid, "g": gid, "t": mtime_ns, "x": label | entry.extended})

    def _owner_ids(self, entry: ManifestEntry) -> tuple[int, int]:
        """Return the local user and group ids for the owner of `entry`. Raises FarmError if this node lacks one."""
        if (uid := self._owners.uid(entry.user)) is None:
            raise SYNC_UNKNOWN_OWNER.error(kind="user", name=entry.user, **self._subject)
        if (gid := self._owners.gid(entry.group)) is None:
            raise SYNC_UNKNOWN_OWNER.error(kind="group", name=entry.group, **self._subject)
        return uid, gid
