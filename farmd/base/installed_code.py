# SPDX-License-Identifier: Apache-2.0
"""Lets a process that outlives an upgrade find out that farmd's files were replaced."""

from __future__ import annotations

import os
from contextlib import suppress


def stamp() -> tuple[int, int]:
    """Changes with each installation, also of the same version: every installer makes new files."""
    with suppress(OSError):
        about = os.stat(__file__)
        return about.st_ino, about.st_mtime_ns
    return 0, 0
