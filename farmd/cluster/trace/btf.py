# SPDX-License-Identifier: Apache-2.0
"""Finds the offsets of the running kernel's fields, from the types that it publishes in /sys/kernel/btf/vmlinux.

bcc compiles against header files, and those need not be the running kernel's; offsets from BTF always are. Pure: works
on bytes. The format is in the kernel's Documentation/bpf/btf.rst.
"""

from __future__ import annotations

import struct

from farmd.base.errors import reason
from farmd.base.findings.catalogue.tools import (
    KERNEL_FIELD_MISSING,
    KERNEL_TYPE_MISSING,
    KERNEL_TYPES_MISSING,
    KERNEL_TYPES_UNREADABLE,
)

VMLINUX = "/sys/kernel/btf/vmlinux"
_MAGIC = 0xEB9F
_HEADER = struct.Struct("<HBBIIIII")
_TYPE = struct.Struct("<III")
_MEMBER = struct.Struct("<III")
_ENUMERATOR = struct.Struct("<Ii")
_STRUCT, _UNION, _ENUM = 4, 5, 6
_TRANSPARENT = frozenset((8, 9, 10, 11, 18))
"""typedef, volatile, const, restrict, type_tag: they only refer to another type."""
_EXTRA = {1: (4, 0), 3: (12, 0), 4: (0, 12), 5: (0, 12), 6: (0, 8), 13: (0, 8), 14: (4, 0), 15: (0, 12), 17: (4, 0)}
_EXTRA |= {19: (0, 12)}
"""Kind -> bytes that follow its record: a fixed number, and a number for each member."""


class Types:
    """The types of one BTF blob. Raises KernelError for one that cannot be read, or for what is not in it."""

    def __init__(self, blob: bytes) -> None:
        self._blob = blob
        try:
            magic, _version, _flags, header, types, types_size, strings, _size = _HEADER.unpack_from(blob)
            if magic != _MAGIC:
                raise ValueError("wrong magic number")
            self._strings = header + strings
            self._places = [0]
            self._scan(header + types, header + types + types_size)
        except (struct.error, ValueError, IndexError) as error:
            raise KERNEL_TYPES_UNREADABLE.error(path=VMLINUX, cause=error) from error

    def _scan(self, at: int, end: int) -> None:
        """Index the type records between the offsets `at` and `end` of the blob, by their type number."""
        while at < end:
            self._places.append(at)
            _name, info, _size = _TYPE.unpack_from(self._blob, at)
            fixed, per_member = _EXTRA.get(info >> 24 & 0x1F, (0, 0))
            at += _TYPE.size + fixed + per_member * (info & 0xFFFF)

    def offset(self, structure: str, path: str) -> int:
        """Return the offset in bytes of the field `path` in `struct structure`. "nd_net.net" steps into a nested
        struct.
        """
        at = self._find(structure, _STRUCT)
        total = 0
        for name in path.split("."):
            member = self._member(at, name)
            if member is None:
                raise KERNEL_FIELD_MISSING.error(path=VMLINUX, name=structure, field=path)
            bits, at = member
            total += bits
        return total // 8

    def enumerators(self, name: str) -> dict[int, str]:
        """Return the names of the constants of `enum name`, by value."""
        at = self._find(name, _ENUM)
        count = _TYPE.unpack_from(self._blob, at)[1] & 0xFFFF
        pairs = (_ENUMERATOR.unpack_from(self._blob, at + _TYPE.size + 8 * index) for index in range(count))
        return {value: self._text(where) for where, value in pairs}

    def _find(self, name: str, kind: int) -> int:
        """Return the blob offset of the non-empty type called `name` of the BTF `kind`. Raises
        KernelError if missing.
        """
        wanted = self._blob.find(b"\0" + name.encode() + b"\0", self._strings) + 1 - self._strings
        for at in self._places[1:]:
            where, info, _size = _TYPE.unpack_from(self._blob, at)
            # The same text may stand in the table as the tail of another, so a different place is compared by text.
            if info >> 24 & 0x1F == kind and info & 0xFFFF and (where == wanted or self._text(where) == name):
                return at
        raise KERNEL_TYPE_MISSING.error(path=VMLINUX, name=name)

    def _member(self, at: int, name: str) -> tuple[int, int] | None:
        """Find the member `name` of the struct whose record is at the blob offset `at`; return None if it is missing.

        The result is its offset in bits, and the blob offset of its type's record. Anonymous structs and unions are
        searched, too.
        """
        at = self._underlying_type(at)
        _name, info, _size = _TYPE.unpack_from(self._blob, at)
        if info >> 24 & 0x1F not in (_STRUCT, _UNION):
            return None
        for index in range(info & 0xFFFF):
            where, kind, offset = _MEMBER.unpack_from(self._blob, at + _TYPE.size + _MEMBER.size * index)
            offset = offset & 0xFFFFFF if info >> 31 else offset  # with the flag, the top byte is a bit field's size
            text = self._text(where)
            if text == name:
                return offset, self._places[kind]
            if not text and (inner := self._member(self._places[kind], name)):
                return offset + inner[0], inner[1]
        return None

    def _underlying_type(self, at: int) -> int:
        """Follow typedefs and qualifiers from the type record at the blob offset `at`, and return the final record's
        offset.
        """
        while True:
            _name, info, target = _TYPE.unpack_from(self._blob, at)
            if info >> 24 & 0x1F not in _TRANSPARENT:
                return at
            at = self._places[target]

    def _text(self, where: int) -> str:
        begin = self._strings + where
        return self._blob[begin : self._blob.index(b"\0", begin)].decode(errors="replace")


def running_kernel() -> Types:
    """Read and return the running kernel's BTF types. Raises KernelError if the kernel publishes none."""
    try:
        with open(VMLINUX, "rb") as file:
            return Types(file.read())
    except OSError as error:
        raise KERNEL_TYPES_MISSING.error(path=VMLINUX, cause=reason(error)) from error
