# SPDX-License-Identifier: Apache-2.0
"""Names the programs that use a primary's directories, for a refusal or a warning."""

from __future__ import annotations

from pathlib import Path

from farmd.config.mirrorfile import MirrorConfig
from farmd.mirror.datapath.directories import POINT
from farmd.mirror.datapath.image import Image
from farmd.mirror.datapath.inuse import users_of_device
from farmd.mirror.datapath.kernelmounts import top


def who_uses(config: MirrorConfig, folder: Path, image: Image | None) -> str:
    """Name what uses a mounted directory, as in "/srv is in use by sh (pid 7)"; "" if nothing does."""
    for path in config.paths:
        if found := users_of_device(top(path).device, folder, below=path):
            return f"{path} is in use by {', '.join(found)}"
    # After `umount -l` the files of a program have no path here any more.
    for device in filter(None, (top(folder / POINT).device, image.device() if image else "")):
        if found := users_of_device(device, folder):
            return f"the mirror's files are in use by {', '.join(found)}"
    return ""
