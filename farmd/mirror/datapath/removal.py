# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.mirror.datapath.removal FOLDER` forgets this node's part of a stopped mirror.

FOLDER, which holds the node's settings and records, is deleted. The replicated directories keep their files and are
ordinary ones again. farmd starts this as a process of its own, because farmd.service may not unmount.

After a node was killed, a directory's files can still be reached through a mount below FOLDER. Deleting FOLDER then
would delete those files, too.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from farmd.base.durable import sync_folder
from farmd.base.errors import FarmError, Refused
from farmd.base.handles import scoped
from farmd.config.mirrorfile import FILE, load
from farmd.mirror.datapath.covers import uncover
from farmd.mirror.datapath.directories import clear, lock
from farmd.mirror.datapath.image import Image
from farmd.mirror.datapath.kernelmounts import mounted_in


def remove(folder: Path) -> None:
    """Unmount everything of the mirror, then delete `folder`. Raises FarmError, and the mirror is still there."""
    config = load(folder)
    with scoped(lock(folder / "lock")):
        if config.image_bytes:
            Image(Path(config.directory), folder).drop()
        clear(config, folder)
        uncover(config, folder)
        delete(folder)


def delete(folder: Path) -> None:
    """Delete a mirror's folder. Raises Refused if anything is mounted there: its files would be deleted, too.

    The settings are deleted first. So after a power cut the folder is either a complete mirror, or has no settings and
    does not count as a mirror.
    """
    if stays := mounted_in(folder.resolve()):
        cause = f"it is not deleted, because something is mounted at {', '.join(map(str, stays))}"
        raise Refused(str(folder), cause, "Unmount it, then try again")
    (folder / FILE).unlink(missing_ok=True)
    sync_folder(folder)
    shutil.rmtree(folder)


def main() -> int:
    """Return the exit status: 1 after an error, with its reason on standard error."""
    try:
        remove(Path(sys.argv[1]).resolve())
    except (FarmError, OSError) as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
