# SPDX-License-Identifier: Apache-2.0
"""Keeps a standby's programs in memory. After a boot they are on the disk only, as nothing has started them there: to
read PostgreSQL and its libraries from a busy disk takes longer than its recovery.
"""

from __future__ import annotations

import asyncio
import os
import re
import stat
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.host import command, systemd

_AGAIN_S = 60.0
_POLL_S = 3.0
_LIBRARY = re.compile(r"=> (/\S+) \(")


async def keep_warm(services: Sequence[str], is_standby: Callable[[], bool]) -> None:
    """Keep the programs of `services` in the page cache while this node is a standby, until cancelled.

    A file that cannot be found or read is left out.
    """
    while True:
        if is_standby():
            with suppress(FarmError, OSError, RuntimeError):  # Asking each time keeps systemctl in memory, too.
                await asyncio.to_thread(_load_into_cache, await _program_files(services))
        await asyncio.sleep(_AGAIN_S if is_standby() else _POLL_S)


async def _program_files(services: Sequence[str]) -> set[str]:
    """Return the paths of the root-owned programs that `services` run, and of the libraries that those load."""
    programs = [program for unit in services for program in await systemd.programs(unit)]
    paths = await asyncio.to_thread(
        lambda: {real for real in map(os.path.realpath, programs) if _only_root_can_change(real)}
    )
    for program in sorted(paths):
        paths |= set(_LIBRARY.findall((await command.run(["ldd", program], "Install libc-bin")).output))
    return paths


def _only_root_can_change(path: str) -> bool:
    """Return whether only root can change or replace the file `path`.

    `ldd` runs as root, and a program can make it run any code.
    """
    with suppress(OSError):
        stats = [part.lstat() for part in (Path(path), *Path(path).parents)]
        return all(status.st_uid == 0 and not status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) for status in stats)
    return False


def _load_into_cache(files: Iterable[str]) -> None:
    """Read `files` to their ends, so that they are in the page cache. Unreadable files are skipped."""
    buffer = bytearray(1 << 20)
    for name in files:
        with suppress(OSError), Path(name).open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass
