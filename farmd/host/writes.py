# SPDX-License-Identifier: Apache-2.0
"""Finds the files that a service writes outside its mirror. That needs root's rights, so this is a program of its own.

    python -m farmd.host.writes watch SCOPE         prints each such file when it is written, until its input ends
    python -m farmd.host.writes look SCOPE FILES    prints those of FILES that still count, and those that are open now

SCOPE is a `WriteScope`, FILES a list of `WrittenFile`; all in JSON.

`watch` sees short-lived children, such as PostgreSQL's archive_command, and `poll` sees files that are mapped into
memory. fanotify(7) names only the writer's process id, so a writer that has ended before its control group is read is
missed that time. Guessing by the file's owner would blame the service for an administrator's `psql`.
"""

from __future__ import annotations

import json
import os
import select
import stat
import struct
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path, PurePath
from typing import Any

from farmd.base import libc
from farmd.base.errors import reason
from farmd.base.files.handles import scoped
from farmd.base.files.mount_table import MountTable
from farmd.base.findings.catalogue.system import PROGRAM_FAILED
from farmd.base.lack import may_be_gone
from farmd.host import cgroups, command, systemd
from farmd.host.datafolders import open_for_writing

ALWAYS_LOCAL = (
    *("/dev", "/proc", "/run", "/sys", "/tmp", "/var/tmp", "/var/cache", "/var/log", "/var/lib/farmd"),
    *("/var/lib/cni", "/var/lib/containerd", "/var/lib/containers", "/var/lib/docker"),
    *("/var/spool/exim4", "/var/spool/postfix", "*.lock", "*.log", "*.pid", "__pycache__"),
)
"""What no application needs on its other node."""
_DISKS = ("bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "xfs", "zfs")
"""Other file systems are shared, or do not outlast a reboot."""
_ASK_S = 30.0
_RENEW_S = 30.0
"""So often `watch` marks new mounts, and heeds again the files that it has classified."""
_SETTLE_S = 0.5
"""A file is named only after this time. By then most temporary files are gone, or have their final name."""
_MOST_CPU, _BURST_S = 0.05, 1.0
"""`watch` takes at most this share of a processor, averaged over this time. In a flood it misses short writers."""
_EVENT = struct.Struct("=16xii")
"""Of `struct fanotify_event_metadata`: the file's descriptor, and the writer."""
_MOST_EVENTS = 64
_CLOEXEC, _MODIFY = 1, 2
_ADD, _MOUNT, _IGNORE, _FLUSH = 0x01, 0x10, 0x60, 0x80
"""Flags of fanotify_mark(2). `_IGNORE` is FAN_MARK_IGNORED_MASK with FAN_MARK_IGNORED_SURV_MODIFY."""
_AT_FDCWD = -100

WrittenFile = tuple[str, int]
"""A path and an inode number. The number finds a file that was written under a temporary name."""


def matches(path: str, patterns: Iterable[str]) -> bool:
    """Return whether one of `patterns` matches `path` or a folder above it. A relative pattern matches anywhere."""
    places = (PurePath(path), *PurePath(path).parents)
    return any(place.match(pattern) for pattern in patterns for place in places)


@dataclass(frozen=True, slots=True)
class WriteScope:
    """Whose files count, and which of them do not."""

    groups: list[str]
    """Control groups, such as `/system.slice/redis.service`."""
    mirrored: list[str]
    local: list[str]
    """Patterns for `matches`."""

    def resolved(self) -> WriteScope:
        """Return this scope with symbolic links resolved, as in the paths that the kernel reports."""
        local = [*self.local, *(os.path.realpath(pattern) for pattern in self.local if pattern.startswith("/"))]
        return replace(self, mirrored=[os.path.realpath(folder) for folder in self.mirrored], local=local)

    def is_outside(self, path: str) -> bool:
        """Return whether `path` is neither mirrored nor declared local."""
        return not any(map(PurePath(path).is_relative_to, self.mirrored)) and not matches(path, self.local)

    def processes(self) -> list[int]:
        """Return the ids of all processes in the scope's control groups."""
        return [pid for group in self.groups for pid in cgroups.processes_in(cgroups.mount() / group.strip("/"))]


def as_root(program: str, *words: str, timeout_s: float | None = None) -> list[str]:
    """Return a command line that runs farmd's Python module `program` with `words`, with all of root's rights."""
    about = "farmd checks an application's files"
    return systemd.unconfined([sys.executable, "-P", "-m", program, *words], about, Path("/"), (), timeout_s)


async def ask(program: str, *words: str) -> Any:
    """Run farmd's Python module `program` as root with `words`, and return its JSON answer.

    Raises FarmError, and TimeoutError if a disk hangs.
    """
    end = await command.run(as_root(program, *words, timeout_s=_ASK_S), "Check farmd's installation", _ASK_S)
    if end.failure:
        raise PROGRAM_FAILED.error(program=program, cause=end.failure)
    return json.loads(end.output)


async def ask_open_files(scope: WriteScope, known: Sequence[WrittenFile] = ()) -> list[WrittenFile]:
    """Return the path and inode of each file that the service in `scope` writes outside its mirror.

    These are the files open for writing now, and those of the earlier results `known` that still exist. A process with
    root's rights finds them. Raises as `ask` does.
    """
    files = await ask(__name__, "look", json.dumps(asdict(scope)), json.dumps(known))
    return [(path, inode) for path, inode in files]


def poll(scope: WriteScope, known: Iterable[WrittenFile]) -> list[WrittenFile]:
    """Return the path and inode of each file on a local disk that the service in `scope` writes outside its mirror.

    These are the files open for writing now, and those of the earlier results `known` that still exist, perhaps under a
    new name.
    """
    table, inodes = MountTable(), {}
    files = [*known, *((path, 0) for path in open_for_writing(scope.processes(), scope.is_outside))]
    for path, inode in files:
        if scope.is_outside(path) and is_on_disk(table, Path(path)):
            with may_be_gone():
                if (current_path := path if os.path.lexists(path) else _renamed(path, inode)) and scope.is_outside(
                    current_path
                ):
                    inodes[current_path] = os.lstat(current_path).st_ino
    return list(inodes.items())


def is_on_disk(table: MountTable, path: Path) -> bool:
    """Return whether `path` is on a file system that only this server has, and that outlasts a reboot."""
    return any(entry.mount.kind in _DISKS for entry in table.way_to(path)[-1:])


def _renamed(path: str, inode: int) -> str:
    """Return the present path of the file with `inode` in the folder of `path`, or "" if it is gone."""
    with os.scandir(os.path.dirname(path)) as entries:
        return next((entry.path for entry in entries if entry.inode() == inode), "")


def watch(scope: WriteScope, until_closed: int) -> Iterator[WrittenFile | None]:
    """Yield each file that the service in `scope` writes outside its mirror, until `until_closed` is readable.

    `until_closed` is a file descriptor, such as standard input.

    None comes first, once the watch is in place. Raises OSError.
    """
    # Without O_NONBLOCK the kernel would wait for another program's lease on the file.
    events = libc.call("fanotify_init", _CLOEXEC, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    held: deque[tuple[float, int]] = deque()
    try:
        _mark_mounts(events, scope)
        yield None
        due_s, rested_s, used_s = time.monotonic() + _RENEW_S, 0.0, time.process_time()
        while True:
            wait_s = (held[0][0] if held else due_s) - time.monotonic()
            ready, _, _ = select.select([events, until_closed], [], [], max(0.0, wait_s))
            if until_closed in ready:
                return
            if ready:
                held += [(time.monotonic() + _SETTLE_S, file) for file in _read(events, scope)]
                rested_s = max(rested_s, time.monotonic() - _BURST_S) + (time.process_time() - used_s) / _MOST_CPU
                used_s = time.process_time()
                time.sleep(max(0.0, rested_s - time.monotonic()))
            while held and (len(held) > _MOST_EVENTS or held[0][0] <= time.monotonic()):
                yield from _settled(held.popleft()[1], scope)
            if time.monotonic() >= due_s:
                libc.call("fanotify_mark", events, _FLUSH, 0, _AT_FDCWD, None)
                _mark_mounts(events, scope)
                due_s = time.monotonic() + _RENEW_S
    finally:
        for file in (events, *(file for _, file in held)):
            os.close(file)


def _mark_mounts(events: int, scope: WriteScope) -> None:
    """Have the fanotify descriptor `events` report writes on the disk mounts that the service's processes see.

    Mounts are marked, not file systems: the mirror's own writes go through mounts of its own, and must cost nothing.

    A sandboxed service has its own copies of all mounts.
    """
    namespaces = {}
    for process in (Path(f"/proc/{pid}") for pid in scope.processes()):
        with may_be_gone():
            namespaces[os.readlink(process / "ns/mnt")] = process
    for process in namespaces.values():
        with may_be_gone():
            table = MountTable(process)
            for path in {entry.path for entry in table.entries if entry.is_writable and entry.mount.kind in _DISKS}:
                if scope.is_outside(str(path)) and is_on_disk(table, path):
                    with may_be_gone():
                        place = os.fsencode(f"{process}/root{path}")
                        libc.call("fanotify_mark", events, _ADD | _MOUNT, _MODIFY, _AT_FDCWD, place)


def _read(events: int, scope: WriteScope) -> list[int]:
    """Read a batch of events from the fanotify descriptor `events`, and return descriptors of the relevant files.

    Those are the files that the service in `scope` has written outside its mirror. The caller must close them. Further
    writes to each reported file are ignored until the marks are renewed.
    """
    try:
        data = os.read(events, _MOST_EVENTS * _EVENT.size)
    except OSError:  # The kernel could not open that file.
        return []
    # The writers first: they may end at any moment.
    written = [(file, _group_of(pid)) for file, pid in _EVENT.iter_unpack(data) if file >= 0]
    outside_files = []
    for file, group in written:
        if group:
            with suppress(OSError):  # One event is enough, however busy a log is.
                libc.call("fanotify_mark", events, _ADD | _IGNORE, _MODIFY, file, None)
        if any(map(PurePath(group).is_relative_to, scope.groups)) and scope.is_outside(_name_of(file)):
            outside_files.append(file)
        else:
            os.close(file)
    return outside_files


def _name_of(file: int) -> str:
    """Return the last path of the open `file`, even if it is deleted or replaced by now; "" if it is too long."""
    with suppress(OSError):
        return os.readlink(f"/proc/self/fd/{file}").removesuffix(" (deleted)")
    return ""


def _settled(file: int, scope: WriteScope) -> list[WrittenFile]:
    """Close the descriptor `file`, and return the file's path and inode as a list of one entry.

    The list is empty if the file is gone, or `scope` calls its present path mirrored or local. It is also empty for a
    container's file, whose path leads nowhere, or to another file system.
    """
    with scoped(file), suppress(OSError):
        if scope.is_outside(path := _name_of(file)):
            status = os.lstat(path)
            if stat.S_ISREG(status.st_mode) and status.st_dev == os.fstat(file).st_dev:
                return [(path, status.st_ino)]
    return []


def _group_of(pid: int) -> str:
    try:
        return cgroups.group_of(pid)
    except (OSError, IndexError):
        return ""


def main() -> None:
    """Carry out `look` or `watch` from the command line, and print the written files as JSON."""
    verb, *words = sys.argv[1:]
    scope = WriteScope(**json.loads(words[0])).resolved()
    try:
        if verb == "look":
            json.dump(poll(scope, json.loads(words[1])), sys.stdout)
            return
        with suppress(OSError):  # It has to run before a short-lived writer has ended.
            os.setpriority(os.PRIO_PROCESS, 0, -20)
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        for file in watch(scope, sys.stdin.fileno()):
            sys.stdout.write(f"{json.dumps(file)}\n")
            sys.stdout.flush()
    except OSError as error:
        sys.exit(reason(error))


if __name__ == "__main__":
    main()
