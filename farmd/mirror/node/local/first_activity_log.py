# SPDX-License-Identifier: Apache-2.0
"""The activity log of release a8d736c1, which looks like a valid one but was kept by other rules."""

import shutil
from pathlib import Path

from farmd.base.files.durable import sync_folder


def drop_old_activity_log(folder: Path) -> None:
    """Delete a mirror's activity log and memos from `folder`, if release a8d736c1 wrote them.

    The next resync then compares everything. The mirror's record stays.

    The folder of the memos goes last: it shows that there is still something to delete. The caller must hold the
    agent's lock.
    """
    if (memos := folder / "records").is_dir():
        for name in ("journal", "mending", "api.sock"):
            (folder / name).unlink(missing_ok=True)
        sync_folder(folder)
        shutil.rmtree(memos)
        sync_folder(folder)
