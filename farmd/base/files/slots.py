# SPDX-License-Identifier: Apache-2.0
"""Files that get all their room when they are made, so that they can still be written when the disk is full.

`write_slots` keeps a small value twice, in two slots of 4 KiB, and overwrites them in place, one after the other. A
power cut spoils at most one slot. Both hold the value when the write returns, so a slot that is damaged later does not
bring an older value back.
"""

from __future__ import annotations

import os
import struct
import zlib
from contextlib import suppress
from pathlib import Path

from farmd.base.files import btrfs
from farmd.base.files.durable import sync_folder, write_all
from farmd.base.files.handles import scoped

_SLOT_BYTES = 4096
_CRC, _LENGTH = struct.Struct("<I"), struct.Struct("<H")
"""A slot: the checksum of all the rest, the length of the value, the value, zeros."""


def reserve(path: Path, data: bytes, times: int = 1) -> None:
    """Create the file `path` with `data` repeated `times`, so that it can be overwritten on a full disk.

    The file gets its name only when it is durable. Raises OSError.
    """
    new = path.with_name(f"{path.name}.new")
    new.unlink(missing_ok=True)  # A mirror's receiver may have put a link or a device there, to have it written.
    with scoped(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)) as fd:
        try:
            btrfs.overwrite_in_place(fd)
            for number in range(times):
                write_all(fd, data, number * len(data))
            os.fsync(fd)
        except OSError:
            new.unlink()  # Else the unfinished file would keep the disk full.
            raise
    os.rename(new, path)
    sync_folder(path.parent)


def read_slots(path: Path) -> bytes:
    """Return the value from the first intact slot of the file `path`. A file shorter than a slot is returned whole.

    Raises OSError, and ValueError if both slots are damaged.
    """
    data = path.read_bytes()
    if len(data) < _SLOT_BYTES:
        return data
    for start in (0, _SLOT_BYTES):
        if (value := _value(data[start : start + _SLOT_BYTES])) is not None:
            return value
    raise ValueError("both of its slots are damaged")


def write_slots(path: Path, value: bytes) -> None:
    """Write `value` durably into both slots of the file `path`. Only a file without slots needs new room.

    Raises OSError, or ValueError if the value is too long.
    """
    body = (_LENGTH.pack(len(value)) + value).ljust(_SLOT_BYTES - _CRC.size, b"\0")
    slot = _CRC.pack(zlib.crc32(body)) + body
    if len(slot) > _SLOT_BYTES:
        raise ValueError(f"a value of {len(value)} bytes is too long")
    before = path.read_bytes() if path.exists() else b""
    if len(before) != 2 * _SLOT_BYTES:
        reserve(path, slot, 2)
        return
    # Overwrite last the slot that `read_slots` takes: the other one may be torn.
    starts = (0, _SLOT_BYTES) if _value(before[:_SLOT_BYTES]) is None else (_SLOT_BYTES, 0)
    with scoped(os.open(path, os.O_WRONLY | os.O_DSYNC | os.O_CLOEXEC)) as fd:
        for start in starts:
            try:
                write_all(fd, slot, start)
            except OSError:
                with suppress(OSError):  # Else the page cache could show a value that the disk does not have.
                    write_all(fd, before[start : start + _SLOT_BYTES], start)
                raise


def _value(slot: bytes) -> bytes | None:
    """Return the value that is stored in `slot`; None if the slot is short or its checksum is wrong."""
    body = slot[_CRC.size :]
    if len(slot) < _SLOT_BYTES or _CRC.unpack_from(slot)[0] != zlib.crc32(body):
        return None
    return body[_LENGTH.size :][: _LENGTH.unpack_from(body)[0]]
