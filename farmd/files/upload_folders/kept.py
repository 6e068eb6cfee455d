# SPDX-License-Identifier: Apache-2.0
"""The files that Syncthing has set aside: old versions in `kept`, and the losers of conflicts in `conflicts`.

Both folders are in the working directory (`OwnedFolder.become_owner`). A version of `a/b.jpg` is `kept/a/b~TIME.jpg`,
or `kept/~TIME/a/b.jpg` if its name would get too long.
"""

from __future__ import annotations

import calendar
import os
import re
import shutil
import stat
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path, PurePath

from farmd.base.errors import reason
from farmd.base.files.upload_names import CONFLICT_MARK, TEMPORARY_PREFIX
from farmd.files.shared_paths import trees
from farmd.model.upload_folders import KEPT_DAYS, KeptFile, KeptFilesData, UndeletedData

KEPT, CONFLICTS = Path("kept"), Path("conflicts")
MOST_VERSIONS = 100
_PAGE = 20_000
_TIME = "%Y%m%d-%H%M%S"
_TAGGED = re.compile(r"(.*)~(\d{8}-\d{6})", re.DOTALL)
_LOSER_TAG = re.compile(rf"{re.escape(CONFLICT_MARK)}(\d{{8}}-\d{{6}}-[A-Z2-7]{{0,7}}|\d{{19}})(?=(\.[^./]*)?\Z)")
"""As Syncthing writes it, or `apps.upload_links`."""
_LONG_VERSION = re.compile(r"~(\d{8}-\d{6})/(.*)", re.DOTALL)
_LONGEST_NAME_BYTES = 255 - len("~20270101-120000")
_MOST_FAILURES = 5


def has_lost_conflict(root: Path, name: str) -> bool:
    """Return whether `name` is named like the loser of a conflict, and its winner is in the upload folder `root`."""
    winner, count = _LOSER_TAG.subn("", name)
    return count > 0 and os.path.lexists(root / winner)


def set_conflict_aside(root: Path, name: str) -> None:
    """Move the loser of a conflict, `name`, out of the upload folder `root`, where a web server could serve it."""
    with suppress(OSError):  # Syncthing ignores it meanwhile, and the agent tries again.
        place = CONFLICTS / name
        _move(root / name, CONFLICTS / f"~{time.time_ns()}" / name if os.path.lexists(place) else place)


def _move(file: Path, place: Path) -> None:
    for folder in reversed(place.parents):  # With `parents=True`, a deep path would exhaust Python's stack.
        folder.mkdir(exist_ok=True)
    shutil.move(file, place)


def is_too_long(name: str) -> bool:
    """Return whether Syncthing cannot keep a version of the file `name`, and so neither deletes nor replaces it."""
    return len(os.fsencode(os.path.basename(name))) > _LONGEST_NAME_BYTES


def keep_version(root: Path, name: str, now_s: float) -> None:
    """Move the file `name` out of the upload folder `root`, as its version of `now_s`. Raises OSError."""
    _move(root / name, _version_path(name, int(now_s)))


def conflict_names() -> list[str]:
    """Return the names of the losers of conflicts, sorted. They stay until a person deletes them."""
    return sorted(_files_in(CONFLICTS))


def delete_expired(now_s: float) -> None:
    """Delete the versions that were set aside more than `KEPT_DAYS` before `now_s`, and the folders left empty.

    Of each file, only the newest `MOST_VERSIONS` stay.
    """
    times_s = defaultdict(list)
    for name, kept_at_s in _versions():
        times_s[name].append(kept_at_s)
    for name, own_times_s in times_s.items():
        for newer_count, kept_at_s in enumerate(sorted(own_times_s, reverse=True)):
            if newer_count >= MOST_VERSIONS or now_s - kept_at_s > KEPT_DAYS * 86400:
                with suppress(OSError):
                    (path := _version_path(name, kept_at_s)).unlink()
                    os.removedirs(path.parent)


