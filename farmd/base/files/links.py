# SPDX-License-Identifier: Apache-2.0
"""Lets root work below folders of other users, who can put a symbolic link in the place of any name there.

On Debian the user postgres owns the folders above PostgreSQL's data. So farmd resolves a directory's path once, when it
creates the mirror (`real_path`). From then on it follows no link in that path (`open_folder`).
`user_tree` does both for the paths that commands are given.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from farmd.base.files.handles import scoped, through_for_others

_MOST_LINKS = 40


def open_folder(path: Path, *, make: bool = False, mode: int = 0o777) -> int:
    """Open the folder `path` with O_PATH, following no symbolic link. `make` creates missing folders with `mode`.

    Raises OSError: ELOOP for a link. It asks the folder's own file system nothing, so a dead mount cannot block it.
    """
    fd, reached = os.open("/", os.O_PATH), Path("/")
    for name in path.absolute().parts[1:]:
        reached /= name
        with scoped(fd) as above:
            try:
                if make:
                    with suppress(FileExistsError):
                        os.mkdir(name, mode, dir_fd=above)
                fd = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=above)
            except OSError as error:
                if error.errno == errno.ENOTDIR and reached.is_symlink():
                    raise OSError(errno.ELOOP, f"{reached} is a symbolic link", str(path)) from error
                raise OSError(error.errno, error.strerror, str(path)) from error
    return fd


def open_name(path: Path, flags: int) -> int:
    """Open the file or folder `path` with the `os.open` `flags`, following no symbolic link, and return the descriptor.

    With O_PATH, a final link is opened itself. Raises OSError.
    """
    with scoped(open_folder(path.parent)) as above:
        try:
            return os.open(path.name or ".", flags | os.O_NOFOLLOW, dir_fd=above)
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(path)) from error


@contextmanager
def private_folder(path: Path, *, make: bool = True) -> Iterator[Path]:
    """Yield a path to the folder `path`, after checking that no other user can enter it. Raises OSError.

    With `make` the folder is created, and must not exist; without, it must exist. The yielded path leads to this folder
    even if the owner of the folder above renames or replaces it.
    """
    if make:
        with scoped(open_folder(path.parent)) as above:
            try:
                os.mkdir(path.name, 0o700, dir_fd=above)
            except FileExistsError as error:
                raise OSError(errno.EEXIST, "Move it away: farmd needs this path", str(path)) from error
    with scoped(open_folder(path)) as fd:
        folder_stat = os.fstat(fd)
        if folder_stat.st_uid != os.geteuid() or folder_stat.st_mode & 0o077:
            raise OSError(errno.EPERM, "other users can enter this folder", str(path))
        yield Path(through_for_others(fd))


def shut_out_others(folder: Path) -> None:
    """Let only root use `folder`, even through a descriptor that is open already. Raises OSError.

    Call this before `cp -a` fills a user's folder; cp gives the folder its owner and mode last. Otherwise: 1. the user
    exchanges a new name with a file of root's; 2. cp sets the owner by name, and so gives him that file.
    """
    os.chown(folder, os.geteuid(), -1)
    folder.chmod(0o700)


def real_path(path: Path, followed: list[Path] | None = None) -> Path:
    """Return `path` with its symbolic links resolved. Its last folders may be missing.

    Raises OSError for a link that `may_lead` refuses: its owner would choose which folder root works in. `followed` is
    for the recursion, and collects the links so that a loop ends with ELOOP.
    """
    followed = followed or []
    if len(followed) > _MOST_LINKS:
        raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
    real = Path("/")
    for name in path.absolute().parts[1:]:
        real = real.parent if name == ".." else real / name
        if (link := read_link(real)) is not None:
            owner, text = link
            followed.append(real)
            target = real_path(real.parent / text, followed)
            if not may_lead(owner, target):
                cause = f"the link {real} belongs to user {owner}, and leads to {target}, which is not that user's. "
                raise OSError(errno.EPERM, f"{cause}If it is right, run `chown -h root {real}`", str(real))
            real = target
    return real


def read_link(path: Path) -> tuple[int, str] | None:
    """Return the owner's uid and the target of the symbolic link `path`; None if it is no link. Raises OSError.

    Both come from one descriptor, so they belong to the same link.
    """
    with suppress(FileNotFoundError), scoped(open_name(path, os.O_PATH)) as fd:
        if stat.S_ISLNK((link_stat := os.fstat(fd)).st_mode):
            return link_stat.st_uid, os.readlink("", dir_fd=fd)
    return None


def may_lead(owner: int, real: Path) -> bool:
    """Return whether a symbolic link that belongs to the uid `owner` may be followed to `real`.

    Links of root and of this process's user always may; any other only to what its owner owns.
    """
    if owner in (0, os.geteuid()):
        return True
    with suppress(OSError), scoped(open_name(real, os.O_PATH)) as fd:
        target_stat = os.fstat(fd)
        return target_stat.st_uid == owner and not stat.S_ISLNK(target_stat.st_mode)
    return False
