# SPDX-License-Identifier: Apache-2.0
"""Links an application's release to its upload folders. It runs as the application's user, and raises OSError."""

from __future__ import annotations

import filecmp
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

from farmd.base.files.upload_names import CONFLICT_MARK, OWN_PATTERNS, find_database

_MADE_S = 20.0


def link_uploads(link: Path, folder: Path) -> None:
    """Make `link`, in a release, lead to the upload `folder`. Files that are in its place move there first."""
    if link.is_symlink() and link.readlink() == folder:
        return
    until_s = time.monotonic() + _MADE_S
    while not os.access(folder, os.W_OK):  # The folder's unit makes it.
        if time.monotonic() > until_s:
            raise OSError(f"the upload folder {folder} is missing: see `farmctl status`")
        time.sleep(0.1)
    if link.is_symlink():
        link.unlink()
    elif link.exists():
        if database := find_database(link):
            raise OSError(f"{database} belongs to a database, which cannot be among the uploads")
        _merge(link, folder)
    link.parent.mkdir(parents=True, exist_ok=True)
    with suppress(FileExistsError):  # Another process of the application was quicker.
        link.symlink_to(folder)


def unlink_uploads(link: Path, folder: Path) -> None:
    """Undo `link_uploads`: make `link` a plain folder, with hard links to all files of the upload `folder`."""
    if not link.is_symlink():
        return
    copy = link.with_name(f".{link.name}.unlinked")
    shutil.rmtree(copy, ignore_errors=True)
    ignore = shutil.ignore_patterns(*(pattern.lstrip("/") for pattern in OWN_PATTERNS))
    shutil.copytree(folder, copy, symlinks=True, ignore=ignore, copy_function=os.link)
    link.unlink()
    copy.rename(link)


def _merge(source: Path, target: Path) -> None:
    """Move all that is in the folder `source` into the folder `target`, and remove `source`. No file is replaced."""
    for entry in list(source.iterdir()):
        place = target / entry.name
        if not os.path.lexists(place):
            shutil.move(entry, place)  # A build is a mount of its own.
        elif entry.is_dir() and not entry.is_symlink() and place.is_dir():
            _merge(entry, place)
        elif entry.is_file() and place.is_file() and filecmp.cmp(entry, place, shallow=False):
            entry.unlink()
        else:
            shutil.move(entry, place.with_name(f"{place.stem}{CONFLICT_MARK}{time.time_ns()}{place.suffix}"))
    source.rmdir()
