# SPDX-License-Identifier: Apache-2.0
"""Names the programs that use a primary's directories, for a refusal or a warning."""

from __future__ import annotations

import time
from pathlib import Path

from farmd.base.errors import TimedOut
from farmd.config.mirror.reader import MirrorConfig
from farmd.mirror.datapath.image import Image
from farmd.mirror.datapath.in_use import users_of_device
from farmd.mirror.datapath.kernel_mounts import top
from farmd.mirror.datapath.mount_places import fuse_point

_NAMING_S = 10.0
"""Seconds for which an unmount by force waits for the names of the programs that it cuts off."""


def who_uses(config: MirrorConfig, folder: Path, image: Image | None, until_s: float) -> str:
    """Return a sentence such as "/srv is in use by sh (pid 7)", or "" if nothing uses the mounted directories.

    `folder` holds the mirror's state, and `image` is its file system image, if it has one. Raises TimedOut after
    `until_s` (of `time.monotonic`).
    """
    point = fuse_point(folder)
    for path in config.paths:
        if holders := users_of_device(top(path).device, point, below=path, until_s=until_s):
            return f"{path} is in use by {', '.join(holders)}"
    # After `umount -l` the files of a program have no path here any more.
    for device in filter(None, (top(point).device, image.device() if image else "")):
        if holders := users_of_device(device, point, until_s=until_s):
            return f"the mirror's files are in use by {', '.join(holders)}"
    return ""


def who_is_cut_off(config: MirrorConfig, folder: Path, image: Image | None) -> str:
    """Return a sentence that names the programs which a forced unmount will cut off, or "" if there are none.

    `folder` holds the mirror's state, and `image` is its file system image, if it has one. If the search takes over ten
    seconds, the sentence has no names.
    """
    try:
        return who_uses(config, folder, image, time.monotonic() + _NAMING_S)
    except TimedOut:
        return "programs may still use the mirror's files"
