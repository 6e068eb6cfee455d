# SPDX-License-Identifier: Apache-2.0
"""The names that an upload cannot have, and the files by which a database gives itself away."""

from __future__ import annotations

import hashlib
import os
import unicodedata
from collections import deque
from contextlib import suppress
from enum import StrEnum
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

_RESERVED_AT_TOP = (".stversions", KEPT_FOLDER, "lost+found")
_TEMPORARY_PREFIXES = (TEMPORARY_PREFIX, "~syncthing~")
"""Syncthing takes the prefix of its Windows version for its own, too."""
_LONGEST_TEMPORARY_BYTES = 160
_LONGEST_PATH_BYTES = 4095
"""Linux takes no more. A container may have made a longer path, because its own way to the folder is shorter."""
_MOST_LEVELS = 100
"""For each directory, Syncthing looks at all above it. A thousand levels keep a peer busy for over a minute."""

_DATABASE_FILES = ("PG_VERSION", "ibdata1", "aria_log_control", "WiredTiger.wt", "dump.rdb", "appendonly.aof")
SQLITE_SUFFIXES = (".db", ".db3", ".sqlite", ".sqlite3")
_SQLITE_HEADER = b"SQLite format 3\0"
_SMALLEST_PAGE_BYTES = 512
_DEEPEST = 2
_MOST_ENTRIES = 20_000


class NameFault(StrEnum):
    """Why Syncthing does not send a file."""

    NOT_UTF8 = "not-utf8"
    DECOMPOSED = "decomposed"
    RESERVED = "reserved"
    TOO_LONG = "too-long"


def name_fault(root: Path, name: str) -> NameFault | None:
    """Return why Syncthing does not send `name` in the upload folder `root`. The directories above are not judged."""
    base = name.rpartition("/")[2]
    if name in _RESERVED_AT_TOP or base.startswith(_TEMPORARY_PREFIXES) or CONFLICT_MARK in base:
        return NameFault.RESERVED
    if not is_reachable(root, name):
        return NameFault.TOO_LONG
    if not is_composed_utf8(base):
        return NameFault.DECOMPOSED if _is_utf8(base) else NameFault.NOT_UTF8
    return None


def is_composed_utf8(name: str) -> bool:
    """Return whether Syncthing's protocol can carry `name`. A Mac may write "é" as a letter and an accent."""
    return name.isascii() or (_is_utf8(name) and unicodedata.is_normalized("NFC", name))


def _is_utf8(name: str) -> bool:
    return not any("\ud800" <= character <= "\udfff" for character in name)


def is_reachable(root: Path, name: str) -> bool:
    """Return whether the path of `name` in the upload folder `root` is neither too long nor too deep."""
    return name.count("/") < _MOST_LEVELS and len(os.fsencode(f"{root}/{name}")) <= _LONGEST_PATH_BYTES


def temporary_name(name: str) -> str:
    """Return the name under which Syncthing writes the file `name` while it fetches it."""
    folder, base = os.path.split(name)
    if len(os.fsencode(f"{TEMPORARY_PREFIX}{base}.tmp")) > _LONGEST_TEMPORARY_BYTES:
        base = hashlib.sha256(os.fsencode(base)).hexdigest()
    return os.path.join(folder, f"{TEMPORARY_PREFIX}{base}.tmp")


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
    is_named_so = entry.name.endswith(SQLITE_SUFFIXES)
    return is_named_so and entry.is_file(follow_symlinks=False) and has_sqlite_header(Path(entry.path))


def may_be_database(name: str, status: os.stat_result) -> bool:
    """Return whether the file at the path `name` is worth opening. One of SQLite consists of whole pages."""
    return status.st_size % _SMALLEST_PAGE_BYTES == 0 or os.path.basename(name) in _DATABASE_FILES


def is_database(file: Path) -> bool:
    """Return whether the plain `file` is one of a database server, or begins like a database of SQLite."""
    return file.name in _DATABASE_FILES or has_sqlite_header(file)


def has_sqlite_header(file: Path) -> bool:
    """Return whether `file` begins like a database of SQLite. A link is not followed."""
    with suppress(OSError), scoped(os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as fd:
        return os.read(fd, len(_SQLITE_HEADER)) == _SQLITE_HEADER
    return False
