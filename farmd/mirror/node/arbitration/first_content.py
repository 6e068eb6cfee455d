# SPDX-License-Identifier: Apache-2.0
"""Finds out whether a copy has files. An empty copy that becomes a mirror's first content erases the peer's files."""

from __future__ import annotations

import os
from pathlib import Path

from farmd.config.mirror.reader import MirrorConfig
from farmd.mirror.datapath.covers import backing
from farmd.mirror.datapath.native import excludes


def has_files(config: MirrorConfig, folder: Path) -> bool:
    """Whether this node's copy has more than folders, lost+found and excluded files. True if it cannot be read."""
    try:
        return any(_has_files(backing(folder, each), each.exclude) for each in config.directories)
    except OSError:
        return True


def _has_files(top: Path, excluded: tuple[str, ...]) -> bool:
    folders = [Path()]
    while folders:
        below = folders.pop()
        with os.scandir(top / below) as entries:
            for entry in entries:
                path = below / entry.name
                if path == Path("lost+found") or excludes(excluded, bytes(path)):
                    continue
                if not entry.is_dir(follow_symlinks=False):
                    return True
                folders.append(path)
    return False
