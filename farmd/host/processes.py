# SPDX-License-Identifier: Apache-2.0
"""Lists this server's processes, and tells when one ends."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import NamedTuple

from farmd.base import libc
from farmd.base.files.handles import open_files, scoped

_FRESH_S = 0.1
"""Checks that run within this time share one reading of /proc."""
_AGAIN_S = 5.0
"""`any_end` never returns if it got no descriptor, so `end_of` calls it again after this time."""
_PF_EXITING = 0x4
_TCP_LISTEN = "0A"
_UNIX_LISTENS = "00010000"


@dataclass(frozen=True, slots=True)
class ServerProcess:
    """A process as /proc shows it. `name` has at most 15 characters; a kernel thread's `command` is empty."""

    pid: int
    name: str
    command: str


_last: tuple[float, tuple[ServerProcess, ...]] = (-1.0, ())


def every() -> tuple[ServerProcess, ...]:
    """Return all processes except zombies. /proc is read at most ten times a second."""
    global _last
    if time.monotonic() - _last[0] > _FRESH_S:
        listed = [find(int(name)) for name in os.listdir("/proc") if name.isdigit()]
        # Take the time after reading: on a busy server the reading itself may take longer than `_FRESH_S`.
        _last = (time.monotonic(), tuple(process for process in listed if process is not None))
    return _last[1]


def forget() -> None:
    """Discard the cached process list, so that the next call of `every` reads /proc again."""
    global _last
    _last = (-1.0, ())


def find(pid: int) -> ServerProcess | None:
    """Return the process `pid`; None if there is none, or only a zombie. Raises OSError if /proc cannot be read."""
    try:
        stat = _stat(pid)
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            command = file.read(4096).replace(b"\0", b" ").decode(errors="replace").strip()
    except (FileNotFoundError, ProcessLookupError, PermissionError):  # It has ended meanwhile, or is hidden.
        return None
    return None if stat.state in "ZX" else ServerProcess(pid, stat.name, command)


def listens(pid: int) -> bool:
    """Return whether the process `pid` has a TCP or Unix socket that accepts connections."""
    held = open_files(pid)
    return any(f"socket:[{inode}]" in held for inode in _listening_inodes(pid))


def _listening_inodes(pid: int) -> Iterator[str]:
    """Yield the inode numbers of the listening TCP and Unix sockets in the network namespace of `pid`."""
    for table in ("tcp", "tcp6"):
        with suppress(OSError), open(f"/proc/{pid}/net/{table}") as file:
            file.readline()
            # The listeners come first, and the rest may be very long.
            yield from (row[9] for row in takewhile(lambda row: row[3] == _TCP_LISTEN, map(str.split, file)))
    with suppress(OSError), open(f"/proc/{pid}/net/unix", errors="replace") as file:
        yield from (row[6] for row in map(str.split, file) if row[3:4] == [_UNIX_LISTENS])


def state_of(pid: int) -> str:
    """Return the state letter of the process `pid`, as in proc(5); "" if there is no such process.

    T means stopped by a signal, and D waiting for its disk.
    """
    with suppress(OSError):
        return _stat(pid).state
    return ""


def used_ns(pid: int) -> int:
    """Return the processor time of the process `pid` and of its ended children; 0 if there is no such process."""
    with suppress(OSError):
        return _stat(pid).used_ticks * 1_000_000_000 // os.sysconf("SC_CLK_TCK")
    return 0


def is_ending(pid: int) -> bool:
    """Return whether the process `pid` is exiting; False if there is no such process."""
    with suppress(OSError):
        return bool(_stat(pid).flags & _PF_EXITING)
    return False


def detached_from(leader: int, pids: Sequence[int]) -> set[int]:
    """Return those of `pids` that no chain of parents and sessions ties to the session `leader`: the daemons."""
    stats = {}
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            stats[pid] = _stat(pid)
    tied = {leader}
    while more := {pid for pid, stat in stats.items() if tied & {stat.parent, stat.session}} - tied:
        tied |= more
    return stats.keys() - tied


def ancestors_among(pids: Sequence[int]) -> list[int]:
    """Return those of `pids` that live and whose parent is not among them, the oldest first."""
    ancestors = []
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            stat = _stat(pid)
            if stat.state not in "ZX" and stat.parent not in pids:
                ancestors.append((stat.start_ticks, pid))
    return [pid for _, pid in sorted(ancestors)]


def user_of(pid: int) -> int:
    """Return the effective user id of the process `pid`; 0 also if there is no such process."""
    with suppress(OSError):
        return os.stat(f"/proc/{pid}").st_uid
    return 0


def up_since_ms() -> int:
    """Return when process 1 of this server was started, in milliseconds since 1970."""
    ago_s = time.clock_gettime(time.CLOCK_BOOTTIME) - _stat(1).start_ticks / os.sysconf("SC_CLK_TCK")
    return round((time.time() - ago_s) * 1000)


class _ProcStat(NamedTuple):
    """Fields 2, 3, 4, 6, 9 and 22 of /proc/PID/stat, as proc(5) counts them, and the sum of 14 to 17."""

    name: str
    state: str
    parent: int
    session: int
    flags: int
    start_ticks: int
    used_ticks: int


def _stat(pid: int) -> _ProcStat:
    """Parse /proc/PID/stat of the process `pid`. Raises OSError."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        # The name stands in brackets, and may itself contain brackets and spaces.
        name, _, rest = file.read().partition(b"(")[2].rpartition(b")")
    fields = rest.split()
    used_ticks = sum(map(int, fields[11:15]))
    parent, session, flags, start_ticks = (int(fields[place]) for place in (1, 3, 6, 19))
    return _ProcStat(name.decode(errors="replace"), fields[0].decode(), parent, session, flags, start_ticks, used_ticks)


async def end_of(pid: int) -> None:
    """Wait until the process `pid` has ended; return at once if there is none."""
    while True:
        with suppress(TimeoutError):
            async with asyncio.timeout(_AGAIN_S):
                return await any_end([pid])


async def any_end(pids: Sequence[int]) -> None:
    """Wait until one of the processes `pids` has ended, then discard the cached process list.

    Waits forever if `pids` is empty. If descriptors run out, the remaining processes are not watched, so the caller
    needs a timeout.
    """
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    with ExitStack() as handles:
        for pid in pids:
            try:
                handle = handles.enter_context(scoped(libc.pidfd_open(pid)))
            except ProcessLookupError:
                ended.set()
                break
            except OSError:  # Too many open files: rely on the caller's periodic check.
                break
            loop.add_reader(handle, ended.set)
            handles.callback(loop.remove_reader, handle)
        await ended.wait()
        forget()
