# SPDX-License-Identifier: Apache-2.0
"""Where a mirror's processes mount users' data for themselves.

    MOUNTS/apart/backing   the backing directory: see `guard_mounts`
    MOUNTS/mount           a primary's FUSE file system. Bind mounts show it at the directories' paths

MOUNTS is a folder below /run. In the mirror's own folder, `rm -r` of farmd's state would delete the data, and on a
primary both replicas.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

ALL_MOUNTS = Path("/run/farmd-mirrors")
APART, POINT = "apart", "mount"
BACKING = f"{APART}/backing"


def new_mounts(folder: Path) -> Path:
    """Return the directory below /run for the mounts of the mirror in `folder`.

    Its name includes a hash of `folder`, because the nodes of a lab share /run.
    """
    real = folder.resolve()
    return ALL_MOUNTS / f"{real.name}-{hashlib.blake2b(bytes(real), digest_size=6).hexdigest()}"


def mounts(folder: Path) -> Path:
    """Return the directory that holds the mirror's mounts now: below /run, or `folder` under release 80bd2e1d."""
    return folder if os.path.ismount(folder / APART) else new_mounts(folder)


def fuse_point(folder: Path) -> Path:
    """Return the mount point of the FUSE file system of the mirror in `folder`."""
    return mounts(folder) / POINT
