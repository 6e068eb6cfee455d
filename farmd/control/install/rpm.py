# SPDX-License-Identifier: Apache-2.0
"""RPM's file format, as far as an upgrade needs it.

`python -m farmd.control.install.rpm FILE` packs the installed farmd.

An upgrade must be able to go back, and rpm keeps no copy of what it has installed. But its database has the package's
header, and the files are on the disk. A package is a lead, a signature header, that header, and a cpio archive.
"""

from __future__ import annotations

import gzip
import hashlib
import stat
import struct
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

from farmd.base import programs

_LEAD = struct.pack(">4sBBHH66sHH16x", b"\xed\xab\xee\xdb", 3, 0, 0, 1, b"farmd", 1, 5)
_MAGIC = b"\x8e\xad\xe8\x01\0\0\0\0"
_COUNTS = struct.Struct(">II")
"""A header's entries, and the bytes of their values."""
_ENTRY = struct.Struct(">IIiI")
"""Tag, type, offset of the values, their number."""
_INT16, _STRING, _BINARY = 3, 6, 7
_DOCUMENT, _GHOST = 2, 64


class Tag(IntEnum):
    """The entries of a header that are used here. The first three are the signature header's."""

    SIGNATURES = 62
    SHA256 = 273
    SIZE = 1000
    NAME = 1000
    VERSION = 1001
    ARCH = 1022
    FILE_SIZES = 1028
    FILE_MODES = 1030
    FILE_DIGESTS = 1035
    FILE_LINKS = 1036
    FILE_FLAGS = 1037
    FILE_FOLDERS = 1116
    FILE_NAMES = 1117
    FOLDERS = 1118


@dataclass(frozen=True, slots=True)
class Header:
    """One header, from its magic number to its last value."""

    data: bytes

    @classmethod
    def at(cls, data: bytes, offset: int) -> Header:
        """Return the RPM header at `offset` of `data`. Raises ValueError if none begins there,
        EOFError if cut short.
        """
        if not data.startswith(_MAGIC, offset):
            raise ValueError("no header")
        entries, size = _COUNTS.unpack_from(data, offset + len(_MAGIC))
        end = offset + len(_MAGIC) + _COUNTS.size + entries * _ENTRY.size + size
        if end > len(data):
            raise EOFError
        return cls(data[offset:end])

    def texts(self, tag: Tag) -> list[str]:
        """Return the strings of the header's entry `tag`. Raises KeyError if there is none."""
        _, values, count = self._entry(tag)
        return [text.decode() for text in values.split(b"\0", count)[:count]]

    def numbers(self, tag: Tag) -> tuple[int, ...]:
        """Return the integers of the header's entry `tag`. Raises KeyError if there is none."""
        kind, values, count = self._entry(tag)
        return struct.unpack_from(f">{count}{'H' if kind == _INT16 else 'I'}", values)

    def _entry(self, wanted: Tag) -> tuple[int, bytes, int]:
        """Return the type, the bytes from its first value on, and the count of the entry `wanted`. Raises KeyError."""
        start = len(_MAGIC) + _COUNTS.size
        values = start + _COUNTS.unpack_from(self.data, len(_MAGIC))[0] * _ENTRY.size
        for tag, kind, offset, count in _ENTRY.iter_unpack(self.data[start:values]):
            if tag == wanted:
                return kind, self.data[values + offset :], count
        raise KeyError(wanted)


def header_of(package: bytes) -> Header:
    """Return the main header of the RPM file `package`. Raises ValueError if it is none, EOFError if cut short."""
    signature = Header.at(package, len(_LEAD))
    start = len(_LEAD) + len(_padded(signature.data, 8))
    if start + signature.numbers(Tag.SIZE)[0] > len(package):
        raise EOFError
    return Header.at(package, start)


def pack(header: Header, root: Path) -> bytes:
    """Rebuild the RPM file that `header` describes from its files below `root`. Raises ValueError if one has changed.

    It is not signed, and its archive is compressed in another way: rpm takes it with --nodigest.
    """
    payload = gzip.compress(b"".join(_archive(header, root)), compresslevel=1)
    digest = hashlib.sha256(header.data).hexdigest().encode() + b"\0"
    values = digest + _ENTRY.pack(Tag.SIGNATURES, _BINARY, -2 * _ENTRY.size, _ENTRY.size)
    entries = _ENTRY.pack(Tag.SIGNATURES, _BINARY, len(digest), _ENTRY.size) + _ENTRY.pack(Tag.SHA256, _STRING, 0, 1)
    signature = _MAGIC + _COUNTS.pack(2, len(values)) + entries + values
    return _LEAD + _padded(signature, 8) + header.data + payload


def _archive(header: Header, root: Path) -> Iterator[bytes]:
    """Yield the cpio archive of the files that `header` lists, read below `root`. Raises ValueError
    for a changed one.
    """
    folders = header.texts(Tag.FOLDERS)
    texts = map(header.texts, (Tag.FILE_NAMES, Tag.FILE_LINKS, Tag.FILE_DIGESTS))
    numbers = map(header.numbers, (Tag.FILE_FOLDERS, Tag.FILE_MODES, Tag.FILE_FLAGS, Tag.FILE_SIZES))
    files = zip(zip(*texts, strict=True), zip(*numbers, strict=True), strict=True)
    for inode, ((name, link, digest), (folder, mode, flags, size)) in enumerate(files, 1):
        if flags & _GHOST:
            continue
        path, data = Path(f"{root}{folders[folder]}{name}"), link.encode()
        if stat.S_ISREG(mode):
            if flags & _DOCUMENT and not path.exists():  # Slim images leave them out, and so does going back.
                data = bytes(size)
            elif not path.is_file() or hashlib.sha256(data := path.read_bytes()).hexdigest() != digest:
                raise ValueError(f"{folders[folder]}{name} is not as the package had it")
        yield _member(f".{folders[folder]}{name}", inode, mode, data)
    yield _member("TRAILER!!!", 0, 0, b"")


def _member(name: str, inode: int, mode: int, data: bytes) -> bytes:
    """Return one file as a member of a cpio archive in the format "newc". rpm takes owners and
    times from the header.
    """
    fields = (inode, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(name.encode()) + 1, 0)
    return _padded(f"070701{''.join(f'{field:08x}' for field in fields)}{name}\0".encode(), 4) + _padded(data, 4)


def _padded(data: bytes, multiple: int) -> bytes:
    return data + bytes(-len(data) % multiple)


if __name__ == "__main__":
    try:
        region = programs.run(["rpm", "--query", "--queryformat=%{HEADERIMMUTABLE}", "farmd"]).checked()
        Path(sys.argv[1]).write_bytes(pack(Header(_MAGIC + bytes.fromhex(region)), Path("/")))
    except (ValueError, OSError) as error:
        sys.exit(str(error))
