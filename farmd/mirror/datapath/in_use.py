# SPDX-License-Identifier: Apache-2.0
"""Finds what holds files of a directory: programs, loop devices, swap files, overlays and other mounts.

A guard mount blocks only what is opened by the directory's path after the guard mount was mounted. What this module
finds may be able to write in spite of a guard mount.
"""

from __future__ import annotations

import errno
import math
import os
import re
import struct
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

from farmd.base import libc
from farmd.base.files.mount_table import DirectoryLocation, MountEntry, MountTable, lines_of, unescaped
from farmd.base.findings.catalogue.agent import SEARCH_TIMED_OUT

_MOST_NAMED = 10
_MANY_DESCRIPTORS = 100_000
_AT_FDCWD, _DONT_SYNC, _STATX_BYTES, _DEVICE_AT = -100, 0x4000, 256, 136
_STATX_BTIME, _BIRTH = 0x800, slice(80, 92)
_KCMP, _KCMP_FILES = {"x86_64": 312, "aarch64": 272}.get(os.uname().machine, -1), 2
_MAP_OF_A_FILE = re.compile(rb"^0*([0-9a-f]+)-0*([0-9a-f]+) \S+ \S+ (\S+ [1-9]\d*) ", re.MULTILINE)


def users(directory: Path, ignored: str, path_under_guard_mount: Path | None = None) -> list[str]:
    """Return up to ten holders of files in `directory`, such as "name (pid N)". Raises OSError if it is missing.

    `ignored`: a part of a path, such as `mount_places.BACKING`. Paths with it are the mirror's own, and do not count.

    `path_under_guard_mount`: another path to the backing directory, if `directory` is guarded. Giving it has two more
    effects. This process and its children are left out, because the caller is then the agent. And writable mounts that
    show the directory at another place are reported, because no guard mount lies over them.
    """
    real = path_under_guard_mount or directory
    device, own_pids, table = _device_of(real), _own_processes() if path_under_guard_mount else set(), MountTable()
    processes, home = [process for process in _processes() if process not in own_pids], table.location(real.resolve())
    prefix = os.path.join(directory, "")
    files_at_tails = cache(partial(_files_at_tails, real=str(real.resolve())))  # Most processes map the same libraries.

    def counts(link: str) -> bool:
        """Return whether the /proc `link` leads to a file of the backing directory, outside the mirror's own mounts.

        A file that is reached by another path counts only on a writable mount.
        """
        target = os.readlink(link)
        if f"{target}/".startswith(prefix):
            # In another mount namespace this path may show other files, such as a clone on the same disk.
            return path_under_guard_mount is None or os.path.samefile(
                link, path_under_guard_mount / target[len(prefix) :]
            )
        if _contains(target, ignored):
            return False
        status = os.stat(link)
        return (status.st_dev, status.st_ino) in files_at_tails(target) and not os.statvfs(link).f_flag & os.ST_RDONLY

    def inside(path: Path) -> Path | None:
        if path.is_relative_to(directory):
            return path.relative_to(directory)
        return _inside(table.location(path), home)

    holders = _programs(processes, lambda link: _device_of(link) == device and counts(link))
    tables = [("", table), *_other_tables(processes)]
    for name, path, root in _held_by_kernel(tables):
        below = inside(path)
        if below is not None and os.path.lexists(real / below) and not (root and _has_other_upper(root, real / below)):
            holders.append(name)
    if path_under_guard_mount:
        holders += _other_writable_mounts(tables, directory, home, ignored)
    return list(dict.fromkeys(holders))[:_MOST_NAMED]


def users_of_device(device: str, own: Path, below: Path = Path("/"), until_s: float = math.inf) -> list[str]:
    """Return up to ten holders of files on the file system `device`. Never waits for its disk, which may hang.

    `own`: the mirror's FUSE mount; the loop device of its image does not count. `below`: only paths below it count.
    With the default `below` it also finds programs that stayed after `umount -l`.
    Raises TimedOut if the search has not ended when `time.monotonic` passes `until_s`.
    """
    table = MountTable()

    def counts(link: str) -> bool:
        """Return whether the /proc `link` leads to a file on `device` under `below`. Raises
        TimedOut after `until_s`.
        """
        if time.monotonic() > until_s:
            raise SEARCH_TIMED_OUT.error(cause=why_slow())
        return _device_of(link) == device and Path(link).readlink().is_relative_to(below)

    holders = _programs(_processes(), counts)
    for name, path, _ in _held_by_kernel([("", table)]):
        location = table.location(path)
        if location and location.device == device and path.is_relative_to(below) and not path.is_relative_to(own):
            holders.append(name)
    return holders[:_MOST_NAMED]


