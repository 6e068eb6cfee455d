# SPDX-License-Identifier: Apache-2.0
"""The names in an upload folder that are no uploads, and the files by which a database gives itself away."""

from __future__ import annotations

import os
from collections import deque
from contextlib import suppress
from itertools import islice
from pathlib import Path

from farmd.base.files.handles import scoped

MARKER = ".stfolder"
IGNORE_FILE = ".stignore"
KEPT_FOLDER = ".farm-kept"
"""At the top of a file system, this folder of root's holds what is set aside from the upload folders on it."""
COUNTING_FILE = ".farmd-counts-the-files-before-the-first-scan"
"""No such file exists. Syncthing scans and fetches nothing while its ignore file includes this one."""
CONFLICT_MARK = ".sync-conflict-"
TEMPORARY_PREFIX = ".syncthing."
OWN_PATTERNS = (f"/{MARKER}", f"/{IGNORE_FILE}", f"/{KEPT_FOLDER}", "/lost+found", f"{TEMPORARY_PREFIX}*")
"""Exclusion patterns for the files in an upload folder that stay on their node."""
NEVER_SERVED = (f"/{MARKER}", f"/{IGNORE_FILE}", f"/{KEPT_FOLDER}", f"/{TEMPORARY_PREFIX}", CONFLICT_MARK)
"""The proxy answers 404 for a path that contains one of these."""

_DATABASE_FILES = ("PG_VERSION", "ibdata1", "aria_log_control", "WiredTiger.wt", "dump.rdb", "appendonly.aof")
_SQLITE_SUFFIXES = (".db", ".db3", ".sqlite", ".sqlite3")
_SQLITE_HEADER = b"SQLite format 3\0"
_DEEPEST = 2
_MOST_ENTRIES = 20_000


def find_database(folder: Path) -> str:
    """Return the path of a database's file near the top of `folder`; "" if none is seen. No link is followed."""
    left = deque([(str(folder), 0)])
    budget = _MOST_ENTRIES
    while left and budget:
        path, depth = left.popleft()
        with suppress(OSError), os.scandir(path) as entries:
            for entry in islice(entries, budget):
                budget -= 1
                if entry.is_dir(follow_symlinks=False):
                    if depth < _DEEPEST and entry.name != KEPT_FOLDER:
                        left.append((entry.path, depth + 1))
                elif entry.name in _DATABASE_FILES or _is_sqlite(entry):
                    return entry.path
    return ""


def _is_sqlite(entry: os.DirEntry[str]) -> bool:
    """Return whether `entry` is a plain file that is named like a database of SQLite, and begins like one."""
    is_named_so = entry.name.endswith(_SQLITE_SUFFIXES)
    return is_named_so and entry.is_file(follow_symlinks=False) and is_database(Path(entry.path))


def is_database(file: Path) -> bool:
    """Return whether the plain `file` is one of a database server, or begins like a database of SQLite."""
    if file.name in _DATABASE_FILES:
        return True
    with suppress(OSError), scoped(os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as fd:
        return os.read(fd, len(_SQLITE_HEADER)) == _SQLITE_HEADER
    return False
