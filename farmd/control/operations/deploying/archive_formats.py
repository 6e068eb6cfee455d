# SPDX-License-Identifier: Apache-2.0
"""Reads the entries of a tar or zip archive from a stream, and notices one that is cut off. `archive` writes them."""

from __future__ import annotations

import io
import os
import re
import stat
import tarfile
import tempfile
import zipfile
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import IO, cast

from farmd.base.files import compression
from farmd.base.findings.catalogue.releases import ARCHIVE_NOT_READ, ARCHIVE_TOO_LARGE, BAD_ARCHIVE
from farmd.base.phrases import in_bytes
from farmd.base.terminal import printable

MOST_BYTES = 4 << 30
MOST_ENTRIES = 500_000
PIECE_BYTES = 1 << 20
_ZIP = rb"PK\x03\x04|PK\x05\x06"
_OTHER_FORMATS = {
    rb"7z\xbc\xaf\x27\x1c": "a 7z archive",
    rb"Rar!\x1a\x07": "a RAR archive",
    rb"\x04\x22\x4d\x18|\x02\x21\x4c\x18": "compressed by lz4",
    rb"LZIP": "compressed by lzip",
    rb"\x89LZO": "compressed by lzop",
    rb"\x1f\x9d": "compressed by compress (.Z)",
    rb"07070[127]|\xc7\x71": "a cpio archive",
    rb"!<arch>\n": "an ar archive or a .deb package",
    rb"\xed\xab\xee\xdb": "an RPM package",
    rb"hsqs": "a SquashFS image",
    rb"\xff\xfe": "text in UTF-16, as Windows PowerShell makes of all that it redirects",
    rb"[^\0-\x08]+\Z": "text, such as the error page of a download",
    rb"\Z": "empty",
}
_ZIP_METHODS = (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED)
"""Of bzip2 and LZMA, zipfile unpacks gigabytes before anybody can count them."""
_OTHER_ZIP_METHODS = {9: "Deflate64", 12: "bzip2", 14: "LZMA", 93: "zstd", 95: "xz", 98: "PPMd"}
_ZIP_UNIX, _ZIP_ENCRYPTED, _ZIP_UTF8 = 3, 1 << 0, 1 << 11
_DAMAGE = (*compression.DAMAGE, tarfile.TarError, zipfile.BadZipFile)
_END_BYTES = 2 * tarfile.BLOCKSIZE
_LONGEST_LINK_BYTES = 4096


class ArchivedKind(StrEnum):
    """The type of an archive's entry."""

    FOLDER = "folder"
    FILE = "file"
    SYMBOLIC_LINK = "symbolic link"
    HARD_LINK = "hard link"
    OTHER = "other"


@dataclass(frozen=True, slots=True)
class ArchiveEntry:
    """One entry, as the archive describes it. Nothing in it is checked."""

    name: str
    kind: ArchivedKind
    mode: int
    size: int = 0
    link: str = ""
    contents: IO[bytes] | None = None
    """Of a file, until the next entry is read."""


def read_entries(stream: IO[bytes], scratch: Path) -> Generator[ArchiveEntry]:
    """Yield the entries of the tar or zip archive in `stream`, which may be compressed.

    A zip is first copied to a temporary file in the folder `scratch`, and OSError is raised if it does not fit. Raises
    FarmError for a damaged, too large or unknown archive.
    """
    with _reporting_damage():
        data = _decompressed(_CountedStream(stream))
    if _is_tar(data.head):
        yield from _tar_entries(data)
    elif re.match(_ZIP, data.head):
        yield from _zip_entries(data, scratch)
    else:
        for magic, name in _OTHER_FORMATS.items():
            if re.match(magic, data.head):
                raise ARCHIVE_NOT_READ.error(cause=f"it is {name}")
        raise ARCHIVE_NOT_READ.error(cause="it has no header of a tar or zip archive")


def read_piece(contents: IO[bytes]) -> bytes:
    """Read up to 1 MiB from an archived file's `contents`; empty at its end. Raises FarmError if it is damaged."""
    with _reporting_damage():
        return contents.read(PIECE_BYTES)


@contextmanager
def _reporting_damage() -> Iterator[None]:
    """Turn the errors of reading an archive in the block into a FarmError that calls it cut off or damaged."""
    try:
        yield
    except (*_DAMAGE, ValueError, NotImplementedError) as error:
        raise BAD_ARCHIVE.error(cause=f"it is cut off or damaged: {printable(str(error))}") from error