def users_of_dead_mounts(within_s: float) -> list[str]:
    """Return the programs that hold files of a FUSE file system that has ended and is no longer mounted.

    The kernel does not tell whose file system that was. The search asks each file system that is in use but not
    mounted here. One of them may hang, so the result is empty if the search takes longer than `within_s`.
    """
    skipped = {entry.mount.device for entry in MountTable().entries}

    def counts(link: str) -> bool:
        """Return whether the /proc `link` leads into a FUSE file system whose server has ended."""
        if (device := _device_of(link)) not in skipped:
            try:
                os.statvfs(link)
                skipped.add(device)
            except OSError as error:
                return error.errno == errno.ENOTCONN
        return False

    holders: list[str] = []
    search = threading.Thread(target=lambda: holders.extend(_programs(_processes(), counts)), daemon=True)
    search.start()
    search.join(within_s)
    return holders[:_MOST_NAMED]


def why_slow() -> str:
    """Return advice about the user whose many open files slow down the search, or "" if there is no such user."""
    by_user = defaultdict[int, Counter[str]](Counter)
    for process in _processes():
        with suppress(OSError):  # it has ended meanwhile
            fields = dict(re.findall(rb"\n(Uid|FDSize):\t(\d+)", (process / "status").read_bytes()))
            # Before Linux 6.2 the folder has no size. FDSize is the room for descriptors, so it is too large.
            by_user[int(fields[b"Uid"])][_name(process)] = (process / "fd").stat().st_size or int(fields[b"FDSize"])
    user = max(by_user, key=lambda uid: by_user[uid].total(), default=0)
    if (total := by_user[user].total()) < _MANY_DESCRIPTORS:
        return ""
    most = ", ".join(name for name, _ in by_user[user].most_common(3))
    return (
        f"The mirror checks every open file of this node, and user {user} has up to {total:,}. These processes "
        f"have the most: {most}. End that user's processes if they are not needed (`ps -U {user}`)"
    )


# ---- programs ----


def _processes() -> list[Path]:
    return list(Path("/proc").glob("[0-9]*"))


