# SPDX-License-Identifier: Apache-2.0
"""Image mode: replicates one file. The ext4 in it is mounted over the directory while this node is primary.

    DIRECTORY/farmd.image --- FUSE at MOUNTS/mount ---> loop device, direct I/O ---> ext4 mounted at DIRECTORY

All that ext4 writes goes through the mirror's file system. An fsync in the image becomes a flush of the loop device.
That becomes an fsync of the file, which returns when both disks have it. Making a small file waits for no network
round trip. After a failover ext4 replays its own journal (not the activity log's), as after a power loss.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import struct
import threading
from collections.abc import Iterator
from pathlib import Path

from farmd.base import libc
from farmd.base.errors import KernelError, reason_and_file
from farmd.base.files.handles import scoped, through
from farmd.base.files.links import open_folder
from farmd.base.files.mount_table import MountTable
from farmd.base.findings.catalogue.directories import (
    IMAGE_CANNOT_GROW,
    IMAGE_MAY_NOT_GROW,
    IMAGE_MISSING,
    IMAGE_NOT_MOUNTED,
    IMAGE_STAYS_MOUNTED,
    IMAGE_UNREADABLE,
    IMAGE_UNTRUSTED,
    LOOP_DEVICES_TAKEN,
    NO_LOOP_DEVICES,
)
from farmd.config.mirror.reader import IMAGE_FILE
from farmd.files.copying.beneath import regular_file
from farmd.mirror.datapath.kernel_mounts import restrictions_at, top, unmount
from farmd.mirror.datapath.mount_places import fuse_point

BLOCK_BYTES = 4096
OPTIONS = "errors=remount-ro"
_NOATIME, _DETACH = 1024, 2
_LOOP_CTL_GET_FREE, _LOOP_CONFIGURE, _LOOP_GET_STATUS64, _STATUS_BYTES = 0x4C82, 0x4C0A, 0x4C05, 232
_AUTOCLEAR, _DIRECT_IO = 4, 16
_FS_IOC_SHUTDOWN, _WRITE_ALL_FIRST, _NO_LOG_FLUSH = 0x8004587D, 0, 2
_FITHAW = 0xC0045878
_LOOP_SET_CAPACITY, _EXT4_IOC_RESIZE_FS = 0x4C07, 0x40086610
_SUPERBLOCK_AT, _BLOCK_COUNT = 1024, struct.Struct("<4xI328xI")
"""The low and the high half of an ext4's size in blocks."""
_UNUSED_BYTES = 8 << 20
"""An ext4 leaves up to this much of its device unused, if that is too little for another group of blocks."""
_CONFIG = struct.Struct("=II40xIIII64s64x32x16x64x")
"""struct loop_config of <linux/loop.h>; the fields that stay zero are padding here."""
_READ_ONLY = {"ro", "emergency_ro"}
"""Options of an ext4 after an error. Newer kernels show `emergency_ro` beside `rw`."""
_TRIES = 20
_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC


