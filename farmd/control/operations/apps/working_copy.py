# SPDX-License-Identifier: Apache-2.0
"""Copies an application's release out of a developer's folder, into one that only root can change."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from farmd.base.errors import reason_and_file
from farmd.base.files import checkout
from farmd.base.findings.catalogue.applications import RELEASE_NOT_COPIED
from farmd.config.app.values import APP_FILE
from farmd.config.shared_paths import overlap
from farmd.control.operations.deploying import archive
from farmd.modules.apps.places import is_in


@dataclass(frozen=True, slots=True)
class CopiedRelease:
    """A private copy of a release, for `archive.remove_unpacked`."""

    folder: Path
    left_out: list[str]
    """The names that `checkout.left_out` has kept out of it."""


def copy_release(
    source: Path, *, is_built_on_nodes: bool, uploads: Collection[str] = (), data: Collection[str] = ()
) -> CopiedRelease:
    """Copy the release in the folder `source`, without the folders `uploads`. No link is followed. Raises FarmError.

    The names `data` are copied whole, even if git ignores them.
    """
    top = archive.make_private_folder()
    try:
        left_out = checkout.left_out(source, needed=[APP_FILE], is_built_on_nodes=is_built_on_nodes)
        left_out = {name for name in left_out if not is_in(name, data)}
        _copy_tree(source, top / "files", {*left_out, *uploads}, data)
    except BaseException as error:
        shutil.rmtree(top, ignore_errors=True)
        if isinstance(error, OSError):
            raise RELEASE_NOT_COPIED.error(source=source, cause=reason_and_file(error)) from error
        raise
    return CopiedRelease(top / "files", sorted(left_out))


def _copy_tree(source: Path, target: Path, skipped: Collection[str], data: Collection[str]) -> None:
    def is_copied(place: Path) -> bool:
        if any(overlap(place, Path(name)) for name in data):
            return True
        return not is_in(str(place), skipped)

    def fail(error: OSError) -> None:
        """Raise the error of a folder that cannot be read, which `fwalk` would skip."""
        raise error

    for path, folders, files, parent in os.fwalk(source, onerror=fail):
        folder = Path(path).relative_to(source)
        (target / folder).mkdir(0o755)
        folders[:] = [name for name in folders if is_copied(folder / name)]
        files = [name for name in files if is_copied(folder / name)]
        for name in (*folders, *files):
            _copy_entry(name, parent, target / folder / name)


def _copy_entry(name: str, parent: int, target: Path) -> None:
    """Copy the file or link `name` of the open directory `parent` to `target`. Other kinds of entries are skipped."""
    status = os.lstat(name, dir_fd=parent)
    if stat.S_ISLNK(status.st_mode):
        target.symlink_to(os.readlink(name, dir_fd=parent))
    elif stat.S_ISREG(status.st_mode):
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
        with open(descriptor, "rb") as original, target.open("xb") as copy:
            shutil.copyfileobj(original, copy)
        target.chmod(0o755 if status.st_mode & stat.S_IXUSR else 0o644)
