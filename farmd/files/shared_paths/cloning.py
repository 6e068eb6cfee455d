# SPDX-License-Identifier: Apache-2.0
"""Lets a changed large file begin as a clone of the live one, on file systems such as XFS and Btrfs."""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress
from pathlib import Path

from farmd.files.copying.reflinks import FICLONE
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.changes import ChangeKind
from farmd.files.shared_paths.comparing import compare
from farmd.files.shared_paths.version_store.manifest import Manifest
from farmd.files.shared_paths.version_store.packs import Digest

_LEAST_BYTES = 4 << 20


def clone_blocks(root: Path, version: Manifest, since_ns: int, name: str, target: int) -> list[Digest]:
    """Give the empty file `target` the blocks of `name` in `root`, and return their digests; none if that fails.

    `root` was equal to `version` at `since_ns`. Raises OSError.
    """
    if (file := version.entry(name)) is None or file.size < _LEAST_BYTES:
        return []
    with suppress(OSError):
        if (root / name).is_file():
            with trees.opened(root, name, trees.READING) as source:
                fcntl.ioctl(target, FICLONE, source)
            # Only now: a program may have written to it until the clone was made.
            if not compare(version, root, {name: ChangeKind.CHANGED}, (), since_ns):
                return version.blocks(file)
    os.ftruncate(target, 0)
    return []
