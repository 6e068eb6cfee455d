# SPDX-License-Identifier: Apache-2.0
"""Unpacks the archive of a release into a private folder, and refuses one that is too large or leads out of it."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterable
from contextlib import closing
from itertools import takewhile
from pathlib import Path, PurePosixPath
from typing import IO

from farmd.base.errors import reason
from farmd.base.files.checkout import REPOSITORIES
from farmd.base.findings.catalogue.releases import (
    ARCHIVE_IS_CHECKOUT,
    ARCHIVE_NOT_UNPACKED,
    ARCHIVE_TOO_LARGE,
    BAD_ARCHIVE,
)
from farmd.base.phrases import in_bytes
from farmd.base.terminal import printable
from farmd.control.operations.deploying.archive_formats import (
    MOST_BYTES,
    MOST_ENTRIES,
    ArchivedKind,
    ArchiveEntry,
    read_entries,
    read_piece,
)

_PREFIX = "farmd-release-"
_MODE = 0o777
"""No set-user-ID: the files get another owner than they had."""
_APPLE_DOUBLE = b"\x00\x05\x16\x07"
"""Begins the file `._NAME`, in which macOS archives the extended attributes of NAME."""


def unpack(stream: IO[bytes], above: Path | None = None) -> tuple[Path, str]:
    """Unpack a release's archive from `stream` into a temporary folder, in `above` if given. Raises FarmError.

    Return the release's folder, for `remove_unpacked`, and the name that this folder has in the archive, or "".

    `tar c build` begins with the folder that holds all the rest. That is the release, as with `tar -C build -c .`.
    """
    top = make_private_folder(above)
    try:
        (files := top / "files").mkdir()
        with closing(read_entries(stream, top)) as entries:
            inner = _Unpacker(files).run(entries)
    except BaseException as error:
        shutil.rmtree(top, ignore_errors=True)
        if isinstance(error, OSError):
            raise ARCHIVE_NOT_UNPACKED.error(folder=top.parent, cause=reason(error)) from error
        raise
    return files / inner, inner


def make_private_folder(above: Path | None = None) -> Path:
    """Make a temporary folder for a release, which `remove_unpacked` deletes by any path below it. Raises FarmError."""
    above = above or Path(os.environ.get("TMPDIR") or "/var/tmp")  # /tmp may be in memory.
    try:
        return Path(tempfile.mkdtemp(prefix=_PREFIX, dir=above)).resolve()
    except OSError as error:
        raise ARCHIVE_NOT_UNPACKED.error(folder=above, cause=reason(error)) from error


def remove_unpacked(release: str) -> None:
    """Delete the temporary folder that `unpack` has made for the path `release`. Any other folder stays."""
    for folder in Path(release).parents:
        if folder.name.startswith(_PREFIX):
            shutil.rmtree(folder, ignore_errors=True)
            return


class _Unpacker:
    """Extracts archive entries only into folders that it has made itself, so no link can lead it elsewhere."""

    def __init__(self, top: Path) -> None:
        self._top = top
        self._folders = {PurePosixPath(): 0o755}
        self._files: set[PurePosixPath] = set()

    def run(self, entries: Iterable[ArchiveEntry]) -> str:
        """Extract `entries`, and return the archive's single top-level folder, or "" if it has none."""
        names: list[PurePosixPath] = []
        repositories = set()
        size = 0
        for count, entry in enumerate(entries, 1):
            name = _safe_entry_path(entry.name)
            size += entry.size
            if count > MOST_ENTRIES or size > MOST_BYTES:
                cause = f"it holds more than {in_bytes(MOST_BYTES)} or {MOST_ENTRIES:,} files"
                raise ARCHIVE_TOO_LARGE.error(cause=cause)
            first_piece = read_piece(entry.contents) if entry.contents else b""
            if not set(name.parts).isdisjoint(REPOSITORIES):
                repositories.add(PurePosixPath(*takewhile(lambda part: part not in REPOSITORIES, name.parts)))
            elif not _is_added_by_macos(name, first_piece):
                names.append(name)
                self._extract_entry(entry, name, first_piece)
        for name, mode in self._folders.items():
            (self._top / name).chmod(mode | 0o700)
        is_wrapped = names and names[0] in self._folders and all(name.is_relative_to(names[0]) for name in names)
        inner = "/".join(names[0].parts) if is_wrapped else ""
        # Only git can tell which of a checkout's files are private, and it must not run on what a CI token has sent.
        if PurePosixPath(inner) in repositories:
            raise ARCHIVE_IS_CHECKOUT.error()
        return inner

    def _extract_entry(self, entry: ArchiveEntry, name: PurePosixPath, piece: bytes) -> None:
        """Create the folder, link or file for `entry` at the path `name`. `piece` is its first, already read data."""
        for folder in reversed(name.parents):
            self._make_folder(folder, name)
        path = self._top / name
        if entry.kind is ArchivedKind.FOLDER:
            self._make_folder(name, name)
            self._folders[name] = entry.mode & _MODE
            return
        original = _safe_entry_path(entry.link) if entry.kind is ArchivedKind.HARD_LINK else None
        if original == name and name in self._files:
            return  # tar was given this file twice.
        if name in self._folders:
            raise BAD_ARCHIVE.error(cause=f"{printable(entry.name)} is both a folder and a file")
        path.unlink(missing_ok=True)
        if entry.kind is ArchivedKind.SYMBOLIC_LINK and entry.link and "\0" not in entry.link:
            path.symlink_to(entry.link)
        elif original is not None and original in self._files:
            os.link(self._top / original, path, follow_symlinks=False)
        elif entry.contents:
            with path.open("xb") as file:
                while piece:
                    file.write(piece)
                    piece = read_piece(entry.contents)
            path.chmod(entry.mode & _MODE)
        else:
            raise BAD_ARCHIVE.error(cause=f"{printable(entry.name)} is no folder, file, or link to a file in it")
        self._files.add(name)

    def _make_folder(self, folder: PurePosixPath, wanted: PurePosixPath) -> None:
        """Create `folder`, which the entry `wanted` needs. Raises FarmError if a link or file is in its place."""
        if folder in self._folders:
            return
        if os.path.lexists(self._top / folder):
            raise BAD_ARCHIVE.error(cause=f"{printable(str(wanted))} leads through a link or a file")
        (self._top / folder).mkdir()
        self._folders[folder] = 0o755


def _safe_entry_path(text: str) -> PurePosixPath:
    """Return an archive entry's name as a relative path. Raises FarmError if it leads out of the archive."""
    name = PurePosixPath(text)
    if name.is_absolute() or ".." in name.parts or "\0" in text:
        raise BAD_ARCHIVE.error(cause=f"{printable(text)} is outside of its folder")
    return name


def _is_added_by_macos(name: PurePosixPath, first_piece: bytes) -> bool:
    """Return whether the archive entry `name`, whose contents begin with `first_piece`, is metadata of macOS.

    A `.DS_Store` would show visitors the names in its folder.
    """
    if "__MACOSX" in name.parts or name.name == ".DS_Store":
        return True
    return name.name.startswith("._") and first_piece.startswith(_APPLE_DOUBLE)
