# SPDX-License-Identifier: Apache-2.0
"""Limits where a thread, and all that it starts, may write. Landlock needs no privilege, and cannot be undone."""

from __future__ import annotations

import errno
import os
import stat
import struct
from collections.abc import Sequence
from pathlib import Path

from farmd.base import libc
from farmd.base.files.handles import scoped

SYSTEM_CALLS = "landlock_create_ruleset landlock_add_rule landlock_restrict_self"
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_NO_NEW_PRIVS = 38
_WRITE_FILE, _REMOVE_DIR, _MAKE_DIR, _REFER, _TRUNCATE = 1 << 1, 1 << 4, 1 << 7, 1 << 13, 1 << 14
_WRITES = 0x3FF2
"""Of <linux/landlock.h>: write a file, and make, remove, link and rename every kind of name."""


def restrict_writes(writable: Sequence[Path], exchanges_in: Path | None = None) -> None:
    """Limit this thread's writes to the folders and files `writable`; do nothing if the kernel cannot.

    In `exchanges_in`, the thread may still exchange directories. Raises OSError.
    """
    try:
        abi = libc.call("syscall", _CREATE_RULESET, None, 0, 1)
    except OSError as error:
        if error.errno in (errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM):  # EPERM: a container's filter.
            return
        raise
    if abi < 2:  # It would forbid every rename from one directory to another.
        return
    rights = _WRITES | (_TRUNCATE if abi > 2 else 0)
    rules = [(place, rights) for place in writable]
    rules += [(exchanges_in, _REMOVE_DIR | _MAKE_DIR | _REFER)] if exchanges_in else []
    with scoped(libc.call("syscall", _CREATE_RULESET, struct.pack("=Q", rights), 8, 0)) as ruleset:
        for place, allowed in rules:
            with scoped(os.open(place, os.O_PATH | os.O_CLOEXEC)) as fd:
                if not stat.S_ISDIR(os.fstat(fd).st_mode):
                    allowed &= _WRITE_FILE | _TRUNCATE
                libc.call("syscall", _ADD_RULE, ruleset, 1, struct.pack("=Qi", allowed, fd), 0)
        libc.call("prctl", _NO_NEW_PRIVS, 1, 0, 0, 0)
        libc.call("syscall", _RESTRICT_SELF, ruleset, 0)
