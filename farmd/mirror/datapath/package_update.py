# SPDX-License-Identifier: Apache-2.0
"""Supports a package update of a mirror's application: a marker file, and on a standby scratch directories.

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
    """Mark the mirror in `folder` as being updated while the process `manager_pid` lives. Raises OSError."""
    new = folder / f"{_MARK}.new"
    new.write_text(_identity(manager_pid))
    new.rename(folder / _MARK)


def end(folder: Path) -> None:
    """Remove the marker that says a package update is running for the mirror in `folder`."""
    (folder / _MARK).unlink(missing_ok=True)


def manager(folder: Path) -> int:
    """Return the pid of the package manager that is updating the mirror's application, or 0 if there is none."""
    with suppress(OSError, ValueError):
        mark = (folder / _MARK).read_text()
        if _identity(pid := int(mark.partition(" ")[0])) == mark:
            return pid
    return 0


def _identity(pid: int) -> str:
    """Return a text that identifies a process even if `pid` is reused: the pid, its start time and the boot id."""
    started = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19]
    return f"{pid} {int(started)} {boot_id()}"


def is_scratch(path: Path) -> bool:
    """Return whether programs see a scratch directory at `path`. A guard mount shows only a folder of its tmpfs."""
    uppermost = MountTable().layers(path)[-1:]
    return any(
        entry.mount.source == GUARD_MOUNT and entry.root == Path("/") and entry.is_writable for entry in uppermost
    )


def mount_scratch(folder: Path, path: Path) -> None:
    """Mount an empty, writable tmpfs over the guard mount at `path`. Raises OSError.

    The mount is staged in the mirror's state `folder`.
    """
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
