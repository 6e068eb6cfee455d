# SPDX-License-Identifier: Apache-2.0
"""Random file operations from a seed: the same sequence on any directory, with every result and errno."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import random
import stat
import struct
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.mirror.support.pair import Pair
from tests.mirror.support.trees import differences

FOLDERS = [b"", b"sub", b"sub/deep", b"other", b"\xff\xfe raw"]
NAMES = [b"a", b"b", b"c", b"d e", b"new\nline", b"\x80\x81", b"n" * 255, b"sub", b"deep", b"other", b"\xff\xfe raw"]
USERS = [(0, 0), (1000, 1000), (1001, 100)]
DEVICES = [(1, 3), (0, 0), (0, 255), (0, 256), (60, 65_536), (4095, (1 << 20) - 1)]
"""Major and minor numbers, to the largest. Operations open them, so only /dev/null among them has a driver."""
RENAME_NOREPLACE, RENAME_EXCHANGE = 1, 2
FALLOC_KEEP, FALLOC_PUNCH, FALLOC_ZERO = 1, 2, 16
MAX_SIZE = 3_000_000
"""Beyond the MiB up to which a directory's extent in the activity log covers a file."""

BEYOND = [
    1 << 44,
    1 << 45,
    1 << 56,
    (1 << 56) + 1,
    1 << 57,
    (1 << 62) - 1,
    (1 << 63) - 5000,
    (1 << 63) - 1,
    -1,
    -(1 << 63),
]
"""Offsets and sizes that ext4 refuses."""
WILD: dict[str, list[Any]] = {
    "offset": BEYOND,
    "size": BEYOND,
    "mode": [0, 0o7777, 0xFFFFFFFF],
    "id": [0xFFFFFFFF, 0xFFFFFFFE, 1 << 31],
    "falloc": [3, 1 << 30, -1],
    "rename": [3, 8, 0xFFFFFFFF],
    "xattr": [b"user.", b"nowhere.x", b"user." + b"n" * 250, b"", b"system.posix_acl_access"],
    "path": [b"n" * 256, b"sub/" + b"n" * 1024, b"n" * 1025, b"n" * 256 + b"/a"],
    "target": [b"", b"t" * 4096],
    "value": [4000, 4096, 65536, 65537],
    "whence": [5, -1],
    "time": [0, -1, -(10**18), 10**18 * 9],
}

Plan = tuple[str, tuple[Any, ...], tuple[int, int]]

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fdopendir.restype = _libc.readdir.restype = ctypes.c_void_p
_libc.telldir.restype = ctypes.c_long
_NAME_IN_DIRENT = 19


def _checked(code: int) -> int:
    if code < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return code


def copy_file_range(source: int, target: int, size: int, *offsets: int) -> int:
    """`os.copy_file_range`, which not every build of Python has."""
    start, offset = [ctypes.byref(ctypes.c_int64(place)) for place in offsets] or (None, None)
    return _checked(_libc.copy_file_range(source, start, target, offset, ctypes.c_size_t(size), 0))


def name_fd(fd: int, path: bytes) -> None:
    """Give the open file a name. Not `os.link`: that does not follow the link in /proc, whatever it is told."""
    follow = 0x400
    _checked(_libc.linkat(-100, b"/proc/self/fd/%d" % fd, -100, path, follow))


def _next_names(stream: ctypes.c_void_p, most: int = 1 << 30) -> list[bytes]:
    names: list[bytes] = []
    while len(names) < most and (entry := _libc.readdir(stream)):
        names.append(ctypes.string_at(entry + _NAME_IN_DIRENT))
    return names


