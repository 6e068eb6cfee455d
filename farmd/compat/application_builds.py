# SPDX-License-Identifier: Apache-2.0
"""When an application was built last. Up to release 7227c079, farmd noted only the end of that."""

from __future__ import annotations

import stat
from pathlib import Path

from farmd.sync import trees
from farmd.sync.manifest import Manifest


def last_prepare_ns(folder: Path, release: Manifest, released_ns: int) -> tuple[int, int]:
    """Return when the last `prepare` of `release` in `folder` began and ended; zeros if none has. Raises OSError.

    It began after the deployment, at `released_ns`, and after the last switch, which changed some file's ctime.
    """
    if (mark := trees.lstat_or_none(folder.parent, "prepared")) is None:
        return 0, 0
    began_ns = released_ns
    left = [("", release.root)]
    while left:
        name, entry = left.pop()
        left += [(trees.joined(name, last), child) for last, child in release.listing(entry).items()]
        file = trees.lstat_or_none(folder, name) if stat.S_ISREG(entry.mode) else None
        if file and file.st_mtime_ns == entry.mtime_ns and file.st_ctime_ns <= mark.st_mtime_ns:
            began_ns = max(began_ns, file.st_ctime_ns)
    return began_ns, mark.st_mtime_ns
