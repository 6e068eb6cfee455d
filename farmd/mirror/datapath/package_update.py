# SPDX-License-Identifier: Apache-2.0
"""What a mirror has while a package manager updates its application: a mark, and on a standby scratch directories.

A package's scripts expect to write to the data directory: MariaDB's check its free space, and create a database in it.
On a standby they get a tmpfs over the guard mount, which is thrown away afterwards. It counts as a guard mount, as it
hides the replica too. An overlay on the replica would show them files that change under their hands.

The mark names the package manager's process, so it ends with that process, however that ends.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from farmd.base import libc
from farmd.base.clock import boot_id
from farmd.base.files.mount_table import MountTable
from farmd.mirror.datapath.kernel_mounts import GUARD_MOUNT, bind, unmount_all

_MARK = "package-update"
_NOSUID_NODEV = 2 | 4


def begin(folder: Path, manager_pid: int) -> None:
    """Mark the mirror in `folder` as being updated for as long as that process lives. Raises OSError."""
    new = folder / f"{_MARK}.new"
    new.write_text(_identity(manager_pid))
    new.rename(folder / _MARK)


def end(folder: Path) -> None:
    """Remove the mark."""
    (folder / _MARK).unlink(missing_ok=True)


def manager(folder: Path) -> int:
    """The process that updates the mirror's application now; 0 if there is none."""
    with suppress(OSError, ValueError):
        mark = (folder / _MARK).read_text()
        if _identity(pid := int(mark.partition(" ")[0])) == mark:
            return pid
    return 0


def _identity(pid: int) -> str:
    """Process ids are used again, so this has field 22 of proc_pid_stat(5), the time of the start."""
    started = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19]
    return f"{pid} {int(started)} {boot_id()}"


def is_scratch(path: Path) -> bool:
    """Whether programs see a scratch directory at `path`. A guard mount shows only a folder of its tmpfs."""
    uppermost = MountTable().layers(path)[-1:]
    return any(each.mount.source == GUARD_MOUNT and each.root == Path("/") and each.is_writable for each in uppermost)


def mount_scratch(folder: Path, path: Path) -> None:
    """Put an empty scratch directory over the guard mount at `path`. Raises OSError."""
    staged = folder / "scratch"
    staged.mkdir(mode=0o700, exist_ok=True)
    libc.call("mount", GUARD_MOUNT.encode(), os.fsencode(staged), b"tmpfs", _NOSUID_NODEV, b"mode=0755")
    try:
        bind(staged, path)
    finally:
        unmount_all(staged)


def drop_scratch(path: Path) -> None:
    """Throw away the scratch directory at `path`, if there is one."""
    unmount_all(path, lambda _: is_scratch(path))
