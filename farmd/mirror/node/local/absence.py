# SPDX-License-Identifier: Apache-2.0
"""Finds out from the files' times when the replica was last written, and whether that was while no agent ran.

The table of mounts cannot show such writes. After a reboot it has no trace of a guard mount that somebody had
unmounted. It does show a disk that was mounted over a guard mount late at boot, but usually no program has written to
such a disk.

Only an agent that stops cleanly notes the time of its stop. So a crash or a power cut never raises an alarm here.
"""

from __future__ import annotations

import itertools
import stat
import time
from contextlib import suppress
from pathlib import Path

from farmd.base.clock import boot_ns
from farmd.config.mirror.reader import MirrorConfig
from farmd.files.copying.walk import walk
from farmd.mirror.datapath import guard_mounts
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.replica_state import MUST_COMPARE_ALL

_STOPPED_AT = "stopped-at"
"""This flag is set from an agent's orderly stop to the next start. Its detail is the time of the stop, in ns."""


def record_stop_time(folder: Path, wall_offset_ns: int) -> None:
    """Store the time of the agent's stop in `folder`. The mirror's own writes to the replica are all older.

    `wall_offset_ns` is the wall clock minus `boot_ns` at the agent's start. If the clock was set back since, this
    notes the time that it would show otherwise. The mirror's own writes must not look newer than the stop.
    """
    with suppress(OSError):  # A bad disk must not make the stop fail.
        FlagFile(folder / _STOPPED_AT).set(b"%d" % max(time.time_ns(), boot_ns() + wall_offset_ns))


def flag_writes_since_stop(config: MirrorConfig, folder: Path) -> None:
    """Set the flag BYPASSED if a file of the replica is newer than the agent's last stop. Raises OSError.

    Call this function before the agent changes the replica.

    The search may visit every name. So it runs only if the replica is in doubt already (MUST_COMPARE_ALL).
    """
    stop = FlagFile(folder / _STOPPED_AT)
    if (stopped_ns := stop.detail) and FlagFile(folder / MUST_COMPARE_ALL).is_set:
        for directory in config.directories:
            with suppress(OSError):  # The resync reports what cannot be read.
                if _was_written(guard_mounts.backing(folder, directory), int(stopped_ns)):
                    guard_mounts.flag_bypass(folder, directory.path)
    stop.clear()
    with suppress(OSError):  # The disk may be full at the next stop. If it is full now, the agent still starts.
        stop.reserve()


def last_write_s(config: MirrorConfig, folder: Path) -> float | None:
    """Return the Unix time of the last write to a file of the replica, or None if unknown. Visits every file."""
    with suppress(OSError):
        names = itertools.chain.from_iterable(
            walk(guard_mounts.backing(folder, directory)) for directory in config.directories
        )
        return max(
            (min(status.st_mtime, status.st_ctime) for _, status in names if stat.S_ISREG(status.st_mode)), default=None
        )
    return None


def _was_written(place: Path, since_ns: int) -> bool:
    """Return whether `place`, or a name below it, has both an mtime and a ctime after `since_ns`.

    A write sets both times. `chown` sets only the ctime, and programs may date an mtime ahead.
    """
    names = itertools.chain([("", place.lstat())], walk(place))
    return any(min(status.st_mtime_ns, status.st_ctime_ns) > since_ns for _, status in names)
