# SPDX-License-Identifier: Apache-2.0
"""Reads and sets mode, owner, modification time and extended attributes (including ACLs) of a file.

The file's descriptor may be opened with O_PATH. C code sets the attributes (`cext/metadata.h`); the data path and the
checksum engine use the same code.
"""

from __future__ import annotations

import errno
import os
import stat
from typing import Any

from farmd.base.files import handles
from farmd.files.copying.beneath import SuppressGone
from farmd.files.copying.native import checked, library

Attributes = dict[str, Any]

_XFS_ACL = "trusted.SGI_ACL_"
"""XFS lists each ACL a second time under such a name. Removing that name removes the ACL, so a resync ignores it."""


def read(fd: int, st: os.stat_result) -> Attributes:
    """Return the attributes of the file `fd`, whose stat result is `st`, as JSON values. Raises OSError.

    The keys are `m` (mode), `u` (owner), `g` (group), `t` (mtime in nanoseconds) and, if it has any, `x` (extended
    attributes).
    """
    result: Attributes = {"m": st.st_mode & 0o7777, "u": st.st_uid, "g": st.st_gid, "t": st.st_mtime_ns}
    if more := extended(fd):
        result["x"] = more
    return result


def apply(fd: int, wanted: Attributes) -> None:
    """Give the file `fd` the owner, mode, mtime and extended attributes in `wanted`, as `read` returns them.

    Extended attributes that `wanted` lacks are removed. Raises OSError.
    """
    st, c = os.fstat(fd), library()[1]
    if (st.st_uid, st.st_gid) != (wanted["u"], wanted["g"]):
        checked(c.mirror_give_owner(fd, wanted["u"], wanted["g"]))
    _apply_extended(fd, wanted.get("x", {}))
    if not stat.S_ISLNK(st.st_mode) and os.fstat(fd).st_mode & 0o7777 != wanted["m"]:
        checked(c.mirror_give_mode(fd, wanted["m"]))
    checked(c.mirror_give_mtime(fd, *divmod(int(wanted["t"]), 1_000_000_000)))


def give_owner_and_mode(fd: int, like: os.stat_result) -> None:
    """Give the file `fd` the owner, group and mode in `like`, the stat result of a file of its type. Raises OSError."""
    c = library()[1]
    checked(c.mirror_give_owner(fd, like.st_uid, like.st_gid))
    if not stat.S_ISLNK(like.st_mode):
        checked(c.mirror_give_mode(fd, stat.S_IMODE(like.st_mode)))


def give_size(fd: int, size: int) -> None:
    """Truncate or extend an open file. One that has this size keeps its preallocated space. Raises OSError."""
    if os.fstat(fd).st_size != size:
        os.ftruncate(fd, size)


def extended(fd: int, *, is_open: bool = False) -> dict[str, str]:
    """Return the extended attributes of `fd`, with names and values in hexadecimal. Raises OSError.

    `is_open` says that `fd` is not O_PATH, which is quicker.
    """
    path = fd if is_open else handles.through(fd)
    try:
        names = os.listxattr(path)
    except OSError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.EPERM):
            return {}
        raise
    by_name = {}
    for name in names:
        if not name.startswith(_XFS_ACL):
            with SuppressGone(errno.ENODATA):  # A program has just removed it.
                by_name[os.fsencode(name).hex()] = os.getxattr(path, name).hex()
    return by_name


def _apply_extended(fd: int, wanted: dict[str, str]) -> None:
    """Make the extended attributes of `fd` equal to `wanted`, removing all others. Raises OSError."""
    have, c = extended(fd), library()[1]
    for name in have.keys() - wanted.keys():
        checked(c.mirror_remove_attribute(fd, bytes.fromhex(name)))
    try:
        _give_extended(fd, {name: value for name, value in wanted.items() if have.get(name) != value})
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        # On ext4 all attributes of a file share little room, and old values may be in the way. Without the old
        # values, the new values fit as they do on the source. What cannot be removed, such as a label of SELinux, is
        # overwritten.
        for name in wanted:
            c.mirror_remove_attribute(fd, bytes.fromhex(name))
        _give_extended(fd, wanted)


def _give_extended(fd: int, wanted: dict[str, str]) -> None:
    """Set each extended attribute in `wanted` (hexadecimal names and values) on `fd`. Raises OSError."""
    for name, value in wanted.items():
        data = bytes.fromhex(value)
        checked(library()[1].mirror_give_attribute(fd, bytes.fromhex(name), data, len(data)))
