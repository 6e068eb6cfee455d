# SPDX-License-Identifier: Apache-2.0
"""The sandbox's file systems: it sees this server's files, and can change none of them.

Each local file system is the lower layer of an overlay whose upper layer is in memory. Sockets and pipes in a lower
layer lead nowhere. Network file systems, other mirrors and devices are left out.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from itertools import islice
from pathlib import Path
from tempfile import mkdtemp

from farmd.base import libc
from farmd.base.files.handles import scoped, through
from farmd.base.files.links import open_folder
from farmd.base.files.mount_table import MountEntry, MountTable
from farmd.mirror.datapath.image import mount_device
from farmd.mirror.datapath.kernel_mounts import GUARD_MOUNT, bind, remount
from farmd.mirror.sandbox.job import CheckedPath

LOGS = Path("/var/log")
OWN = Path("/run/farmd")
"""An empty folder for the sandbox's own files."""
SCRATCH_BYTES = 1 << 30
"""Room for all that is written outside the clones."""
_SCRATCH = Path("/tmp")
_ROOT = _SCRATCH / "root"
_LOCAL = ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "squashfs", "erofs", "tmpfs")
_OF_KERNEL = ("/proc", "/sys", "/dev")
_EMPTY = (str(OWN), "/run/systemd", "/run/log", "/run/credentials", "/run/host", "/run/user", "/var/log/journal")
_DEVICES = ("null", "zero", "full", "random", "urandom", "tty")
_DEVICE_LINKS = {"ptmx": "pts/ptmx", "fd": "/proc/self/fd", "stdin": "fd/0", "stdout": "fd/1", "stderr": "fd/2"}
_MOST_NAMES = 10_000
_CLONE_NEWNS = 0x20000
_MS_REC_PRIVATE = 1 << 14 | 1 << 18
_MS_REC_SLAVE = 1 << 14 | 1 << 19
_MNT_DETACH = 2


def enter(clones: Mapping[str, CheckedPath]) -> list[Path]:
    """Move this process into the sandbox's file systems, with `clones` mounted over their directories.

    Return the server's mount points that the sandbox lacks. Raises OSError and FarmError.
    """
    libc.call("unshare", _CLONE_NEWNS)
    libc.call("mount", None, b"/", None, _MS_REC_PRIVATE, None)
    shown, left_out = _sorted_mounts(MountTable())
    with ExitStack() as held:
        # Open these first: the scratch space hides what is below it.
        lowers = [(entry, held.enter_context(scoped(open_folder(entry.path)))) for entry in shown]
        opened = {path: held.enter_context(scoped(_open_checked(*place))) for path, place in clones.items()}
        mount("tmpfs", _SCRATCH, options=f"size={SCRATCH_BYTES},mode=700")
        for entry, lower in lowers:
            _overlay(entry, lower)
        for path in left_out:
            with suppress(OSError):  # It is a file, or lies in another of these.
                bind(_new_folder(), _inside(path), read_only=True)
        _mount_kernel_files()
        _hide_temporary_files()
        for path_text, clone in opened.items():
            _mount_clone(clone, _inside(path_text))
    # A copy of another mirror's mount must not stay: it would hold up that mirror's switchover.
    os.chdir(_ROOT)
    libc.call("pivot_root", b".", b".")
    libc.call("umount2", b".", _MNT_DETACH)
    os.chdir("/")
    return [path for path in left_out if not any(map(path.is_relative_to, clones))]


def show_clones(clones: Mapping[str, CheckedPath]) -> None:
    """Mount `clones` over their directories, in a new mount namespace of this process. Raises OSError, FarmError.

    `clones` maps each mirrored directory to the place of its clone.
    """
    libc.call("unshare", _CLONE_NEWNS)
    # The server's unmounts must arrive here: a copy of another mirror's mount would hold up its switchover.
    libc.call("mount", None, b"/", None, _MS_REC_SLAVE, None)
    with ExitStack() as held:
        opened = {path: held.enter_context(scoped(_open_checked(*place))) for path, place in clones.items()}
        for path, clone in opened.items():
            _mount_clone(clone, Path(path))


def mount(kind: str, place: Path, flags: int = 0, options: str = "") -> None:
    """Mount a new file system of type `kind` at `place`, following no symbolic link. Raises OSError.

    `place` is created if it is missing. `flags` and `options` are those of mount(2).
    """
    with scoped(open_folder(place, make=True)) as fd:
        try:
            libc.call("mount", b"farmd-trial", through(fd).encode(), kind.encode(), flags, options.encode() or None)
        except OSError as error:
            raise OSError(error.errno, f"{kind} cannot be mounted: {error.strerror}") from error


def is_scratch_full() -> bool:
    """Return whether the application has used up `SCRATCH_BYTES`, or nearly."""
    return shutil.disk_usage(OWN).free < SCRATCH_BYTES // 20


