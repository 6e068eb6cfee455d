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
from farmd.base.files.durable import write_all
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.applications import RELEASE_NOT_COPIED
from farmd.config.app.values import APP_FILE
from farmd.config.shared_paths import overlap
from farmd.control.operations.deploying import archive
from farmd.modules.apps.places import is_in

_PIECE_BYTES = 1 << 16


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
    def is_copied(place: str) -> bool:
        return not is_in(place, skipped) or any(overlap(Path(place), Path(name)) for name in data)

    def fail(error: OSError) -> None:
        """Raise the error of a folder that cannot be read, which `fwalk` would skip."""
        raise error

    for path, folders, files, parent in os.fwalk(source, onerror=fail):
        folder = Path(path).relative_to(source)
        prefix = "".join(f"{part}/" for part in folder.parts)
        (target / folder).mkdir(0o755)
        folders[:] = [name for name in folders if is_copied(prefix + name)]
        with scoped(os.open(target / folder, os.O_PATH | os.O_DIRECTORY)) as copy:
            for name in (*folders, *(name for name in files if is_copied(prefix + name))):
                _copy_entry(name, parent, copy)


def _copy_entry(name: str, source: int, target: int) -> None:
    """Copy the file or link `name` from one open directory to another. Other kinds of entries are skipped.

    For small files, Python's paths and buffered files would take longer than the copy.
    """
    mode = os.lstat(name, dir_fd=source).st_mode
    if stat.S_ISLNK(mode):
        os.symlink(os.readlink(name, dir_fd=source), name, dir_fd=target)
    elif stat.S_ISREG(mode):
        with (
            scoped(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=source)) as original,
            scoped(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=target)) as copy,
        ):
            offset = 0
            while piece := os.read(original, _PIECE_BYTES):
                write_all(copy, piece, offset)
                offset += len(piece)
            os.fchmod(copy, 0o755 if mode & stat.S_IXUSR else 0o644)