class Planner:
    """Draws operations; knows nothing of what became of them. `wild`: also with arguments that no file can have."""

    def __init__(self, seed: int, wild: bool = False) -> None:
        self._random = random.Random(seed)
        self._wild = wild

    def draw(self) -> Plan:
        """The next operation: its name, its arguments, who does it."""
        pick = self._random.choice
        kind = pick(sorted(_ARGUMENTS))
        user = USERS[0] if self._random.random() < 0.75 else pick(USERS)
        return kind, tuple(self._argument(name) for name in _ARGUMENTS[kind]), user

    def _argument(self, name: str) -> Any:
        drawn: dict[str, Callable[[], Any]] = {
            "path": lambda: self._path(),
            "target": lambda: self._random.choice([*NAMES, *NAMES, b"t" * 59, b"t" * 60, b"./" * 2047 + b"a"]),
            "value": lambda: self._random.choice([0, 1, self._random.randrange(200), 900]),
            "device": lambda: self._random.choice(DEVICES),
            "whence": lambda: self._random.choice([os.SEEK_DATA, os.SEEK_HOLE]),
            "count": lambda: self._random.randrange(12),
            "fd": lambda: self._random.randrange(6),
            "offset": lambda: self._random.choice([0, 1, 4095, 4096, 65536, self._random.randrange(MAX_SIZE)]),
            "size": lambda: self._random.choice([0, 1, 100, 4096, 70_000, self._random.randrange(100_000)]),
            "data": lambda: self._random.randbytes(self._random.choice([1, 10, 4096, 5000, 140_000])),
            "mode": lambda: self._random.choice([0o644, 0o600, 0o755, 0o777, 0o4755, 0o2755, 0o6777, 0o1777, 0o2770]),
            "umask": lambda: self._random.choice([0o022, 0, 0o077]),
            "id": lambda: self._random.choice([0, 100, 1000, 1001]),
            "flags": lambda: self._flags(),
            "falloc": lambda: self._random.choice(
                [0, FALLOC_KEEP, FALLOC_PUNCH | FALLOC_KEEP, FALLOC_ZERO, FALLOC_ZERO | FALLOC_KEEP]
            ),
            "rename": lambda: self._random.choice([RENAME_NOREPLACE, RENAME_EXCHANGE]),
            "xattr": lambda: self._random.choice([b"user.one", b"user.two", b"trusted.three", b"security.four"]),
            "acl": lambda: self._random.choice([b"system.posix_acl_access", b"system.posix_acl_default"]),
            "time": lambda: self._random.randrange(10**9, 2 * 10**18),
        }
        if self._wild and name in WILD and self._random.random() < (0.05 if name == "path" else 0.3):
            return self._random.choice(WILD[name])
        return drawn[name]()

    def _path(self) -> bytes:
        folder, name = self._random.choice(FOLDERS), self._random.choice(NAMES)
        return os.path.join(folder, name)

    def _flags(self) -> int:
        flags: int = self._random.choice([os.O_RDONLY, os.O_RDWR, os.O_RDWR, os.O_WRONLY])
        for extra in (os.O_CREAT, os.O_CREAT, os.O_EXCL, os.O_TRUNC, os.O_APPEND, os.O_DSYNC, os.O_NOFOLLOW):
            if self._random.random() < 0.3:
                flags |= extra
        return flags


_ARGUMENTS: dict[str, tuple[str, ...]] = {
    "open": ("fd", "path", "flags", "mode", "umask"),
    "tmpfile": ("fd", "path", "mode", "umask"),
    "name_fd": ("fd", "path"),
    "close": ("fd",),
    "read": ("fd", "offset", "size"),
    "write": ("fd", "offset", "data"),
    "append": ("fd", "data"),
    "truncate": ("path", "offset"),
    "ftruncate": ("fd", "offset"),
    "fallocate": ("fd", "falloc", "offset", "size"),
    "copy": ("fd", "fd", "offset", "offset", "size"),
    "map": ("fd", "offset", "data"),
    "fsync": ("fd",),
    "seek": ("fd", "offset", "whence"),
    "mkdir": ("path", "mode", "umask"),
    "rmdir": ("path",),
    "unlink": ("path",),
    "rename": ("path", "path"),
    "rename2": ("path", "path", "rename"),
    "link": ("path", "path"),
    "symlink": ("target", "path"),
    "readlink": ("path",),
    "mkfifo": ("path", "mode", "umask"),
    "mknod": ("path", "mode", "device"),
    "chmod": ("path", "mode"),
    "fchmod": ("fd", "mode"),
    "chown": ("path", "id", "id"),
    "utime": ("path", "time", "time"),
    "setxattr": ("path", "xattr", "value"),
    "getxattr": ("path", "xattr"),
    "removexattr": ("path", "xattr"),
    "setacl": ("path", "acl", "id"),
    "listxattr": ("path",),
    "stat": ("path",),
    "list": ("path",),
    "list_again": ("path", "count"),
    "statfs": ("path",),
    "lock": ("fd",),
}


