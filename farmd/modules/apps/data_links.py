# SPDX-License-Identifier: Apache-2.0
"""Links an application's release to its mirror. It runs as the application's user, and raises OSError."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from farmd.base.files.upload_names import SQLITE_SUFFIXES


def is_mounted_writable(folder: Path) -> bool:
    """Return whether the mirror's `folder` is the primary's. A standby's is read-only, and a former one's no mount."""
    return os.path.ismount(folder) and not os.statvfs(folder).f_flag & os.ST_RDONLY


def link_data(names: Iterable[str], release: Path, folder: Path) -> None:
    """Make each of `names` in `release` a link to its namesake in the mirror's `folder`.

    A file of SQLite is left for SQLite to make. It resolves the link, so its journal lies in the mirror, too.
    """
    if not is_mounted_writable(folder):
        raise OSError(f"the data in {folder} are on another node: see `farmctl status`")
    for name in names:
        link, target = release / name, folder / name
        (target.parent if name.endswith(SQLITE_SUFFIXES) else target).mkdir(parents=True, exist_ok=True)
        if link.is_symlink() and link.readlink() == target:
            continue
        with suppress(FileNotFoundError):
            _clear_place(link)
        link.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):  # Another process of the application was quicker.
            link.symlink_to(target)


def _clear_place(link: Path) -> None:
    """Remove what is at `link`, unless that holds files: only this node would have them."""
    if link.is_symlink():
        link.unlink()
    elif link.is_dir() and not any(link.iterdir()):
        link.rmdir()
    elif link.exists():
        raise OSError(f"{link} must be a link to the mirror, but holds files of this node: move it away")
