# SPDX-License-Identifier: Apache-2.0
"""Unpacks the tar archive of a release into a private folder, and refuses one that is cut off or leads out of it."""

from __future__ import annotations

import bz2
import gzip
import lzma
import os
import shutil
import tarfile
import tempfile
import zlib
from io import BufferedIOBase, BufferedReader
from pathlib import Path, PurePosixPath
from typing import IO, cast

from farmd.base.errors import reason
from farmd.base.phrases import in_bytes
from farmd.base.terminal import printable
from farmd.findings.catalogue.releases import ARCHIVE_NOT_UNPACKED, ARCHIVE_TOO_LARGE, BAD_ARCHIVE

MOST_BYTES = 4 << 30
MOST_ENTRIES = 500_000
_PREFIX = "farmd-release-"
_PACKED = {b"\x1f\x8b": gzip.open, b"\xfd7zXZ\0": lzma.open, b"BZh9": bz2.open}
_END_BYTES = 2 * tarfile.BLOCKSIZE
_PIECE_BYTES = 1 << 20
_MODE = 0o777
"""No set-user-ID: the files get another owner than they had."""


def unpack(stream: BufferedReader) -> tuple[Path, str]:
    """Return the release's folder, for `remove_unpacked`, and the name that it has in the archive. Raises FarmError.

    `tar c build` begins with the folder that holds all the rest. That is the release, as with `tar -C build -c .`.
    """
    above = os.environ.get("TMPDIR") or "/var/tmp"  # /tmp may be in memory.
    try:
        top = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=above)).resolve()
    except OSError as error:
        raise ARCHIVE_NOT_UNPACKED.error(folder=above, cause=reason(error)) from error
    try:
        (files := top / "files").mkdir()
        inner = _Unpacker(_CountedStream(stream), files).run()
    except BaseException as error:
        shutil.rmtree(top, ignore_errors=True)
        if isinstance(error, tarfile.TarError):
            raise BAD_ARCHIVE.error(cause=f"it is cut off, or no tar archive: {error}") from error
        if isinstance(error, OSError):
            raise ARCHIVE_NOT_UNPACKED.error(folder=above, cause=reason(error)) from error
        raise
    return files / inner, inner


def remove_unpacked(release: str) -> None:
    """Remove what `unpack` has made for this release. Any other folder stays."""
    for folder in Path(release).parents:
        if folder.name.startswith(_PREFIX):
            shutil.rmtree(folder, ignore_errors=True)
            return


class _CountedStream:
    """The archive without its compression. It notes where the last byte other than zero is."""

    def __init__(self, stream: BufferedReader) -> None:
        self._stream: BufferedIOBase = stream
        head = stream.peek(8)
        for magic, opened in _PACKED.items():
            if head.startswith(magic):
                self._stream = opened(stream)  # type: ignore[operator]
        self.count = 0
        self.data_end = 0

    def read(self, size: int) -> bytes:
        try:
            piece = self._stream.read(size)
        except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
            raise BAD_ARCHIVE.error(cause=f"it is cut off or damaged: {error}") from error
        if data := piece.rstrip(b"\0"):
            self.data_end = self.count + len(data)
        self.count += len(piece)
        if self.count > MOST_BYTES:
            raise ARCHIVE_TOO_LARGE.error(cause=f"it holds more than {in_bytes(MOST_BYTES)}")
        return piece


class _Unpacker:
    """Writes only into folders that it has made itself, so no link in the archive can lead it elsewhere."""

    def __init__(self, stream: _CountedStream, top: Path) -> None:
        self._stream = stream
        self._top = top
        self._folders = {PurePosixPath(): 0o755}
        self._files: set[PurePosixPath] = set()
        self._size = 0

    def run(self) -> str:
        """Return the folder that the archive begins with and that holds all else, or ""."""
        names: list[PurePosixPath] = []
        with tarfile.open(fileobj=cast(IO[bytes], self._stream), mode="r|") as archive:
            for entry in archive:
                names.append(self._name(entry.name))
                self._size += entry.size
                if len(names) > MOST_ENTRIES or self._size > MOST_BYTES:
                    cause = f"it holds more than {in_bytes(MOST_BYTES)} or {MOST_ENTRIES:,} files"
                    raise ARCHIVE_TOO_LARGE.error(cause=cause)
                self._make(archive, entry, names[-1])
            end = archive.offset
        # tarfile takes a cut between two files, or a damaged header, for the end.
        while self._stream.read(_PIECE_BYTES):
            pass
        if self._stream.data_end > end or self._stream.count < end + _END_BYTES:
            raise BAD_ARCHIVE.error(cause="it is cut off or damaged: it does not end as a tar archive does")
        for name, mode in self._folders.items():
            (self._top / name).chmod(mode | 0o700)
        is_wrapped = names and names[0] in self._folders and all(name.is_relative_to(names[0]) for name in names)
        return "/".join(names[0].parts) if is_wrapped else ""

    def _name(self, text: str) -> PurePosixPath:
        name = PurePosixPath(text)
        if name.is_absolute() or ".." in name.parts or "\0" in text:
            raise BAD_ARCHIVE.error(cause=f"{printable(text)} is outside of its folder")
        return name

    def _make(self, archive: tarfile.TarFile, entry: tarfile.TarInfo, name: PurePosixPath) -> None:
        for folder in reversed(name.parents):
            self._make_folder(folder, name)
        path = self._top / name
        if entry.isdir():
            self._make_folder(name, name)
            self._folders[name] = entry.mode & _MODE
            return
        if entry.islnk() and self._name(entry.linkname) == name and name in self._files:
            return  # tar was given this file twice.
        if name in self._folders:
            raise BAD_ARCHIVE.error(cause=f"{printable(entry.name)} is both a folder and a file")
        path.unlink(missing_ok=True)
        self._files.add(name)
        if entry.issym():
            path.symlink_to(entry.linkname)
        elif entry.islnk() and (original := self._name(entry.linkname)) in self._files and original != name:
            os.link(self._top / original, path, follow_symlinks=False)
        elif entry.isreg() and (contents := archive.extractfile(entry)):
            with path.open("xb") as file:
                shutil.copyfileobj(contents, file, _PIECE_BYTES)
            path.chmod(entry.mode & _MODE)
        else:
            raise BAD_ARCHIVE.error(cause=f"{printable(entry.name)} is no folder, file, or link to a file in it")

    def _make_folder(self, folder: PurePosixPath, wanted: PurePosixPath) -> None:
        if folder in self._folders:
            return
        if os.path.lexists(self._top / folder):
            raise BAD_ARCHIVE.error(cause=f"{printable(str(wanted))} leads through a link or a file")
        (self._top / folder).mkdir()
        self._folders[folder] = 0o755
