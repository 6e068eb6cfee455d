# SPDX-License-Identifier: Apache-2.0
"""What one version of a path consists of: a tree of checksums. Everything here may raise OSError.

A directory is a blob that lists its entries as JSON. Equal directories are one blob, so to make, compare or send a
version costs what has changed, and not what is there.
"""

from __future__ import annotations

import errno
import grp
import json
import pwd
import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from farmd.base.files.owners import group_id, user_id
from farmd.files.shared_paths.changes import ChangeKind, Changes, above, parent_of
from farmd.files.shared_paths.trees import joined
from farmd.files.shared_paths.version_store.packs import DIGEST_LETTERS, Digest, Packs

BLOCK_BYTES = 64 << 10
LABEL = b"security.selinux".hex()
"""An entry without this attribute takes the label that its place gives it."""
_CACHED_LISTINGS = 64


class ManifestEntry(NamedTuple):
    """A file, directory, link or device. It is the same on every node."""

    mode: int
    user: str | int
    """A number only if the owner has no name."""
    group: str | int
    extended: dict[str, str]
    """See `farmd.files.copying.attributes`."""
    size: int
    data: str
    """The digest of a directory's listing, of a file's only block, or of its blocks' digests. A link's text, or a
    device's number."""
    mtime_ns: int
    """0 for a directory."""
    inode: int
    """Not 0: equal entries were hard links to one file."""

    @property
    def is_directory(self) -> bool:
        """Whether the entry is a directory."""
        return stat.S_ISDIR(self.mode)

    @property
    def permissions(self) -> object:
        """The entry's type, mode, owners and extended attributes, for comparison."""
        return self.mode, self.user, self.group, self.extended


Listing = dict[str, ManifestEntry]


class OwnerNames:
    """Translates between this node's user and group ids and the owners in entries. It caches, so use a new one for each
    piece of work.
    """

    def __init__(self) -> None:
        self.user = cache(_user_name)
        self.group = cache(_group_name)
        self.uid = cache(lambda user: user if isinstance(user, int) else user_id(user))
        self.gid = cache(lambda group: group if isinstance(group, int) else group_id(group))


def _user_name(uid: int) -> str | int:
    """Return the name of the local user `uid`, or the number itself if there is no such user."""
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return uid


def _group_name(gid: int) -> str | int:
    """Return the name of the local group `gid`, or the number itself if there is no such group."""
    with suppress(KeyError):
        return grp.getgrgid(gid).gr_name
    return gid


def put_listing(packs: Packs, listing: Listing) -> Digest:
    """Store a directory's `listing` as a JSON blob in `packs`, and return the blob's digest."""
    return packs.put(json.dumps(listing, sort_keys=True, separators=(",", ":")).encode())


