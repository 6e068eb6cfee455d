# SPDX-License-Identifier: Apache-2.0
"""Walks through folders that any user may have made. `os.walk` recurses, and so fails 1,000 folders deep."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path


def names_below(
    top: Path | str, enters: Callable[[os.stat_result], bool] = lambda _: True
) -> Iterator[tuple[str, os.stat_result]]:
    """Yield each path below `top` with its lstat(), entering only the folders that `enters` accepts.

    What cannot be read, such as a path that is too long, is left out.
    """
    folders = [os.fspath(top)]
    while folders:
        with suppress(OSError), os.scandir(folders.pop()) as entries:
            for entry in entries:
                with suppress(OSError):
                    entry_stat = entry.stat(follow_symlinks=False)
                    yield entry.path, entry_stat
                    if entry.is_dir(follow_symlinks=False) and enters(entry_stat):
                        folders.append(entry.path)
