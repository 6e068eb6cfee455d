# SPDX-License-Identifier: Apache-2.0
"""The one way for a command to read or write a path that a person has named. Everything here may raise OSError.

farmctl runs as root, often on a folder of another user, such as a CI's. That user can put a link in the place of any
name there, at any moment. So a path is resolved by `links.real_path`, which refuses a link to another user's files,
and the result is opened through no link.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import BinaryIO, NamedTuple

from farmd.base.files.durable import write_all
from farmd.base.files.handles import scoped, through
from farmd.base.files.links import open_folder, open_name, private_folder, real_path
from farmd.base.phrases import in_bytes
from farmd.base.places import DEFAULT_CONFIG

_NOT_OF_USERS = (Path("/proc"), Path("/dev/fd"), Path("/dev/stdin"), DEFAULT_CONFIG.parent)
"""No other user can make a link there. Only the kernel can follow those of a pipe, as in `<(curl ...)`."""


class TreeEntry(NamedTuple):
    """A file or folder that `read_tree` has read."""

    name: Path
    """Relative to the tree's top."""
    mode: int
    """Without set-user-ID and set-group-ID, because a copy has another owner."""
    data: bytes | None
    """None for a folder."""


def open_file(path: Path) -> BinaryIO:
    """Open the file `path` for reading, but not through another user's link to files that are not that user's.

    Raises OSError. Paths in /proc, /dev/fd and farmd's configuration folder are opened without that check.
    """
    if ".." not in path.parts and any(map(path.is_relative_to, _NOT_OF_USERS)):
        return path.open("rb")
    return open(real_path(path), "rb", opener=lambda real, flags: open_name(Path(real), flags))


@contextmanager
def pinned_folder(path: Path, *, make: bool = False, mode: int = 0o777) -> Iterator[Path]:
    """Yield a path that leads to the folder `path`, whatever is renamed meanwhile.

    `make`: make missing folders, with `mode`. Names in the folder can still be links, so use them only in calls that
    follow none, such as rename or O_EXCL.
    """
    with scoped(open_folder(real_path(path), make=make, mode=mode)) as fd:
        yield Path(through(fd))


@contextmanager
def staging_folder(parent: Path) -> Iterator[Path]:
    """Yield a pinned path to a new folder in `parent` that no other user can enter. Afterwards it is removed."""
    name = f".new-{os.urandom(8).hex()}"
    with pinned_folder(parent) as pinned_parent:
        try:
            with private_folder(real_path(parent) / name) as staging:
                yield staging
        finally:
            shutil.rmtree(pinned_parent / name, ignore_errors=True)


def create_file(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Create the file `path` with `data` and the permissions `mode`, and flush it to the disk.

    Raises OSError, also if the file exists. If the write fails, the new file is removed.
    """
    with pinned_folder(path.parent) as folder:
        fd = os.open(folder / path.name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        try:
            with scoped(fd):
                write_all(fd, data, 0)
                os.fsync(fd)
        except BaseException:
            (folder / path.name).unlink(missing_ok=True)
            raise


def read_tree(top: Path, most_bytes: int, without: Collection[str] = ()) -> list[TreeEntry]:
    """Read the folder `top` and all below it into memory, parents first. Links that `real_path` allows are followed.

    `without` has names directly in `top` to skip. Raises OSError, with the entry as `filename`, if an entry cannot be
    read, is neither file nor folder, or takes the files' total size over `most_bytes`.
    """
    entries = []
    left_bytes = most_bytes
    unread: list[tuple[Path, Path, tuple[Path, ...]]] = [(Path(), top, ())]
    while unread:
        name, path, real_parents = unread.pop()
        try:
            if (real := real_path(path)) in real_parents:
                raise OSError(errno.ELOOP, "it leads to a folder that holds it")
            with scoped(open_name(real, os.O_PATH)) as fd:  # O_PATH, because a device would act on a real open.
                mode = os.fstat(fd).st_mode
                if stat.S_ISDIR(mode):
                    data = None
                    for child in sorted(os.listdir(through(fd)), reverse=True):
                        if real_parents or child not in without:
                            unread.append((name / child, real / child, (*real_parents, real)))
                elif stat.S_ISREG(mode):
                    with open(through(fd), "rb") as file:
                        data = file.read(left_bytes + 1)
                    if (left_bytes := left_bytes - len(data)) < 0:
                        raise OSError(errno.EFBIG, f"with it, the files have more than {in_bytes(most_bytes)}")
                else:
                    raise OSError(errno.EINVAL, "it is neither a file nor a folder")
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(top / name)) from error
        entries.append(TreeEntry(name, mode & 0o777, data))
    return entries


def replace_entries(folder: Path, staging: Path, names: Collection[Path]) -> Path | None:
    """Make the entries `names`, relative to a person's `folder`, what they are in `staging`, or absent. Raises OSError.

    Nothing is deleted. The entries that differ move to a new folder in `folder`, which git ignores and only the caller
    can enter. Returns that folder, or None if no entry was in the way.
    """
    changed = sorted(name for name in names if not _is_same_tree(folder / name, staging / name))
    displaced = [name for name in changed if os.path.lexists(folder / name)]
    kept = folder / f".replaced-{time.strftime('%Y%m%d-%H%M%S')}-{os.urandom(2).hex()}"
    with private_folder(real_path(folder) / kept.name) if displaced else nullcontext(kept) as aside:
        if displaced:
            (aside / ".gitignore").write_text("*\n")
        for name in changed:
            with pinned_folder(folder / name.parent) as parent:
                if name in displaced:
                    (aside / name.parent).mkdir(parents=True, exist_ok=True)
                    (parent / name.name).rename(aside / name)
                if (staging / name).exists():
                    (staging / name).rename(parent / name.name)
    return kept if displaced else None


def _is_same_tree(path: Path, staged: Path) -> bool:
    """Return whether a person's file or folder `path` has the same files as `staged`, and the same programs."""
    if not staged.exists():
        return False
    wanted = {
        file.relative_to(staged): (file.read_bytes(), file.stat().st_mode & stat.S_IXUSR)
        for file in (staged, *staged.rglob("*"))
        if file.is_file()
    }
    try:
        entries = read_tree(path, sum(len(data) for data, _ in wanted.values()))
    except OSError:
        return False
    return wanted == {name: (data, mode & stat.S_IXUSR) for name, mode, data in entries if data is not None}