class Image:
    """The image of one mirror: its loop device and its mount. Every method may block.

    Three methods end the mount:

        unmount   loses no write; fails while programs use the mount
        close     syncs first; programs that still use the ext4 get errors
        drop      may lose what was not synced; programs that still use the ext4 get errors
    """

    def __init__(self, directory: Path, folder: Path, name: str = "") -> None:
        """Describe the image in `directory` of the mirror whose state is in `folder`. Nothing is mounted yet.

        `name` is the directory's name in a mirror that has several.
        """
        self._directory, self._file = directory, Path(name, IMAGE_FILE)
        self._folder = folder
        self._mounting = threading.Lock()
        self._loop = ""
        """The path of the loop device that `mount` has used last."""

    @property
    def point(self) -> Path:
        """The mount point of the mirror's FUSE file system, which holds the image file."""
        return fuse_point(self._folder)

    def mount(self) -> bool:
        """Mount the image's ext4 at the directory, and return True; return False if it is mounted already.

        The ext4 replays its journal. Raises KernelError.

        Two threads may call this at once. The lock prevents two mounts through two loop devices, which would corrupt
        the image.
        """
        with self._mounting:
            if self.is_mounted():
                return False
            # After `umount -l` programs may still use the ext4. So use its loop device again: the kernel then shares
            # one ext4 between both mounts. If the mount fails, a new loop device vanishes when it is closed.
            with scoped(self._open_loop() or self._attach()) as device:
                self._loop = os.readlink(f"/proc/self/fd/{device}")
                mount_device(self._loop, self._directory)
            return True

    def grow(self, size_bytes: int) -> None:
        """Enlarge the file, then the mounted ext4 in it, unless they are so large already. Raises KernelError.

        Both replicas have the larger file before the ext4 uses it, and the ext4 journals its own steps. So after a
        crash either node mounts the image, and calls this again.
        """
        try:
            with self._mounting, self._root() as root, open(self._loop, "rb", buffering=0) as loop:
                with scoped(open_image(self.point / self._file.parent, os.O_RDWR)) as file:
                    if os.fstat(file).st_size < size_bytes:
                        os.ftruncate(file, size_bytes)
                        os.fsync(file)
                if size_bytes - _ext4_bytes(loop.fileno()) > _UNUSED_BYTES:
                    fcntl.ioctl(loop, _LOOP_SET_CAPACITY)
                    fcntl.ioctl(root, _EXT4_IOC_RESIZE_FS, struct.pack("=Q", size_bytes // BLOCK_BYTES))
        except OSError as error:
            kind = IMAGE_MAY_NOT_GROW if error.errno == errno.EPERM else IMAGE_CANNOT_GROW
            raise kind.error(path=self._directory / IMAGE_FILE, cause=error.strerror) from error

    def unmount(self) -> None:
        """Sync and unmount the ext4. Raises KernelError while programs use it."""
        while self.is_mounted():
            self._thaw()
            # If a program stays in the directory, `close` follows. Sync now, so that `close` has little to write.
            with contextlib.suppress(OSError), self._root() as fd:
                libc.call("syncfs", fd)
            _umount(self._directory, 0)

    def close(self) -> None:
        """Sync the ext4 and shut it down, then call `drop`.

        The ext4 may live on in another mount, such as a container's. Programs there must get errors, too, and what
        they have written must reach the peer. So if the ext4 is no longer mounted at the directory, this method mounts
        it there again: shutting it down needs a descriptor in it.
        """
        with contextlib.suppress(KernelError):
            if self.device():
                self.mount()
        if self.is_mounted():
            self._shut_down(_WRITE_ALL_FIRST)
        self.drop()

    def drop(self) -> None:
        """Shut the ext4 down without a flush, and unmount it lazily. Programs get errors on their open files."""
        while self.is_mounted():
            self._shut_down(_NO_LOG_FLUSH)
            _umount(self._directory, _DETACH)

    def _shut_down(self, how: int) -> None:
        """Shut the mounted ext4 down with the FS_IOC_SHUTDOWN flag `how`, and thaw it. Errors are ignored."""
        with contextlib.suppress(OSError), self._root() as fd:
            fcntl.ioctl(fd, _FS_IOC_SHUTDOWN, struct.pack("I", how))
        self._thaw()

    def _thaw(self) -> None:
        """Undo an `fsfreeze`. A frozen ext4 would outlive its last mount, and keep its loop device forever."""
        with contextlib.suppress(OSError), self._root() as fd:  # EINVAL: it is not frozen
            fcntl.ioctl(fd, _FITHAW, 0)

    @contextlib.contextmanager
    def _root(self) -> Iterator[int]:
        """Open the root of the mounted ext4. Raises OSError.

        A user may replace a folder above the directory at any moment. This must not shut down another file system.
        """
        with scoped(os.open(self._directory, _FOLDER)) as fd:
            number = os.fstat(fd).st_dev
            if f"{os.major(number)}:{os.minor(number)}" != self._mounted_device():
                raise OSError(errno.ESTALE, "the image is not mounted there", str(self._directory))
            yield fd

    def is_mounted(self) -> bool:
        """Return whether this image is mounted at the directory, even if the mirror's file system below it is dead."""
        return bool(self._mounted_device())

    def _mounted_device(self) -> str:
        """Return the ext4's device number, such as `7:2`, or "" unless this image is mounted at the directory."""
        kind, source, device = top(self._directory)
        if kind != "ext4" or not source.startswith("/dev/loop"):
            return ""
        try:
            behind = Path(f"/sys/block/{Path(source).name}/loop/backing_file").read_text().strip()
        except OSError:
            return ""
        # The kernel shortens the path once the mirror's own mount is gone.
        return device if behind in (str(self.point / self._file), f"/{self._file}") else ""

    def device(self) -> str:
        """Return the number of the image's loop device, such as `7:2`, also after `umount -l`; "" if there is none."""
        if (loop := self._open_loop()) is None:
            return ""
        with scoped(loop):
            number = os.fstat(loop).st_rdev
        return f"{os.major(number)}:{os.minor(number)}"

    def _open_loop(self) -> int | None:
        """Open the loop device of the last `mount`. None if the device is gone, or is not on the present FUSE mount."""
        with contextlib.suppress(OSError), scoped(os.open(self._loop, os.O_RDONLY | os.O_CLOEXEC)) as loop:
            (behind,) = struct.unpack_from("=Q", fcntl.ioctl(loop, _LOOP_GET_STATUS64, bytes(_STATUS_BYTES)))
            if f"{os.major(behind)}:{os.minor(behind)}" == top(self.point).device:
                return os.dup(loop)
        return None

    def is_read_only(self) -> bool:
        """Return whether the ext4 has become read-only, as after a failed write to its journal. Mounting it again
        helps.
        """
        if not self.is_mounted():
            return False
        return any(_READ_ONLY.intersection(entry.options) for entry in MountTable().layers(self._directory)[-1:])

    def _attach(self) -> int:
        """Attach a new loop device to the image file, and return its descriptor. Raises KernelError."""
        try:
            file = open_image(self.point / self._file.parent, os.O_RDWR | os.O_DIRECT)
        except FileNotFoundError as error:
            raise IMAGE_MISSING.error(path=self._directory / IMAGE_FILE) from error
        except OSError as error:
            raise IMAGE_UNREADABLE.error(path=self._directory / IMAGE_FILE, cause=error.strerror) from error
        try:
            with scoped(file):
                return loop_on(file)
        except OSError as error:
            raise NO_LOOP_DEVICES.error(cause=reason_and_file(error)) from error


def _ext4_bytes(device: int) -> int:
    low, high = _BLOCK_COUNT.unpack(os.pread(device, _BLOCK_COUNT.size, _SUPERBLOCK_AT))
    return int(high << 32 | low) * BLOCK_BYTES


def open_image(folder: Path, flags: int) -> int:
    """Open the image in `folder`. Raises OSError, and KernelError unless it is a regular file that only root can write.

    `folder` is a path to the replicated directory, not the mirror's folder.
    Before the first promotion the directory's owner can put anything there, even an ext4 with a set-user-ID shell.
    """
    try:
        with regular_file(folder / IMAGE_FILE, flags) as file:
            if (status := os.fstat(file)).st_uid == 0 and not status.st_mode & 0o022:
                return os.dup(file)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    raise IMAGE_UNTRUSTED.error(path=IMAGE_FILE)


def loop_on(file: int) -> int:
    """Open a loop device on `file`. It vanishes when its last user closes it. Raises KernelError, OSError."""
    with open("/dev/loop-control", "rb", buffering=0) as control:
        for _ in range(_TRIES):
            number = fcntl.ioctl(control, _LOOP_CTL_GET_FREE)
            device = os.open(f"/dev/loop{number}", os.O_RDWR | os.O_CLOEXEC)
            config = _CONFIG.pack(file, BLOCK_BYTES, 0, 0, 0, _AUTOCLEAR | _DIRECT_IO, IMAGE_FILE.encode())
            try:
                fcntl.ioctl(device, _LOOP_CONFIGURE, config)
                return device
            except OSError as error:
                os.close(device)
                last = error  # EBUSY: another process took this device first
    raise LOOP_DEVICES_TAKEN.error(cause=last.strerror) from last


def mount_device(device: str, directory: Path) -> None:
    """Mount the ext4 of an image's loop device; it replays its journal. Raises KernelError."""
    try:
        with scoped(open_folder(directory)) as place:
            flags = _NOATIME | restrictions_at(directory)
            libc.call("mount", device.encode(), through(place).encode(), b"ext4", flags, OPTIONS.encode())
    except OSError as error:
        raise IMAGE_NOT_MOUNTED.error(path=directory / IMAGE_FILE, cause=error.strerror, file=IMAGE_FILE) from error


def _umount(directory: Path, flags: int) -> None:
    """Unmount the image at `directory` with the umount2(2) `flags`. Raises IMAGE_STAYS_MOUNTED."""
    try:
        unmount(directory, flags)
    except OSError as error:
        raise IMAGE_STAYS_MOUNTED.error(path=directory, cause=error.strerror) from error