class Actor:
    """Does planned operations below one directory, and says how each went in terms that do not depend on where."""

    def __init__(self, root: Path) -> None:
        self._root = os.fsencode(root)
        self._fds: dict[int, int] = {}

    def act(self, plan: Plan) -> Any:
        """The result, or the errno. What depends on the moment (times) is left out."""
        kind, arguments, (uid, gid) = plan
        before = os.umask(0o022)
        try:
            os.setegid(gid)
            os.seteuid(uid)
            return getattr(self, f"_{kind}")(*arguments)
        except OSError as error:
            return f"errno {error.errno}"
        except KeyError:
            return "not open"
        except (OverflowError, ValueError, MemoryError) as error:  # no system call was made
            return repr(error)
        finally:
            os.seteuid(0)
            os.setegid(0)
            os.umask(before)

    def close(self) -> None:
        """Let go of every file."""
        for fd in self._fds.values():
            os.close(fd)
        self._fds.clear()

    def _at(self, path: bytes) -> bytes:
        return os.path.join(self._root, path)

    def _keep(self, slot: int, fd: int) -> None:
        if slot in self._fds:
            os.close(self._fds[slot])
        self._fds[slot] = fd

    def _open(self, slot: int, path: bytes, flags: int, mode: int, umask: int) -> None:
        os.umask(umask)
        self._keep(slot, os.open(self._at(path), flags | os.O_NONBLOCK, mode))

    def _tmpfile(self, slot: int, path: bytes, mode: int, umask: int) -> None:
        os.umask(umask)
        self._keep(slot, os.open(os.path.dirname(self._at(path)), os.O_TMPFILE | os.O_RDWR, mode & 0o777))

    def _name_fd(self, slot: int, path: bytes) -> None:
        name_fd(self._fds[slot], self._at(path))

    def _close(self, slot: int) -> None:
        os.close(self._fds.pop(slot))

    def _read(self, slot: int, offset: int, size: int) -> bytes:
        return os.pread(self._fds[slot], size, offset)

    def _write(self, slot: int, offset: int, data: bytes) -> int:
        return os.pwrite(self._fds[slot], data, offset)

    def _append(self, slot: int, data: bytes) -> tuple[int, int]:
        os.lseek(self._fds[slot], 0, os.SEEK_END)
        return os.write(self._fds[slot], data), os.fstat(self._fds[slot]).st_size

    def _truncate(self, path: bytes, size: int) -> None:
        os.truncate(self._at(path), size)

    def _ftruncate(self, slot: int, size: int) -> None:
        os.ftruncate(self._fds[slot], size)

    def _fallocate(self, slot: int, mode: int, offset: int, size: int) -> int:
        fd = self._fds[slot]
        return _checked(_libc.fallocate(fd, mode, ctypes.c_int64(offset), ctypes.c_int64(size)))

    def _copy(self, source: int, target: int, start: int, offset: int, size: int) -> int:
        try:
            return copy_file_range(self._fds[source], self._fds[target], size, start, offset)
        except OSError as error:
            # The kernel refuses a negative start without asking the mirror. On ext4 it checks the target's end first.
            if start < 0 and error.errno == errno.EFBIG:
                error.errno = errno.EINVAL
            raise

    def _map(self, slot: int, offset: int, data: bytes) -> int:
        fd = self._fds[slot]
        size = os.fstat(fd).st_size
        if not stat.S_ISREG(os.fstat(fd).st_mode) or size == 0:
            return 0
        with mmap.mmap(fd, size, mmap.MAP_SHARED) as area:
            offset = max(0, offset)
            part = data[: max(0, size - offset)]
            area[offset : offset + len(part)] = part
            area.flush()
        return len(part)

    def _fsync(self, slot: int) -> None:
        os.fsync(self._fds[slot])

    def _seek(self, slot: int, offset: int, whence: int) -> tuple[int, bool]:
        """Whether zeros count as data depends on what is cached. So this says whether the answer is true."""
        fd = self._fds[slot]
        if not stat.S_ISREG(os.fstat(fd).st_mode):  # a directory's end is a number of the file system's own
            return 0, True
        end = os.lseek(fd, 0, os.SEEK_END)
        try:
            found = os.lseek(fd, offset, whence)
        except OSError as error:
            if (error.errno, whence) != (errno.ENXIO, os.SEEK_DATA) or not 0 <= offset < end:
                raise
            found = end  # The rest is a hole.
        os.seteuid(0)
        data = Path(f"/proc/self/fd/{fd}").read_bytes()
        zeros = data[offset:found] if whence == os.SEEK_DATA else data[found : found + 512]
        return end, 0 <= offset < end and offset <= found <= end and not any(zeros)

    def _mkdir(self, path: bytes, mode: int, umask: int) -> None:
        os.umask(umask)
        os.mkdir(self._at(path), mode)

    def _rmdir(self, path: bytes) -> None:
        os.rmdir(self._at(path))

    def _unlink(self, path: bytes) -> None:
        os.unlink(self._at(path))

    def _rename(self, old: bytes, new: bytes) -> None:
        os.rename(self._at(old), self._at(new))

    def _rename2(self, old: bytes, new: bytes, flags: int) -> None:
        _checked(_libc.renameat2(-100, self._at(old), -100, self._at(new), flags))

    def _link(self, old: bytes, new: bytes) -> None:
        os.link(self._at(old), self._at(new), follow_symlinks=False)

    def _symlink(self, target: bytes, path: bytes) -> None:
        os.symlink(target, self._at(path))

    def _readlink(self, path: bytes) -> bytes:
        return os.readlink(self._at(path))

    def _mkfifo(self, path: bytes, mode: int, umask: int) -> None:
        os.umask(umask)
        os.mkfifo(self._at(path), mode & 0o777)

    def _mknod(self, path: bytes, mode: int, device: tuple[int, int]) -> int:
        os.mknod(self._at(path), stat.S_IFCHR | (mode & 0o777), os.makedev(*device))
        return os.lstat(self._at(path)).st_rdev

    def _chmod(self, path: bytes, mode: int) -> None:
        os.chmod(self._at(path), mode)

    def _fchmod(self, slot: int, mode: int) -> int:
        os.fchmod(self._fds[slot], mode)
        return os.fstat(self._fds[slot]).st_mode

    def _chown(self, path: bytes, uid: int, gid: int) -> int:
        os.chown(self._at(path), uid, gid, follow_symlinks=False)
        return os.lstat(self._at(path)).st_mode

    def _utime(self, path: bytes, atime_ns: int, mtime_ns: int) -> tuple[int, int]:
        os.utime(self._at(path), ns=(atime_ns, mtime_ns), follow_symlinks=False)
        status = os.lstat(self._at(path))
        return status.st_atime_ns, status.st_mtime_ns

    def _setxattr(self, path: bytes, name: bytes, size: int) -> None:
        os.setxattr(self._at(path), name, random.Random(size).randbytes(size), follow_symlinks=False)

    def _getxattr(self, path: bytes, name: bytes) -> bytes:
        return os.getxattr(self._at(path), name, follow_symlinks=False)

    def _removexattr(self, path: bytes, name: bytes) -> None:
        os.removexattr(self._at(path), name, follow_symlinks=False)

    def _setacl(self, path: bytes, name: bytes, user: int) -> int:
        # linux/posix_acl_xattr.h: owner rwx, one user r-x, group r--, mask rwx, others nothing.
        nobody = 0xFFFFFFFF
        entries = [(1, 7, nobody), (2, 5, user), (4, 4, nobody), (16, 7, nobody), (32, 0, nobody)]
        value = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
        os.setxattr(self._at(path), name, value)
        return os.stat(self._at(path)).st_mode

    def _listxattr(self, path: bytes) -> list[str]:
        return sorted(os.listxattr(self._at(path), follow_symlinks=False))

    def _stat(self, path: bytes) -> tuple[int, ...]:
        status = os.lstat(self._at(path))
        size = 0 if stat.S_ISDIR(status.st_mode) else status.st_size
        return status.st_mode, status.st_uid, status.st_gid, status.st_nlink, size, status.st_rdev

    def _list(self, path: bytes) -> list[bytes]:
        with os.scandir(self._at(path)) as entries:
            return sorted(entry.name + (b"/" if entry.is_dir(follow_symlinks=False) else b"") for entry in entries)

    def _list_again(self, path: bytes, count: int) -> tuple[list[bytes], bool]:
        """All names, and whether a second reader finds the same rest at the offset of the first after `count` names."""
        folder, flags = os.path.dirname(self._at(path)), os.O_RDONLY | os.O_DIRECTORY
        first, second = (ctypes.c_void_p(_libc.fdopendir(os.open(folder, flags))) for _ in range(2))
        names = _next_names(first, count)
        _libc.seekdir(second, ctypes.c_long(_libc.telldir(first)))
        again, rest = _next_names(second), _next_names(first)
        for stream in (first, second):
            _libc.closedir(stream)
        return sorted(names + rest), again == rest

    def _statfs(self, path: bytes) -> tuple[int, ...]:
        """What does not change while others use the disk."""
        found = os.statvfs(self._at(path))
        return found.f_bsize, found.f_frsize, found.f_blocks, found.f_files, found.f_namemax

    def _lock(self, slot: int) -> str:
        fd = self._fds[slot]
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(fd, fcntl.LOCK_UN)
        fcntl.lockf(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        fcntl.lockf(fd, fcntl.LOCK_UN)
        return "locked"


def prepare(root: Path) -> None:
    """The folders that plans speak of, open to every user."""
    for folder in FOLDERS:
        path = os.path.join(os.fsencode(root), folder)
        os.makedirs(path, exist_ok=True)
        os.chmod(path, 0o777)


def compare_with_plain(pair: Pair, seed: int, count: int, wild: bool = False) -> None:
    """`count` operations on the mirror and on a plain directory: the same results one by one, and equal trees."""
    plain = pair.base / "plain"
    plain.mkdir()
    prepare(plain)
    prepare(pair.mount)
    planner, expected, found = Planner(seed, wild), Actor(plain), Actor(pair.mount)
    outcomes: Counter[bool] = Counter()
    for number in range(count):
        plan = planner.draw()
        wanted, got = expected.act(plan), found.act(plan)
        what = f"{plan[0]} {str(plan[1])[:300]} by {plan[2]}"
        assert got == wanted, f"seed {seed}, operation {number}: {what}: {str(got)[:99]}, not {str(wanted)[:99]}"
        outcomes[str(wanted).startswith(("errno", "not open"))] += 1
    expected.close()
    found.close()
    pair.await_acks()

    assert outcomes[False] > count // (10 if wild else 5), "nearly everything failed: the comparison says little"
    assert differences(plain, pair.mount, times=False) == []
    assert differences(pair.backing, pair.copy) == []