def _own_processes() -> set[Path]:
    family = {Path(f"/proc/{os.getpid()}")}
    for process in _processes():
        with suppress(OSError):  # it has ended meanwhile
            if int((process / "stat").read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                family.add(process)
    return family


def _name(process: Path) -> str:
    """Return "COMMAND (pid N)" for the /proc folder `process`, with unprintable characters replaced."""
    name = (process / "comm").read_text(errors="replace").strip()  # A user may put terminal escapes into the name.
    return f"{''.join(character if character.isprintable() else '?' for character in name)} (pid {process.name})"


def _programs(processes: list[Path], counts: Callable[[str], bool]) -> list[str]:
    """Return the names of those `processes` that hold a file for whose /proc link `counts` is true."""

    def surely_counts(link: str) -> bool:
        """Return `counts(link)`, or False if the link cannot be read."""
        try:
            return counts(link)
        except OSError:  # it was closed meanwhile, or its file system has failed
            return False

    names: list[str] = []
    for process in processes:
        with suppress(OSError):  # it has ended meanwhile
            if any(map(surely_counts, _links(process))):
                names.append(_name(process))
    return names


def _links(process: Path) -> Iterator[str]:
    """Yield the /proc links to all files that `process` holds, including its executable and other mapped files.

    A thread may have descriptors and a working directory of its own, and may outlive the first thread.
    The links are strings: there may be millions, and a `Path` costs as much as the system call.
    """
    last, maps = 0, b""
    for number in [int(task.name) for task in (process / "task").iterdir()]:
        thread = Path(f"/proc/{number}")  # This folder has `map_files`; the thread's folder below `task` has none.
        yield from (f"{thread}/cwd", f"{thread}/root")
        if not _share_descriptors(last, number):
            with suppress(OSError):  # it has ended meanwhile
                yield from [entry.path for entry in os.scandir(thread / "fd")]
                last = number
        if not maps:
            with suppress(OSError):
                maps = (thread / "maps").read_bytes()
                ranges = {file: b"%s-%s" % (begin, end) for begin, end, file in _MAP_OF_A_FILE.findall(maps)}
                yield from (f"{thread}/map_files/{address_range.decode()}" for address_range in ranges.values())


def _share_descriptors(thread: int, other: int) -> bool:
    """Return whether two threads share their descriptors; False if the kernel does not tell.

    Shared descriptors are listed only once. That saves time: a database may have hundreds of threads and files.
    """
    with suppress(OSError):
        return libc.call("syscall", _KCMP, thread, other, _KCMP_FILES, 0, 0) == 0
    return False


def _device_of(link: Path | str) -> str:
    """Return the device number ("major:minor") of the file that `link` leads to. Raises OSError."""
    return "{}:{}".format(*struct.unpack_from("=II", _statx(link), _DEVICE_AT))


def _statx(link: Path | str, mask: int = 0) -> bytes:
    """Return the raw statx(2) result for `link`, from the kernel's cache only, as the disk may hang. Raises OSError."""
    answer = libc.buffer(_STATX_BYTES)
    libc.call("statx", _AT_FDCWD, os.fsencode(link), _DONT_SYNC, mask, answer)
    return answer.raw


def _files_at_tails(target: str, real: str) -> set[tuple[int, int]]:
    """Return device and inode of each file in the backing directory `real` that another mount may show as `target`.

    A container may see `real`/a/b as /data/a/b. So this function looks below `real` at each tail of `target`: data/a/b,
    a/b, b, and the empty path. `real` has no symbolic links.
    """
    names, inodes = target.split("/"), set()
    for begin in range(1, len(names) + 1):
        place = "/".join([real, *names[begin:]])
        try:
            status = os.lstat(place)
        except OSError:
            continue
        # A symbolic link in the directory may lead to a file outside of it.
        if place == real or Path(os.path.realpath(place)).is_relative_to(real):
            inodes.add((status.st_dev, status.st_ino))
    return inodes


# ---- the kernel ----


def _held_by_kernel(tables: list[tuple[str, MountTable]]) -> Iterator[tuple[str, Path, Path | None]]:
    """Yield (description, path, root) for each loop device, swap file and overlay that makes the kernel hold a file.

    `path` is what the kernel writes to, and `root` a path to an overlay's root, or None. Overlays are looked for in the
    mount `tables`, each of which has a label that says whose it is.
    """
    for file in Path("/sys/block").glob("loop*/loop/backing_file"):
        with suppress(OSError):  # it was detached meanwhile
            path = Path(os.fsdecode(file.read_bytes().removesuffix(b"\n")))
            yield f"the loop device /dev/{file.parts[3]} on {path}", path, None
    with suppress(FileNotFoundError):  # a kernel without swap
        for line in lines_of(Path("/proc/swaps"))[1:]:
            path = unescaped(line.partition(b" ")[0])
            yield f"the swap file {path}", path, None
    # Several namespaces may list the same overlay. `reversed` lets the first table that lists it give its name.
    overlays = {
        entry.mount.device: (f"the overlay at {entry.path}{whose}", table, entry)
        for whose, table in reversed(tables)
        for entry in table.entries
        if entry.mount.kind == "overlay"
    }
    for name, table, entry in overlays.values():
        for key, _, value in (option.partition("=") for option in entry.options):
            if key == "upperdir":
                yield name, unescaped(os.fsencode(value)), _path_to_root(table, entry)


def _path_to_root(table: MountTable, entry: MountEntry) -> Path | None:
    """Return a path to the root of the file system `entry`, or None if its mount is hidden or shows only a part."""
    is_shown = entry.root == Path("/") and table.way_to(entry.path)[-1:] == [entry]
    return table.process / f"root{entry.path}" if is_shown else None


def _has_other_upper(root: Path, place: Path) -> bool:
    """Return whether it is certain that `place` is not the upper directory of the overlay at `root`.

    `upperdir=` is only the text that somebody gave, perhaps in a namespace where that path led to other files. But
    an overlay's root has the birth time of its upper directory.
    """
    with suppress(OSError):
        return _statx(root, _STATX_BTIME)[_BIRTH] != _statx(place, _STATX_BTIME)[_BIRTH]
    return False


def _other_tables(processes: list[Path]) -> Iterator[tuple[str, MountTable]]:
    """Yield the mount table of every other mount namespace, labelled " of NAME (pid N)" after a process in it."""
    seen = {Path("/proc/self/ns/mnt").readlink()}
    for process in processes:
        with suppress(OSError):  # it has ended meanwhile
            if (namespace := (process / "ns/mnt").readlink()) not in seen:
                yield f" of {_name(process)}", MountTable(process)
                seen.add(namespace)


def _other_writable_mounts(
    tables: list[tuple[str, MountTable]], directory: Path, home: DirectoryLocation | None, ignored: str
) -> Iterator[str]:
    """Yield descriptions of the writable mounts that show `directory`, or a part of it, at another place.

    `tables` are the labelled mount tables, beginning with that of this process. `home` is where the backing directory
    is. Mount points whose path contains `ignored` are the mirror's own, and do not count.

    Mounts on the directory itself, or on a folder in it, are left out. This function recognises them by the directory
    that they are mounted on, because paths mislead: a container may see the directory below /host, and may have an
    unrelated volume at the directory's own path.
    """
    own_table = tables[0][1]
    # Where this process has mounts at `directory` or inside it: the directories that they are mounted on.
    mount_points = {
        own_table.location_below(mounted) for mounted in own_table.entries if mounted.path.is_relative_to(directory)
    } - {None}
    for whose, table in tables:
        for entry in table.entries:
            if entry.is_writable and _inside(entry.location(entry.path), home) is not None:
                mounted_on = table.location_below(entry)
                is_elsewhere = mounted_on not in mount_points and _inside(mounted_on, home) is None
                if is_elsewhere and not _contains(entry.path, ignored):
                    yield f"the mount at {entry.path}{whose}"


def _contains(path: Path | str, names: str) -> bool:
    """Return whether `path` contains the consecutive components `names`, such as "apart/backing"."""
    return f"/{names.strip('/')}/" in f"{path}/"


def _inside(location: DirectoryLocation | None, home: DirectoryLocation | None) -> Path | None:
    if location and home and location.device == home.device and location.inside.is_relative_to(home.inside):
        return location.inside.relative_to(home.inside)
    return None
