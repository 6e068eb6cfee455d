# SPDX-License-Identifier: Apache-2.0
"""What a node has where a replica would go. farmd may not look into the folders of others, so this is a program.

python -m farmd.host.spare_folders PATH...     prints a `FolderSurvey` for each path, in JSON
"""

from __future__ import annotations

import json
import os
import shutil
import stat
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TypedDict

from farmd.base.files.walk import names_below
from farmd.base.findings.catalogue.system import FOLDERS_NOT_EXAMINED
from farmd.host import systemd
from farmd.host.datafolders import origin

SURVEY_S = 30.0
_WALK_S = 15.0
_FIRST_NORMAL_OBJECT_ID = 16384
"""PostgreSQL numbers what initdb makes below this, and names files and folders in `base` by such numbers."""
_MYSQL_OWN = {"mysql", "performance_schema", "sys", "lost+found"}
_TRIFLE_BYTES = 16384
"""Other applications may leave so much by merely starting, such as the empty dump of Redis."""


class FolderSurvey(TypedDict):
    """One path on this node."""

    exists: bool
    bytes: int
    """If the files are too many to count, all that its file system uses."""
    device: int
    free_bytes: int
    has_user_data: bool
    """It has more than an installation leaves."""
    is_used: bool
    stamp: int
    """Changes when an application has run on the files."""


async def ask(paths: Sequence[str]) -> list[FolderSurvey]:
    """Run this program outside farmd's sandbox, and return its answer for `paths`. Raises FarmError."""
    argv = [sys.executable, "-P", "-m", __name__, *paths]
    try:
        end = await systemd.run_unconfined(argv, "farmd looks at the place for a replica", timeout_s=SURVEY_S)
    except TimeoutError:
        raise FOLDERS_NOT_EXAMINED.error(folders=" ".join(paths), cause="the disk does not answer") from None
    if end.failure:
        raise FOLDERS_NOT_EXAMINED.error(folders=" ".join(paths), cause=end.failure)
    surveys: list[FolderSurvey] = json.loads(end.output)
    return surveys


def survey(path: str, within_s: float = _WALK_S) -> FolderSurvey:
    """Examine `path`, which need not exist, and count its files for at most `within_s`. Raises OSError."""
    real = Path(os.path.realpath(path))
    existing = next(folder for folder in (real, *real.parents) if folder.exists())
    disk = shutil.disk_usage(existing)
    end_s = time.monotonic() + within_s
    size_bytes = content_bytes = stamp = 0
    for _, status in names_below(real):
        if time.monotonic() > end_s:
            size_bytes, content_bytes, stamp = disk.used, disk.used, 0
            break
        size_bytes += status.st_blocks * 512
        if stat.S_ISREG(status.st_mode):
            content_bytes += status.st_size
            stamp = max(stamp, status.st_mtime_ns)
    return FolderSurvey(
        exists=existing == real,
        bytes=size_bytes,
        device=existing.stat().st_dev,
        free_bytes=disk.free,
        has_user_data=_has_user_data(real, content_bytes),
        is_used=origin([path])[1],
        stamp=stamp,
    )


def _has_user_data(folder: Path, content_bytes: int) -> bool:
    if folder.is_relative_to("/etc"):
        return False
    if (folder / "PG_VERSION").exists() and (folder / "base").is_dir():
        names = [path.name for pattern in ("*", "*/*") for path in (folder / "base").glob(pattern)]
        return any(name.isdecimal() and int(name) >= _FIRST_NORMAL_OBJECT_ID for name in names)
    if (folder / "ibdata1").exists() and (folder / "mysql").is_dir():
        databases = [path for path in folder.iterdir() if path.is_dir() and not path.name.startswith("#")]
        others = [path for path in databases if path.name not in _MYSQL_OWN]
        return any(file.name != "db.opt" for database in others for file in database.iterdir())
    return content_bytes > _TRIFLE_BYTES


if __name__ == "__main__":
    json.dump([survey(path, _WALK_S / len(sys.argv[1:])) for path in sys.argv[1:]], sys.stdout)