class _CountedStream:
    """A stream of limited size whose first block is known. It notes where the last byte other than zero is."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self.head = b""
        while len(self.head) < tarfile.BLOCKSIZE and (piece := stream.read(tarfile.BLOCKSIZE - len(self.head))):
            self.head += piece
        self._unread_head = io.BytesIO(self.head)
        self.count = 0
        self.data_end = 0

    def read(self, size: int) -> bytes:
        """Read up to `size` bytes, and count them. Raises FarmError once the stream exceeds `MOST_BYTES`."""
        piece = self._unread_head.read(size)
        piece += self._stream.read(size - len(piece))
        if data := piece.rstrip(b"\0"):
            self.data_end = self.count + len(data)
        self.count += len(piece)
        if self.count > MOST_BYTES:
            raise ARCHIVE_TOO_LARGE.error(cause=f"it holds more than {in_bytes(MOST_BYTES)}")
        return piece


def _decompressed(stream: _CountedStream) -> _CountedStream:
    """Return a stream that decompresses `stream` if it begins like a known compressed format, else `stream`."""
    decompress = compression.decompressor(stream.head)
    if decompress and not _is_tar(stream.head):  # A tar archive begins with any file's name.
        return _CountedStream(decompress(cast(IO[bytes], stream)))
    return stream


def _is_tar(head: bytes) -> bool:
    """Return whether the first block `head` is a tar header, by its checksum, or the end of an empty archive."""
    with suppress(tarfile.HeaderError):
        tarfile.TarInfo.frombuf(head, "utf-8", "surrogateescape")
        return True
    return head == bytes(tarfile.BLOCKSIZE)


def _tar_entries(stream: _CountedStream) -> Iterator[ArchiveEntry]:
    """Yield the entries of the tar archive in `stream`. Raises FarmError if it is damaged or cut off."""
    kinds = {
        tarfile.DIRTYPE: ArchivedKind.FOLDER,
        tarfile.SYMTYPE: ArchivedKind.SYMBOLIC_LINK,
        tarfile.LNKTYPE: ArchivedKind.HARD_LINK,
    }
    with _reporting_damage(), tarfile.open(fileobj=cast(IO[bytes], stream), mode="r|") as archive:
        for entry in archive:
            kind = ArchivedKind.FILE if entry.isreg() else kinds.get(entry.type, ArchivedKind.OTHER)
            contents = archive.extractfile(entry) if entry.isreg() else None
            yield ArchiveEntry(entry.name, kind, entry.mode, entry.size, entry.linkname, contents)
        # tarfile takes a cut between two files, or a damaged header, for the end.
        while stream.read(PIECE_BYTES):
            pass
        if stream.data_end > archive.offset or stream.count < archive.offset + _END_BYTES:
            raise tarfile.ReadError("it does not end as a tar archive does")


def _zip_entries(stream: _CountedStream, scratch: Path) -> Iterator[ArchiveEntry]:
    """Copy the zip archive in `stream` to a temporary file in `scratch`, and yield its entries. Raises FarmError."""
    with tempfile.TemporaryFile(dir=scratch) as file:  # A zip has its list of entries at the end.
        listed = 0
        while piece := read_piece(cast(IO[bytes], stream)):
            file.write(piece)
            listed += piece.count(b"PK\x01\x02")
        file.flush()
        if listed > 4 * MOST_ENTRIES:  # zipfile would hold them all in memory. Zips within the zip count, too.
            raise ARCHIVE_TOO_LARGE.error(cause=f"it holds more than {MOST_ENTRIES:,} files")
        with _reporting_damage(), zipfile.ZipFile(file) as archive:
            entries = archive.infolist()
            # After a cut, zipfile may find the end of a .jar in the archive, and list that instead.
            if min((entry.header_offset for entry in entries), default=0) or (not entries and listed):
                raise zipfile.BadZipFile("it does not end as a zip does")
            if entries and (top := re.match(r"[^/]+/(?=.*[^/]$)", _zip_name(entries[0]))):
                yield ArchiveEntry(top[0], ArchivedKind.FOLDER, 0o755)  # Windows lists no folder that has files.
            for entry in entries:
                yield from _zip_entry(archive, entry)


def _zip_entry(archive: zipfile.ZipFile, entry: zipfile.ZipInfo) -> Iterator[ArchiveEntry]:
    """Yield the zip's `entry` as one `ArchiveEntry`. Raises FarmError if it is encrypted or oddly compressed."""
    name = _zip_name(entry)
    mode = entry.external_attr >> 16 if entry.create_system == _ZIP_UNIX else 0
    if entry.flag_bits & _ZIP_ENCRYPTED:
        raise ARCHIVE_NOT_READ.error(cause="it is an encrypted zip")
    if entry.compress_type not in _ZIP_METHODS:
        method = _OTHER_ZIP_METHODS.get(entry.compress_type, f"method {entry.compress_type}")
        raise ARCHIVE_NOT_READ.error(cause=f"it is a zip that is compressed by {method}, and not by deflate")
    if name.endswith("/"):
        yield ArchiveEntry(name, ArchivedKind.FOLDER, mode or 0o755)
        return
    with archive.open(entry) as contents:  # It reads no more than `file_size`, and checks the CRC.
        if stat.S_ISLNK(mode) and entry.file_size <= _LONGEST_LINK_BYTES:
            yield ArchiveEntry(name, ArchivedKind.SYMBOLIC_LINK, mode, link=os.fsdecode(contents.read(entry.file_size)))
        elif stat.S_IFMT(mode) in (0, stat.S_IFREG):
            yield ArchiveEntry(name, ArchivedKind.FILE, mode or 0o644, entry.file_size, contents=contents)
        else:
            yield ArchiveEntry(name, ArchivedKind.OTHER, mode)


def _zip_name(entry: zipfile.ZipInfo) -> str:
    """Return the path of the zip's `entry`, decoded correctly and with forward slashes.

    zipfile takes an unmarked name for code page 437, but macOS and Linux write their own encoding.
    """
    name = entry.orig_filename
    if not entry.flag_bits & _ZIP_UTF8:
        stored = name.encode("cp437")
        with suppress(UnicodeDecodeError):
            name = os.fsdecode(stored) if entry.create_system == _ZIP_UNIX else stored.decode()
    return name if entry.create_system == _ZIP_UNIX else name.replace("\\", "/")