class Manifest:
    """The immutable tree of one version of a shared path."""

    def __init__(self, packs: Packs, root: ManifestEntry) -> None:
        self.packs = packs
        self.root = root
        self._listings: dict[Digest, Listing] = {}

    @classmethod
    def from_text(cls, packs: Packs, text: str) -> Manifest:
        """Build the manifest whose root entry is the JSON `text`, with its blobs in `packs`. The inverse of `text`."""
        return cls(packs, ManifestEntry(*json.loads(text)))

    def text(self) -> str:
        """Return the manifest's root entry as JSON, for the ledger and for other nodes."""
        return json.dumps(self.root)

    def listing(self, folder: ManifestEntry | None) -> Listing:
        """Return the entries of the directory `folder`, or {} if it is no directory. The result is cached: do not
        change it.
        """
        if folder is None or not folder.is_directory:
            return {}
        listing = self._listings.pop(folder.data, None) or _parse_listing(self.packs.get(folder.data))
        self._listings[folder.data] = listing
        if len(self._listings) > _CACHED_LISTINGS:
            del self._listings[next(iter(self._listings))]
        return listing

    def entry(self, name: str) -> ManifestEntry | None:
        """Return the manifest's entry at the relative path `name`, or None if there is none."""
        current: ManifestEntry | None = self.root
        for part in name.split("/") if name else ():
            current = self.listing(current).get(part)
        return current

    def has_directory(self, name: str) -> bool:
        """Return whether the manifest has a directory at the relative path `name`."""
        return (named_entry := self.entry(name)) is not None and named_entry.is_directory

    def blocks(self, file: ManifestEntry) -> list[Digest]:
        """Return the digests of a file's blocks."""
        if file.size <= BLOCK_BYTES:
            return [file.data]
        text = self.packs.get(file.data).hex()
        return [text[start : start + DIGEST_LETTERS] for start in range(0, len(text), DIGEST_LETTERS)]

    def edited(self, edits: Mapping[str, ManifestEntry | None]) -> Manifest:
        """Return a new manifest with the entries in `edits` replaced; None removes a name.

        An edit applies on top of the edits of the directories above it.
        """
        below: dict[str, dict[str, ManifestEntry | None]] = {parent: {} for name in edits for parent in above(name)}
        for name in filter(None, edits):
            below[parent_of(name)][name.rpartition("/")[2]] = edits[name]
        root = edits.get("") or self.root
        for name in sorted(below, reverse=True):
            folder = edits[name] if name in edits else self.entry(name)
            if folder is None or not folder.is_directory:
                raise OSError(errno.ENOTDIR, "the version has no such directory", name)
            listing = {last: child for last, child in (self.listing(folder) | below[name]).items() if child is not None}
            folder = folder._replace(data=put_listing(self.packs, listing))
            if name:
                below[parent_of(name)][name.rpartition("/")[2]] = folder
            else:
                root = folder
        return Manifest(self.packs, root)

    def changes_since(self, old: Manifest) -> Changes:
        """Return the names at which this manifest differs from `old`, each with its kind of change."""
        changes: Changes = {}
        left = [("", old.root, self.root)]
        while left:
            name, before, after = left.pop()
            if not (before.is_directory and after.is_directory):
                if (before.permissions, before.size, before.data) != (after.permissions, after.size, after.data):
                    changes[name] = ChangeKind.CHANGED
                elif before.mtime_ns != after.mtime_ns:
                    changes[name] = ChangeKind.TOUCHED
                continue
            if before.permissions != after.permissions:
                changes[name] = ChangeKind.PERMISSIONS
            old_listing = old.listing(before)
            new_listing = self.listing(after)
            changes |= {joined(name, last): ChangeKind.REMOVED for last in old_listing.keys() - new_listing.keys()}
            changes |= {joined(name, last): ChangeKind.ADDED for last in new_listing.keys() - old_listing.keys()}
            left += [
                (joined(name, last), old_listing[last], child)
                for last, child in new_listing.items()
                if old_listing.get(last, child) != child
            ]
        return changes


def blobs_of(versions: Iterable[Manifest]) -> Iterator[Digest]:
    """Yield the digest of every blob that the manifests `versions` need."""
    seen = set()
    for version in versions:
        left = [version.root]
        while left:
            entry = left.pop()
            if entry.is_directory or stat.S_ISREG(entry.mode):
                yield entry.data
            if (entry.is_directory or entry.size > BLOCK_BYTES) and (entry.size, entry.data) not in seen:
                seen.add((entry.size, entry.data))
                left += version.listing(entry).values()
                yield from version.blocks(entry)


def _parse_listing(data: bytes) -> Listing:
    """Parse a directory's JSON listing. Raises OSError if it is invalid, or if a name could leave the directory.

    A peer may have sent the listing.
    """
    with suppress(ValueError, TypeError, AttributeError):
        listing = {name: ManifestEntry._make(row) for name, row in json.loads(data).items()}
        names = "".join(listing)
        if not ("/" in names or "\0" in names or listing.keys() & {"", ".", ".."}):
            return listing
    raise OSError(errno.EBADMSG, "the version has an invalid directory")
