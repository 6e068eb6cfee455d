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
from farmd.control.operations.deploying import archive


@dataclass(frozen=True, slots=True)
class CopiedRelease:
    """A private copy of a release, for `archive.remove_unpacked`."""

    folder: Path
    left_out: list[str]
    """The names that `checkout.left_out` has kept out of it."""


def copy_release(source: Path, *, is_built_on_nodes: bool, uploads: Collection[str] = ()) -> CopiedRelease:
    """Copy the release in the folder `source`, without the folders `uploads`. No link is followed. Raises FarmError."""
    top = archive.make_private_folder()
    try:
        left_out = checkout.left_out(source, needed=[APP_FILE], is_built_on_nodes=is_built_on_nodes)
        _copy_tree(source, top / "files", {*left_out, *uploads})
    except BaseException as error:
        shutil.rmtree(top, ignore_errors=True)
        if isinstance(error, OSError):
            raise RELEASE_NOT_COPIED.error(source=source, cause=reason_and_file(error)) from error
        raise
    return CopiedRelease(top / "files", sorted(left_out))


def _copy_tree(source: Path, target: Path, skipped: Collection[str]) -> None:
    def fail(error: OSError) -> None:
        """Raise the error of a folder that cannot be read, which `fwalk` would skip."""
        raise error

    for path, folders, files, parent in os.fwalk(source, onerror=fail):
        folder = Path(path).relative_to(source)
        (target / folder).mkdir(0o755)
        folders[:] = [name for name in folders if str(folder / name) not in skipped]
        files = [name for name in files if str(folder / name) not in skipped]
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
