# SPDX-License-Identifier: Apache-2.0
"""Lets a process that outlives an upgrade find out that farmd's files were replaced."""

from __future__ import annotations

import os
from contextlib import suppress


def installation_fingerprint() -> tuple[int, int]:
    """Return the inode and mtime of this file, as a fingerprint that changes whenever farmd is installed anew.

    That holds for the same version too: every installer makes new files. Returns (0, 0) if the file is gone.
    """
    with suppress(OSError):
        file_stat = os.stat(__file__)
        return file_stat.st_ino, file_stat.st_mtime_ns
    return 0, 0
