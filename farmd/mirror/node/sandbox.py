# SPDX-License-Identifier: Apache-2.0
"""The sandbox in which a *trial* starts a module's application, as a test, on a clone of the secondary's copy.

`farmd.mirror.node.trial` starts this as the first process of its own mount, network, IPC and process namespaces. The
clones are at the paths of their directories. The folders for temporary files, sockets and logs are empty.
These folders and the clones are writable; all else is read-only.
There is no network but the loopback. When the script ends, all that it started is killed.

The request comes on standard input, and its answer goes to standard output, both as lines of
`farmd.base.net.rpc_format`. The script writes to standard error.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import pwd
import secrets
import socket
import stat
import struct
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from farmd.base import libc
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.handles import scoped, through
from farmd.base.files.links import open_folder
from farmd.base.files.owners import IdsByName, give_to_local_owners
from farmd.base.net.rpc_format import Message, answer_line
from farmd.findings.catalogue.agent import SANDBOX_FAILED
from farmd.mirror.datapath.image import mount_device
from farmd.mirror.datapath.kernel_mounts import bind, remount
from farmd.trees.attributes import give_owner_and_mode
from farmd.trees.native import library

_HIDDEN_FOLDERS = ("/tmp", "/var/tmp", "/run", "/var/log", "/dev/shm")
_AT_FDCWD, _AT_RECURSIVE, _MOUNT_ATTR_RDONLY = -100, 0x8000, 1
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1
_TIMED_OUT = 124
"""The exit status of a script that ran too long, as with timeout(1)."""

CheckedPath = tuple[str, int, int]
"""A path, and the device and inode number of what it must lead to. A user may rename a folder on that path."""


@dataclass(frozen=True, slots=True)
class Sandbox:
    """What to run in the sandbox, and on which clones."""

    script: str
    """A whole program, with its first line `#!...`. It runs in the first directory, as that directory's owner."""
    environment: Mapping[str, str]
    within_s: float
    clones: Mapping[str, CheckedPath]
    """For each replicated directory, where its clone is: a folder, or the loop device of an image."""
    user_ids: IdsByName = field(default_factory=dict)
    group_ids: IdsByName = field(default_factory=dict)


def main() -> None:
    """Answer the one request."""
    request = json.load(sys.stdin)
    sys.stdout.buffer.write(answer_line(request["n"], _answer(Sandbox(**request["sandbox"]))))


def _answer(sandbox: Sandbox) -> Message | FarmError:
    """Set up the sandbox's mounts and loopback, and run the script."""
    script = Path(f"/tmp/trial-{secrets.token_hex(8)}")  # Any user's folders in /tmp are made again here.
    try:
        first = _set_up_mounts_and_loopback(sandbox)
        script.write_text(sandbox.script)
        script.chmod(0o755)
        status, seconds = _run(sandbox, script, first)
    except FarmError as error:
        return error
    except OSError as error:
        return SANDBOX_FAILED.error(cause=reason_and_file(error))
    return {"status": status, "seconds": round(seconds, 2)}


def _set_up_mounts_and_loopback(sandbox: Sandbox) -> Path:
    """Set up the sandbox. Returns a path that keeps leading to the first clone, even if users rename folders."""
    library()  # Load it now: it may lie in a folder that is about to be hidden.
    clones = {Path(path): _open(*place) for path, place in sandbox.clones.items()}
    mount_attr = libc.buffer(struct.pack("=4Q", _MOUNT_ATTR_RDONLY, 0, 0, 0), 32)
    libc.call("mount_setattr", _AT_FDCWD, b"/", _AT_RECURSIVE, mount_attr, 32)
    for folder in map(Path, _HIDDEN_FOLDERS):
        if folder.is_dir() and not folder.is_symlink():
            _cover_with_tmpfs(folder)
    mounted = [_mount(clone, path) for path, clone in clones.items()]
    for place in mounted:
        with scoped(os.open(place, os.O_PATH)) as top:
            give_to_local_owners(top, sandbox.user_ids, sandbox.group_ids)
    with socket.socket() as sock:
        fcntl.ioctl(sock, _SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", _IFF_UP))
    return mounted[0]


def _mount(clone: int, path: Path) -> Path:
    """Mount a clone at `path`, writable. Returns a path that keeps leading there. Raises OSError, KernelError."""
    about = os.fstat(clone)
    os.close(open_folder(path, make=True))
    if is_image := stat.S_ISBLK(about.st_mode):
        mount_device(os.readlink(through(clone)), path)
    else:
        bind(Path(through(clone)), path)
    place = Path(through(open_folder(path)))
    if not (place.stat().st_dev == about.st_rdev if is_image else os.path.samestat(place.stat(), about)):
        raise OSError(errno.ESTALE, "somebody has replaced a folder above it", str(path))
    remount(place, read_only=False)
    return place


def _open(path: str, device: int, inode: int) -> int:
    """Open a `CheckedPath`. Raises OSError."""
    fd = os.open(path, os.O_PATH)
    about = os.fstat(fd)
    if (about.st_dev, about.st_ino) != (device, inode):
        raise OSError(errno.ESTALE, "somebody has replaced the clone", path)
    return fd


def _cover_with_tmpfs(folder: Path) -> None:
    """Hide what is in `folder`. Its subfolders are made again, empty: programs expect folders such as /run/mysqld."""
    inside = list(_subfolders(folder))
    libc.call("mount", b"farmd-trial", os.fsencode(folder), b"tmpfs", 0, b"mode=1777")
    for name, about in inside:
        (folder / name).mkdir()
        with scoped(os.open(folder / name, os.O_PATH)) as made:
            give_owner_and_mode(made, about)


def _subfolders(folder: Path) -> Iterator[tuple[str, os.stat_result]]:
    for path in folder.iterdir():
        with suppress(OSError):  # Other programs remove theirs at any time, and a mount may be dead.
            if stat.S_ISDIR((about := path.lstat()).st_mode):
                yield path.name, about


def _run(sandbox: Sandbox, script: Path, place: Path) -> tuple[int, float]:
    """Run the script in `place`, as the owner of `place`. Returns the exit status, and how many seconds it ran."""
    owner = os.stat(place).st_uid
    try:
        account = pwd.getpwuid(owner)
        group, groups = account.pw_gid, os.getgrouplist(account.pw_name, account.pw_gid)
    except KeyError:
        group, groups = os.stat(place).st_gid, []
    began_s = time.monotonic()
    process = subprocess.Popen(
        [str(script)],
        stdin=subprocess.DEVNULL,
        stdout=sys.stderr,
        cwd=place,
        env=dict(sandbox.environment),
        user=owner,
        group=group,
        extra_groups=groups,
    )
    try:
        status = process.wait(sandbox.within_s)
    except subprocess.TimeoutExpired:
        status = _TIMED_OUT
    return status, time.monotonic() - began_s


if __name__ == "__main__":
    main()