def _sorted_mounts(table: MountTable) -> tuple[list[MountEntry], list[Path]]:
    """Return the mounts that get an overlay, outermost first, and the paths of the others."""
    mirrored = {entry.path for entry in table.entries if entry.mount.source == GUARD_MOUNT}
    replicas = {table.location_below(entry) for entry in table.entries if entry.mount.source == GUARD_MOUNT}
    shown = table.layers(Path("/"))[-1:]
    left_out: list[Path] = []
    for path in sorted({entry.path for entry in table.entries} - {Path("/")}):
        if any(path.is_relative_to(hidden) for hidden in (*_OF_KERNEL, *_EMPTY, *map(str, left_out))):
            continue
        for entry in table.layers(path)[-1:]:
            is_of_mirror = path in mirrored or entry.location(path) in replicas
            if entry.mount.kind in _LOCAL and not is_of_mirror and os.path.isdir(path):
                shown.append(entry)
            else:
                left_out.append(path)
    return shown, left_out


def _inside(path: Path | str) -> Path:
    """Return where the absolute `path` lies below the sandbox's future root."""
    return _ROOT / Path(path).relative_to("/")


def _new_folder() -> Path:
    folder = Path(mkdtemp(dir=_SCRATCH))
    folder.chmod(0o755)
    return folder


def _overlay(entry: MountEntry, lower: int) -> None:
    upper = _new_folder()
    _take_owner_and_mode(upper, os.fstat(lower))
    options = f"lowerdir={through(lower)},upperdir={upper},workdir={_new_folder()},redirect_dir=on,index=off"
    mount("overlay", _inside(entry.path), entry.restrictions | os.ST_NODEV, options)


def _mount_kernel_files() -> None:
    """Mount /proc, /sys and /dev. Of the kernel's settings, only those of the sandbox's own network can be changed."""
    mount("proc", _inside("/proc"))
    bind(_inside("/proc/sys"), _inside("/proc/sys"), read_only=True)
    bind(Path("/proc/sys/net"), _inside("/proc/sys/net"))
    mount("sysfs", _inside("/sys"))
    remount(_inside("/sys"), read_only=True)
    devices = _inside("/dev")
    mount("tmpfs", devices, options="size=1m,mode=755")
    for name in _DEVICES:
        os.mknod(devices / name, stat.S_IFCHR, os.stat(f"/dev/{name}").st_rdev)
        (devices / name).chmod(0o666)
    for name, target in _DEVICE_LINKS.items():
        (devices / name).symlink_to(target)
    mount("devpts", devices / "pts", options="ptmxmode=666")
    mount("tmpfs", devices / "shm")  # Shared memory counts towards the trial's limit of memory.


def _hide_temporary_files() -> None:
    """Give the sandbox empty /tmp, /var/tmp, logs and runtime folders in place of the server's.

    Logs begin empty because an overlay would copy a whole log into memory before it appends a line.
    """
    for name in ("/tmp", "/var/tmp", LOGS):
        if (folder := _inside(name)).is_dir() and not folder.is_symlink():
            bind(_empty_copy(folder, with_files=name == LOGS), folder)
    if not _inside("/run").is_mount():  # systemd would mount an empty one.
        bind(_inside("/run"), _inside("/run"))
    for name in _EMPTY:
        with suppress(OSError):  # /var/log may be a link.
            os.close(open_folder(_inside(name), make=True))
            bind(_new_folder(), _inside(name))


def _empty_copy(folder: Path, *, with_files: bool) -> Path:
    """Create a scratch folder with empty copies of the subfolders of `folder`, and return its path.

    With `with_files`, it gets all names below `folder`, but no contents.
    """
    copy = _new_folder()
    _take_owner_and_mode(copy, folder.stat())
    for path, status in islice(_walk_entries(folder, is_deep=with_files), _MOST_NAMES):
        made = copy / path.relative_to(folder)
        if stat.S_ISDIR(status.st_mode):
            made.mkdir()
        elif with_files and stat.S_ISREG(status.st_mode):
            made.touch()
        elif with_files and stat.S_ISLNK(status.st_mode):
            made.symlink_to(path.readlink())
            continue
        else:
            continue
        _take_owner_and_mode(made, status)
    return copy


def _walk_entries(top: Path, *, is_deep: bool) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield the path and `lstat` of each entry of `top`, and with `is_deep` of all entries below it."""
    folders = [top]
    for folder in folders:
        for path in folder.glob("*"):
            with suppress(OSError):  # Programs remove their files at any time.
                status = path.lstat()
                yield path, status
                if is_deep and stat.S_ISDIR(status.st_mode):
                    folders.append(path)


def _take_owner_and_mode(path: Path, about: os.stat_result) -> None:
    os.chown(path, about.st_uid, about.st_gid)
    path.chmod(stat.S_IMODE(about.st_mode))


def _mount_clone(clone: int, place: Path) -> None:
    os.close(open_folder(place, make=True))
    if stat.S_ISBLK(os.fstat(clone).st_mode):
        mount_device(os.readlink(through(clone)), place)
    else:
        bind(Path(through(clone)), place)


def _open_checked(path: str, device: int, inode: int) -> int:
    """Open `path` with O_PATH, and return the descriptor. Raises OSError unless it has this `device` and `inode`."""
    fd = os.open(path, os.O_PATH)
    status = os.fstat(fd)
    if (status.st_dev, status.st_ino) != (device, inode):
        raise OSError(errno.ESTALE, "somebody has replaced the clone", path)
    return fd
