# SPDX-License-Identifier: Apache-2.0
"""Time zones by their names, and this server's."""

from __future__ import annotations

import os
from contextlib import suppress
from datetime import tzinfo
from pathlib import Path
from zoneinfo import ZoneInfo

from farmd.model.schedules import UTC


def local_zone(etc: Path = Path("/etc")) -> str:
    """Return the name of this server's time zone, such as `Europe/Berlin`; `UTC` if it has none. See localtime(5)."""
    name = ""
    with suppress(OSError):
        if (etc / "localtime").is_symlink():
            name = os.readlink(etc / "localtime").rpartition("zoneinfo/")[2].removeprefix("posix/")
        elif (etc / "localtime").exists():
            name = (etc / "timezone").read_text().strip()
    return UTC if name == "Etc/UTC" or find_zone(name) is None else name


def find_zone(name: str) -> tzinfo | None:
    """Return the time zone `name`; None if this server does not know it."""
    with suppress(LookupError, ValueError, OSError):
        return ZoneInfo(name)
    return None
