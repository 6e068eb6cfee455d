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
    """Read the programs of `services` again and again while this node is a standby, until cancelled.

    A file that cannot be found or read is left out.
    """
    while True:
        if is_standby():
            with suppress(FarmError, OSError):  # To ask for the units each time keeps systemctl in memory, too.
                await asyncio.to_thread(_read, await _files(services))
        await asyncio.sleep(_AGAIN_S if is_standby() else _POLL_S)


async def _files(services: Sequence[str]) -> set[str]:
    """The programs of these units that are root's, and the libraries that they load."""
    programs = [program for unit in services for program in await systemd.programs(unit)]
    found = await asyncio.to_thread(lambda: {real for real in map(os.path.realpath, programs) if _is_roots(real)})
    for program in sorted(found):
        found |= set(_LIBRARY.findall((await command.run(["ldd", program], "Install libc-bin")).output))
    return found


def _is_roots(path: str) -> bool:
    """Whether only root can change or replace this file. `ldd` runs as root, and a program can make it run any code."""
    with suppress(OSError):
        stats = [one.lstat() for one in (Path(path), *Path(path).parents)]
        return all(one.st_uid == 0 and not one.st_mode & (stat.S_IWGRP | stat.S_IWOTH) for one in stats)
    return False


def _read(files: Iterable[str]) -> None:
    buffer = bytearray(1 << 20)
    for name in files:
        with suppress(OSError), Path(name).open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass
