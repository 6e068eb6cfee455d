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
from farmd.sync.changes import ChangeKind, Changes, above, parent_of
from farmd.sync.packs import DIGEST_LETTERS, Digest, Packs
from farmd.sync.trees import joined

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
    """See `farmd.trees.attributes`."""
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
        """Whether it has a listing."""
        return stat.S_ISDIR(self.mode)

    @property
    def permissions(self) -> object:
        """Its type, mode, owners and extended attributes."""
        return self.mode, self.user, self.group, self.extended


Listing = dict[str, ManifestEntry]


class OwnerNames:
    """Translates between this node's numbers and the owners in entries. Use one for one piece of work."""

    def __init__(self) -> None:
        self.user = cache(_user_name)
        self.group = cache(_group_name)
        self.uid = cache(lambda user: user if isinstance(user, int) else user_id(user))
        self.gid = cache(lambda group: group if isinstance(group, int) else group_id(group))


def _user_name(uid: int) -> str | int:
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return uid


def _group_name(gid: int) -> str | int:
    with suppress(KeyError):
        return grp.getgrgid(gid).gr_name
    return gid


def put_listing(packs: Packs, listing: Listing) -> Digest:
    """Store a directory's entries."""
    return packs.put(json.dumps(listing, sort_keys=True, separators=(",", ":")).encode())


class Manifest:
    """One version. It never changes."""

    def __init__(self, packs: Packs, root: ManifestEntry) -> None:
        self.packs = packs
        self.root = root
        self._listings: dict[Digest, Listing] = {}

    @classmethod
    def from_text(cls, packs: Packs, text: str) -> Manifest:
        """Return the version that `text` has described."""
        return cls(packs, ManifestEntry(*json.loads(text)))

    def text(self) -> str:
        """Return its root, for the ledger and for other nodes."""
        return json.dumps(self.root)

    def listing(self, folder: ManifestEntry | None) -> Listing:
        """Return the entries of a directory; none of anything else. Do not change them."""
        if folder is None or not folder.is_directory:
            return {}
        listing = self._listings.pop(folder.data, None) or _parse(self.packs.get(folder.data))
        self._listings[folder.data] = listing
        if len(self._listings) > _CACHED_LISTINGS:
            del self._listings[next(iter(self._listings))]
        return listing

    def entry(self, name: str) -> ManifestEntry | None:
        """Return what it has at this name."""
        found: ManifestEntry | None = self.root
        for part in name.split("/") if name else ():
            found = self.listing(found).get(part)
        return found

    def has_directory(self, name: str) -> bool:
        """Whether it has a directory at this name."""
        return (found := self.entry(name)) is not None and found.is_directory

    def blocks(self, file: ManifestEntry) -> list[Digest]:
        """Return the digests of a file's blocks."""
        if file.size <= BLOCK_BYTES:
            return [file.data]
        text = self.packs.get(file.data).hex()
        return [text[at : at + DIGEST_LETTERS] for at in range(0, len(text), DIGEST_LETTERS)]

    def edited(self, edits: Mapping[str, ManifestEntry | None]) -> Manifest:
        """Return a version with these entries; None removes a name. An edit applies on top of those above it."""
        below: dict[str, dict[str, ManifestEntry | None]] = {each: {} for name in edits for each in above(name)}
        for name in filter(None, edits):
            below[parent_of(name)][name.rpartition("/")[2]] = edits[name]
        root = edits.get("") or self.root
        for name in sorted(below, reverse=True):
            folder = edits[name] if name in edits else self.entry(name)
            if folder is None or not folder.is_directory:
                raise OSError(errno.ENOTDIR, "the version has no such directory", name)
            listing = {last: one for last, one in (self.listing(folder) | below[name]).items() if one is not None}
            folder = folder._replace(data=put_listing(self.packs, listing))
            if name:
                below[parent_of(name)][name.rpartition("/")[2]] = folder
            else:
                root = folder
        return Manifest(self.packs, root)

    def changes_since(self, old: Manifest) -> Changes:
        """Return how it differs from another version."""
        found: Changes = {}
        left = [("", old.root, self.root)]
        while left:
            name, before, after = left.pop()
            if not (before.is_directory and after.is_directory):
                if (before.permissions, before.size, before.data) != (after.permissions, after.size, after.data):
                    found[name] = ChangeKind.CHANGED
                elif before.mtime_ns != after.mtime_ns:
                    found[name] = ChangeKind.TOUCHED
                continue
            if before.permissions != after.permissions:
                found[name] = ChangeKind.PERMISSIONS
            theirs = old.listing(before)
            ours = self.listing(after)
            found |= {joined(name, last): ChangeKind.REMOVED for last in theirs.keys() - ours.keys()}
            found |= {joined(name, last): ChangeKind.ADDED for last in ours.keys() - theirs.keys()}
            left += [(joined(name, n), theirs[n], one) for n, one in ours.items() if theirs.get(n, one) != one]
        return found


def blobs_of(versions: Iterable[Manifest]) -> Iterator[Digest]:
    """Yield every blob that these versions need."""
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


def _parse(data: bytes) -> Listing:
    """A peer may have sent it, so no name may lead out of its directory."""
    with suppress(ValueError, TypeError, AttributeError):
        listing = {name: ManifestEntry._make(row) for name, row in json.loads(data).items()}
        names = "".join(listing)
        if not ("/" in names or "\0" in names or listing.keys() & {"", ".", ".."}):
            return listing
    raise OSError(errno.EBADMSG, "the version has an invalid directory")
