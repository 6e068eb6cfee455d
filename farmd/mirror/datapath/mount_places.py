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
    """MOUNTS of the mirror that has this folder. Several nodes of a lab share /run, so the name alone will not do."""
    real = folder.resolve()
    return ALL_MOUNTS / f"{real.name}-{hashlib.blake2b(bytes(real), digest_size=6).hexdigest()}"


def mounts(folder: Path) -> Path:
    """Where this mirror's mounts are now: in `folder` itself while an agent of release 80bd2e1d has them there."""
    return folder if os.path.ismount(folder / APART) else new_mounts(folder)


def fuse_point(folder: Path) -> Path:
    """The mount point of the mirror's FUSE file system."""
    return mounts(folder) / POINT
