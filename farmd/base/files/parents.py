# SPDX-License-Identifier: Apache-2.0
"""Makes the folders above a directory with the owners and modes that they have on another server."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TypedDict

from farmd.base.files.handles import scoped
from farmd.base.files.links import open_folder, real_path
from farmd.base.files.owners import group_id, user_id


class FolderAccess(TypedDict):
    """A folder's owner, group and mode. A name is "" if the number has none."""

    user: str
    uid: int
    group: str
    gid: int
    mode: int


def describe_parents(directories: Iterable[str]) -> dict[str, FolderAccess]:
    """Return owner, group and mode of each existing folder above `directories`, by path. Raises OSError."""
    described = {}
    for folder in filter(Path.is_dir, _parents(directories)):
        folder_stat = folder.stat()
        access = FolderAccess(
            user="", uid=folder_stat.st_uid, group="", gid=folder_stat.st_gid, mode=stat.S_IMODE(folder_stat.st_mode)
        )
        with suppress(KeyError):
            access["user"] = folder.owner()
        with suppress(KeyError):
            access["group"] = folder.group()
        described[str(folder)] = access
    return described


def make_parents(directories: Iterable[str], like: Mapping[str, FolderAccess]) -> None:
    """Make the missing folders above `directories`, with the owners and modes that `like` gives by path.

    `like` comes from `describe_parents` on another server; a folder that it does not list is skipped. Owners go by
    name, and by number where this server lacks the name. A folder that exists stays as it is. Raises OSError.
    """
    for folder in _parents(directories):
        if str(folder) in like and not folder.exists():
            with suppress(FileExistsError):  # Another module has just made it.
                _make(real_path(folder), like[str(folder)])


def _parents(directories: Iterable[str]) -> list[Path]:
    """Return all folders above `directories`, each before the folders inside it."""
    return sorted({parent for directory in directories for parent in Path(directory).parents})


def _make(folder: Path, access: FolderAccess) -> None:
    """Create `folder` with the owner, group and mode in `access`, following no symbolic link."""
    uid = user_id(access["user"])
    gid = group_id(access["group"])
    with scoped(open_folder(folder.parent, make=True)) as above:
        os.mkdir(folder.name, 0o700, dir_fd=above)
        with scoped(os.open(folder.name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=above)) as folder_fd:
            if not os.listdir(folder_fd):  # Else the owner of the folder above has put another one in its place.
                os.chown(folder_fd, access["uid"] if uid is None else uid, access["gid"] if gid is None else gid)
                os.chmod(folder_fd, access["mode"])
