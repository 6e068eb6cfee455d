# SPDX-License-Identifier: Apache-2.0
"""Reads files into a version. Raises OSError and FarmError.

Sockets are left out: each belongs to the program that listens on it.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Collection
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.sync import SYNC_UNREADABLE
from farmd.files.copying import attributes
from farmd.files.copying.batches import read_plain
from farmd.files.copying.beneath import GONE
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.changes import ChangeKind, Changes, above, parent_of, readable
from farmd.files.shared_paths.version_store.manifest import (
    BLOCK_BYTES,
    LABEL,
    Listing,
    Manifest,
    ManifestEntry,
    OwnerNames,
    put_listing,
)
from farmd.files.shared_paths.version_store.packs import Digest, Packs

_TRIES = 3
_CAPABILITIES = b"security.capability".hex()


class TreeRecorder:
    """Reads the directory `source` for the shared path `path`. `count` gets the bytes of each piece."""

    def __init__(
        self,
        packs: Packs,
        source: Path,
        path: str,
        patterns: trees.Patterns,
        count: Callable[[int], None] = lambda _: None,
    ) -> None:
        """Prepare to read the directory `source` into the blob store `packs`, except what matches `patterns`.

        `path` is the shared path that errors name. `count` gets the bytes of each piece that is read.
        """
        self._packs = packs
        self._source = source
        self._path = path
        self._patterns = patterns
        self._count = count
        self._owners = OwnerNames()
        self._site = ""
        self._new_owner: tuple[str, str] | None = None
        self._released: Manifest | None = None
        self._left_out: Collection[str] = ()

    def whole(self) -> Manifest:
        """Record the whole source directory in the store, and return its manifest."""
        if (root := self._record_tree("")) is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self._source))
        return Manifest(self._packs, root)

    def empty(self) -> Manifest:
        """Return the manifest of a version that has the source directory's permissions, and nothing in it."""
        with trees.opened(self._source, "") as fd:
            return Manifest(self._packs, self._directory(fd)._replace(data=put_listing(self._packs, {})))

    def changed(self, base: Manifest, changes: Changes) -> Manifest:
        """Return the manifest `base` with the names in `changes` recorded anew from the source directory."""
        edits: dict[str, ManifestEntry | None] = {}
        for name in sorted(changes):
            if changes[name] is not ChangeKind.PERMISSIONS:
                edits[name] = self._record_tree(name) if trees.is_directory(self._source, name) else self._single(name)
            elif (old := base.entry(name)) is not None:
                with trees.opened(self._source, name) as fd:
                    edits[name] = self._directory(fd)._replace(data=old.data)
        return base.edited(edits)

    def release(
        self, base: Manifest, site: str, owner: tuple[str, str] | None = None, left_out: Collection[str] = ()
    ) -> Manifest:
        """Return the manifest `base` with its directory `site` replaced by the contents of the source directory.

        A checkout has new times and the SELinux labels of a home folder, and neither is a change. `site` keeps its
        permissions; a new one gets those of the directory above it. With `owner`, a user's and a group's name, `site`
        and all in it belong to them. The source's names `left_out` are skipped.
        """
        self._left_out = left_out
        self._new_owner = owner
        self._site = site
        self._released = base
        edits = {}
        folder = base.root
        for name in reversed([site, *above(site)]):
            folder = base.entry(name) or folder._replace(data=put_listing(self._packs, {}))
            if not folder.is_directory:
                raise OSError(errno.ENOTDIR, "it is a link or a file, and not a directory", name)
            edits[name] = folder
        if owner is not None:
            folder = folder._replace(user=owner[0], group=owner[1])
        return base.edited(edits | {site: folder._replace(data=self.whole().root.data)})

    def _record_tree(self, top: str) -> ManifestEntry | None:
        """Record the directory `top` with all below it, and return its entry; None if it has vanished.

        Any user can nest directories without limit, so this does not recurse.
        """
        way = [first] if (first := self._read_directory(top)) else []
        while way:
            name, folder, listing, left = way[-1]
            if left:
                way += filter(None, [self._read_directory(trees.joined(name, left.pop()))])
                continue
            way.pop()
            if (base := self._released) is not None:
                old = base.listing(base.entry(self._name_in_shared_path(name)))
                for last, entry in listing.items():
                    listing[last] = _as_released(_given_to(self._new_owner, entry), old.get(last))
            folder = folder._replace(data=put_listing(self._packs, listing))
            if not way:
                return folder
            way[-1][2][os.path.basename(name)] = folder
        return None

    def _name_in_shared_path(self, name: str) -> str:
        """Return the name in the shared path of the source's entry `name`, which a release puts below its site."""
        return trees.joined(self._site, name) if name else self._site

    def _read_directory(self, name: str) -> tuple[str, ManifestEntry, Listing, list[str]] | None:
        """Record the files in the directory `name`, or return None if it has vanished.

        The result is the name, the directory's own entry, its files' entries, and the names of its subdirectories.
        """
        listing: Listing = {}
        folders = []
        files = []
        shared = self._name_in_shared_path(name)
        try:
            with trees.opened(self._source, name) as fd, os.scandir(fd) as entries:
                for child in entries:
                    if trees.is_excluded(self._patterns, trees.joined(shared, child.name)):
                        continue
                    if trees.joined(name, child.name) in self._left_out:
                        continue
                    if child.is_dir(follow_symlinks=False):
                        folders.append(child.name)
                    elif child.is_file(follow_symlinks=False):
                        files.append(child.name)
                    elif entry := self._leaf(fd, name, child.name, is_file=False):
                        listing[child.name] = entry
                return name, self._directory(fd), listing | self._record_files(fd, name, sorted(files)), folders
        except OSError as error:
            if error.errno == errno.EXDEV:
                raise self._unreadable(name, "a file system is mounted there") from error
            if error.errno in GONE and not trees.is_directory(self._source, name):
                return None
            raise

    def _record_files(self, parent: int, folder: str, names: list[str]) -> Listing:
        """Store the regular files `names` of the open directory `parent`, called `folder`, and return their entries."""
        listing = {}
        for last, mode, uid, gid, mtime_ns, data in read_plain(parent, names, BLOCK_BYTES):
            user = self._owners.user(uid)
            group = self._owners.group(gid)
            listing[last] = ManifestEntry(mode, user, group, {}, len(data), self._packs.put(data), mtime_ns, 0)
            self._count(len(data))
        for last in names:
            if last not in listing and (entry := self._leaf(parent, folder, last, is_file=True)):
                listing[last] = entry
        return listing

    def _directory(self, fd: int) -> ManifestEntry:
        """Return the manifest entry for the open directory `fd`, as yet without its listing."""
        return self._entry(os.fstat(fd), attributes.extended(fd), 0, "")._replace(mtime_ns=0, inode=0)

    def _single(self, name: str) -> ManifestEntry | None:
        """Record the file, link or device `name`, and return its entry; None if it is missing or a socket."""
        if (status := trees.lstat_or_none(self._source, name)) is None:
            return None
        with trees.opened(self._source, parent_of(name)) as fd:
            return self._leaf(fd, parent_of(name), os.path.basename(name), is_file=stat.S_ISREG(status.st_mode))

    def _leaf(self, parent: int, folder: str, last: str, *, is_file: bool) -> ManifestEntry | None:
        """Record the entry `last` of the open directory `parent`, and return its manifest entry; None if missing or a
        socket.

        The entry must be no directory. `folder` is the name of `parent`, for errors. `is_file` says that it is a
        regular file; only that is really opened, as a device would act on it. Raises FarmError if it is unreadable or
        keeps changing.
        """
        for _ in range(_TRIES):
            try:
                fd = os.open(last, trees.READING if is_file else os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
            except FileNotFoundError:
                return None
            except OSError as error:
                raise self._unreadable(trees.joined(folder, last), os.strerror(error.errno or 0)) from error
            with scoped(fd):
                status = os.fstat(fd)
                if stat.S_ISSOCK(status.st_mode):
                    return None
                if stat.S_ISREG(status.st_mode) != is_file or stat.S_ISDIR(status.st_mode):
                    break
                if not is_file:
                    data = os.readlink("", dir_fd=fd) if stat.S_ISLNK(status.st_mode) else str(status.st_rdev)
                    return self._entry(status, attributes.extended(fd), 0, data)
                data = self._store_contents(fd, status.st_size)
                after = os.fstat(fd)
                if after.st_ctime_ns == status.st_ctime_ns and after.st_size == status.st_size:
                    return self._entry(status, attributes.extended(fd, is_open=True), status.st_size, data)
        raise self._unreadable(trees.joined(folder, last), "it changes all the time")

    def _store_contents(self, fd: int, size: int) -> Digest:
        """Store the `size` bytes of the open file `fd` in blocks, and return the digest of its block or block list."""
        if size <= BLOCK_BYTES:
            self._count(size)
            return self._packs.put(os.read(fd, size))
        digests = bytearray()
        for offset in range(0, size, BLOCK_BYTES):
            digests += bytes.fromhex(self._packs.put(os.pread(fd, BLOCK_BYTES, offset)))
            self._count(BLOCK_BYTES)
        return self._packs.put(bytes(digests))

    def _entry(self, status: os.stat_result, extended: dict[str, str], size: int, data: str) -> ManifestEntry:
        """Build the manifest entry for a file with the stat result `status`, with its owner given by name.

        `extended` are its extended attributes. `data` is its blob's digest, a link's target, or a device's number.
        """
        user = self._owners.user(status.st_uid)
        group = self._owners.group(status.st_gid)
        inode = status.st_ino if status.st_nlink > 1 else 0
        return ManifestEntry(status.st_mode, user, group, extended, size, data, status.st_mtime_ns, inode)

    def _unreadable(self, name: str, cause: str) -> FarmError:
        """Return the error that the entry `name` cannot be read because of `cause`."""
        return SYNC_UNREADABLE.error(path=self._path, name=readable(name) or ".", cause=cause)


def _given_to(owner: tuple[str, str] | None, entry: ManifestEntry) -> ManifestEntry:
    """Return `entry` with the user and group `owner`; unchanged if that is None.

    As with chown, a file that changes hands loses its set-id bits and capabilities.
    """
    if owner is None or owner == (entry.user, entry.group):
        return entry
    entry = entry._replace(user=owner[0], group=owner[1])
    if entry.is_directory:
        return entry
    extended = {name: value for name, value in entry.extended.items() if name != _CAPABILITIES}
    return entry._replace(mode=entry.mode & ~(stat.S_ISUID | stat.S_ISGID), extended=extended)


def _as_released(new: ManifestEntry, old: ManifestEntry | None) -> ManifestEntry:
    """Return a release's entry `new` with the SELinux label of `old`, or `old` if only time and inode differ."""
    extended = {name: value for name, value in new.extended.items() if name != LABEL}
    if old is not None and LABEL in old.extended:
        extended[LABEL] = old.extended[LABEL]
    new = new._replace(extended=extended)
    return old if old is not None and new._replace(mtime_ns=old.mtime_ns, inode=old.inode) == old else new
