# SPDX-License-Identifier: Apache-2.0
"""What running programs hold of a directory. A mount or a working directory stays with its inode after a rename."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from farmd.base.files.mount_table import MountTable, lines_of, unescaped

_DELETED = b"//deleted"


def mount_points(top: Path) -> list[str]:
    """Return the names below `top` at which something is mounted."""
    return [below(entry.path, top) for entry in MountTable().entries if entry.path.is_relative_to(top)]


def names_in_use(top: Path) -> Iterator[str]:
    """Yield the names below `top` that are a mount point, mounted elsewhere, or a working directory."""
    yield from mount_points(top)
    yield from (name for _, name, is_deleted in _mounted_from(top) if not is_deleted)
    for process in _processes():
        with suppress(OSError, ValueError):
            yield below(Path(os.readlink(f"{process}/cwd")), top)


def outdated_mounts(live: Path, displaced: Path) -> set[str]:
    """Return the names in `live` of which a program, such as a container, has mounted a replaced or deleted version.

    `displaced` is the folder to which a switch has moved the old entries.
    """
    return {name for top, name, is_deleted in _mounted_from(displaced, live) if is_deleted or top == displaced}


def below(path: Path, top: Path) -> str:
    """Return the name of `path` below `top`. Raises ValueError."""
    return "/".join(path.relative_to(top).parts)


def _mounted_from(*tops: Path) -> Iterator[tuple[Path, str, bool]]:
    """Yield each entry below `tops` that any process has bind-mounted: its top, its name, and if it is deleted."""
    views = set()  # A table lists what its process's root leads to.
    sources: set[tuple[bytes, ...]] = set()
    for process in _processes():
        with suppress(OSError):  # It has ended, so the next process with its view is asked.
            view = (os.readlink(f"{process}/ns/mnt"), os.stat(f"{process}/root").st_ino)
            if view not in views:
                sources.update(tuple(line.split(b" ")[2:4]) for line in lines_of(Path(process, "mountinfo")))
                views.add(view)
    mount_table = MountTable()
    places = [(top, place) for top in tops if (place := mount_table.location(top)) is not None]
    for device, word in sources:
        root = unescaped(word.removesuffix(_DELETED))
        for top, place in places:
            if device.decode() == place.device and root.is_relative_to(place.inside):
                yield top, below(root, place.inside), word.endswith(_DELETED)
                break


def _processes() -> list[str]:
    return [f"/proc/{name}" for name in os.listdir("/proc") if name.isdigit()]