def list_kept(root: Path, since_s: float, below: str, after: str) -> KeptFilesData:
    """Return the oldest version since `since_s` of the files at or `below` a name in the upload folder `root`.

    The page begins `after` a name.
    """
    oldest: dict[str, int] = {}
    for name, kept_at_s in _versions():
        if kept_at_s >= int(since_s) and name > after and PurePath(name).is_relative_to(below):
            oldest[name] = min(kept_at_s, oldest.get(name, kept_at_s))
    files = []
    for name in sorted(oldest)[:_PAGE]:
        present = _size_and_time(root / name)
        is_same = present == _size_and_time(_version_path(name, oldest[name]))
        files.append(KeptFile(name=name, kept_at=oldest[name], is_missing=present is None, is_same=is_same))
    return KeptFilesData(files=files, has_more=len(oldest) > _PAGE)


def bring_back(root: Path, versions: Mapping[str, int], last_mode: Callable[[str], int | None]) -> UndeletedData:
    """Move the `versions`, each a name with the time when it was set aside, back into the upload folder `root`.

    The other nodes set a file aside that this replaces. `last_mode` returns the permissions of a deleted directory.
    """
    restored, failures = 0, []
    for name, kept_at_s in versions.items():
        target = root / name
        try:
            if ".." in target.parts or not target.is_relative_to(root):
                raise OSError("it is not in the folder")
            version = _version_path(name, kept_at_s)
            version.lstat()
            for parent in reversed(target.parents):
                if not parent.exists():
                    mode = last_mode(str(parent.relative_to(root))) or stat.S_IRWXU
                    parent.mkdir(stat.S_IRWXU)
                    parent.chmod(mode | stat.S_IRWXU)
            # A move may be a copy, and nobody must see half of that.
            Path(shutil.move(version, target.with_name(f"{TEMPORARY_PREFIX}{os.getpid()}.tmp"))).replace(target)
            restored += 1
        except OSError as error:
            failures.append(f"{name}: {reason(error)}")
    return UndeletedData(restored=restored, failures=failures[:_MOST_FAILURES])


def _size_and_time(path: Path) -> tuple[int, int] | None:
    """Return the size of the file `path` and the time of its last change; None if it is missing."""
    with suppress(OSError):
        status = path.lstat()
        return status.st_size, status.st_mtime_ns
    return None


def _versions() -> Iterator[tuple[str, int]]:
    """Yield the original name of each kept version, with the time when it was set aside."""
    for kept_name in _files_in(KEPT):
        stem, suffix = _split_suffix(kept_name)
        with suppress(ValueError):
            if (match := _LONG_VERSION.fullmatch(kept_name)) and is_too_long(match[2]):
                yield match[2], calendar.timegm(time.strptime(match[1], _TIME))
            elif match := _TAGGED.fullmatch(stem):
                yield match[1] + suffix, calendar.timegm(time.strptime(match[2], _TIME))


def _version_path(name: str, kept_at_s: int) -> Path:
    kept_at = time.strftime(_TIME, time.gmtime(kept_at_s))
    if is_too_long(name):
        return KEPT / f"~{kept_at}" / name
    stem, suffix = _split_suffix(name)
    return KEPT / f"{stem}~{kept_at}{suffix}"


def _split_suffix(name: str) -> tuple[str, str]:
    """Split `name` before the last dot of its last part, as Syncthing does: also if that is the first character."""
    base = os.path.basename(name)
    suffix = base[base.rindex(".") :] if "." in base else ""
    return name.removesuffix(suffix), suffix


def _files_in(top: Path) -> Iterator[str]:
    # `os.walk` of Python 3.11 would exhaust the stack in a deep tree.
    for name, entry in trees.walk(top, "", enters=lambda name: os.access(f"{top}/{name}", os.R_OK)):
        if not entry.is_dir(follow_symlinks=False):
            yield name
