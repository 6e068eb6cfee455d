# SPDX-License-Identifier: Apache-2.0
"""Keeps the record, which a node needs after a crash, in a file. Also notices a full or read-only disk."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import shlex
from collections.abc import Callable
from pathlib import Path

from farmd.base.files import btrfs
from farmd.base.files.durable import write_all
from farmd.base.files.mount_table import MountEntry, MountTable
from farmd.base.files.slots import reserve
from farmd.base.findings.catalogue.replica import PROMOTION_UNWRITABLE, RECORD_DAMAGED, UNWRITABLE_BESIDE_PRIMARY
from farmd.config.mirror.reader import MirrorConfig
from farmd.mirror.datapath.guard_mounts import backing
from farmd.mirror.datapath.image import Image
from farmd.mirror.protocol.events import DiskSpace, LocalFailure
from farmd.mirror.protocol.record import SLOT_BYTES, MirrorRecord, RecordDamaged, decode_slots, encode_slot

RECEIVER_FOLDER = "receiver"
"""The folder for what the receiving process writes besides the replica: the checksum engine's memos, and two files.

A *memo* lets a comparison skip files that were equal last time and have not changed since (`cext/checksum/memo.h`).
The primary's agent keeps its own memos in this folder, too.
The two files are `untrusted` and `before` (see `replica_state`). A hostile receiver can put anything there.
So the agent follows no link in this folder, and opens only regular files (`open_regular`).
"""
NO_ROOM = (errno.ENOSPC, errno.EDQUOT)
"""The error numbers of a full disk."""
_NO_ROOM_BYTES = 64 << 20
"""With less free space a disk counts as full. For a small disk the limit is 3 %: ext4 keeps 2 % for itself."""
_NO_INODES = 100
"""With fewer free inodes a disk counts as full. For a disk with few inodes the limit is 1 % of them.

Btrfs has no limit, and reports 0 of 0."""
_POLL_S = 1.0


def open_receiver_folder(folder: Path) -> int:
    """Create the receiving process's folder in the mirror's `folder` if needed, and return its descriptor."""
    path = folder / RECEIVER_FOLDER
    path.mkdir(mode=0o700, exist_ok=True)
    return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)


class RecordFile:
    """The file of the node's record. Each record is written into both slots in turn: see `protocol.record`."""

    def __init__(self, path: Path) -> None:
        """Open the file, or make it. Raises FarmError if the record is damaged."""
        if not path.exists():
            reserve(path, bytes(SLOT_BYTES), 2)
        self._fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_DSYNC, 0o600)
        data, status = os.pread(self._fd, 2 * SLOT_BYTES, 0), os.fstat(self._fd)
        try:
            newest = decode_slots(data)
        except RecordDamaged as error:
            name = path.parent.name
            step = (
                f"Run `farmctl mirror remove {name} --json` here. If the mirror belongs to a module, it then starts "
                "over by itself. If not, create it again with its old --id (data.mirror in that answer), and start it. "
                "The other node's replica then overwrites this replica"
            )
            raise RECORD_DAMAGED.error(path=str(path), cause=error, remedy=step) from error
        self.record: MirrorRecord | None = newest[0] if newest else None
        self._counter = newest[1] if newest else 0
        if self.record is not None:
            self._write_older_slot(self.record)  # That slot may be damaged, or a crash came before it was written.
            os.utime(self._fd, ns=(status.st_atime_ns, status.st_mtime_ns))

    @property
    def written_ns(self) -> int:
        """The Unix time in nanoseconds at which a new record was last written."""
        return os.fstat(self._fd).st_mtime_ns

    def write(self, record: MirrorRecord) -> None:
        """Write `record`; durable on return."""
        self._write_older_slot(record)
        self._write_older_slot(record)  # Now the other slot is the older one.
        self.record = record

    def _write_older_slot(self, record: MirrorRecord) -> None:
        counter = self._counter + 1
        write_all(self._fd, encode_slot(record, counter), (counter % 2) * SLOT_BYTES)
        self._counter = counter

    def close(self) -> None:
        """Close the file."""
        os.close(self._fd)


def refuse_read_only(config: MirrorConfig, folder: Path, *, peer_is_primary: bool = False) -> None:
    """Raise Refused if the file system of a replicated directory takes no changes, as ext4 does after an error.

    If `peer_is_primary`, the refusal names that as its cause, because the core would refuse anyway. It still says how
    to repair the file system.
    """
    for directory in config.directories:
        place = backing(folder, directory)
        try:
            os.close(os.open(place, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600))
        except OSError as error:
            if error.errno not in (errno.EROFS, errno.EIO):
                continue
            cause = f"its file system takes no changes ({os.strerror(error.errno)}), so programs could not write"
            repair = why_unwritable(config, folder) or _how_to_remount(place)  # as the status says
            repair = repair[0].upper() + repair[1:]
            if peer_is_primary:
                raise UNWRITABLE_BESIDE_PRIMARY.error(other=config.other, repair=repair) from error
            raise PROMOTION_UNWRITABLE.error(directory=directory.path, cause=cause, repair=repair) from error


def _how_to_remount(place: Path, first: str = "") -> str:
    return f"If `dmesg` shows no error, run {first}`mount -o remount,rw {shlex.quote(str(place))}`"


def _how_to_make_writable(name: str, path: Path, own: MountEntry, table: MountTable) -> str:
    """Return advice on how to make the directory `path` of the mirror `name` writable, also after the agent's restart.

    `own` is the agent's mount of that directory in the mount `table`.

    A file system and each of its mounts have their own flag "read-only". A remount clears the flag of the file system
    and of the one mount that it names. Other mounts keep theirs.
    At each start the agent clones the administrator's mount, with its flag "read-only". Some of these clones
    have no path (`filesystem.compose`), so nobody can remount them: only a restart of the agent replaces them.
    """
    real = next((entry for entry in reversed(table.way_to(path)) if entry.mount.device == own.mount.device), own)
    is_hidden = real.path == path  # A remount there would reach only the guard mount.
    if real is own or (is_hidden and real.is_writable and own.is_writable):
        return _how_to_remount(own.path)
    if own.is_writable and not is_hidden:
        return _how_to_remount(real.path)
    first = (
        f"`farmctl mirror stop {name}` here, " + f"`umount {shlex.quote(str(path))}` (the guard mount), " * is_hidden
    )
    last = f"`farmctl mirror start {name}` (for a module's mirror see `farmctl help disk`)"
    return f"{_how_to_remount(real.path, first)}, then {last}"


def why_shut_down(config: MirrorConfig, folder: Path) -> str:
    """Return a sentence if a mirrored file system has shut itself down, as XFS does after an error; otherwise ""."""
    for directory in config.directories:
        try:
            backing(folder, directory).stat()
        except OSError as error:
            if error.errno == errno.EIO:
                return f"the file system of {directory.path} has shut down ({error.strerror})"
    return ""


def why_unwritable(config: MirrorConfig, folder: Path) -> str:
    """Return why this node's replica accepts no writes, and how to repair that; "" if it is writable."""
    stop, start = (f"`farmctl mirror {verb} {config.name}`" for verb in ("stop", "start"))
    check = f"run {stop} here, unmount the directory and then its file system,"
    check += " restart the services that still hold it (`grep -lw DEVICE /proc/*/mountinfo` finds their processes;"
    check += " farmd may be one), run a file system check, mount it again"
    check = f"{check}, then run {start} (for a module's mirror see `farmctl help disk`)"
    if cause := why_shut_down(config, folder):
        return f"{cause}; `dmesg` says why. To repair it, {check}"
    table = MountTable()
    mounts = {entry.path: entry for entry in table.entries}
    for directory in config.directories:
        place = backing(folder, directory)
        if (own := mounts.get(place)) is None:
            return f"somebody unmounted {place}, where this node reaches its replica. Run {stop} here, then {start}"
        if "emergency_ro" in own.options:  # An ext4 after an error. Btrfs and older kernels show only "ro".
            cause = f"the file system of {directory.path} became read-only after an error"
            return f"{cause}; `dmesg` says why. To repair it, {check}"
        if "ro" in own.options or not own.is_writable:
            step = _how_to_make_writable(config.name, Path(directory.path), own, table)
            return f"the file system of {directory.path} is read-only. {step}. If `dmesg` shows an error, {check}"
    return ""


async def watch_room(
    config: MirrorConfig, folder: Path, image: Image | None, post: Callable[[DiskSpace | LocalFailure], None]
) -> None:
    """Check the disks of the replicated directories every second, and `post` DiskSpace when one fills up or has room
    again.

    This runs until it is cancelled.

    Post LocalFailure if the image has become read-only: the primary steps down, and the next promotion mounts it again.
    While the disk is full, post no LocalFailure: programs can still read, and a new mount would become read-only again.
    """
    places, was_full = [backing(folder, directory) for directory in config.directories], False
    while True:
        with contextlib.suppress(OSError):  # the processes that use the disk report that it failed
            if (is_full := any(map(_has_no_room, places))) != was_full:
                was_full = is_full
                post(DiskSpace(is_full))
            if not is_full and image is not None and image.is_read_only():
                post(LocalFailure("the file system in its image became read-only, as after a full disk"))
        await asyncio.sleep(_POLL_S)


def is_image_full(config: MirrorConfig, image: Image | None) -> bool:
    """Return whether the image is mounted here, and the ext4 in it has no room left."""
    with contextlib.suppress(OSError):
        if image is not None and image.is_mounted():
            inside = os.statvfs(config.directory)
            return _is_too_little(inside.f_bavail, inside)
    return False


def log_in_a_thread(form: str, *values: object) -> None:
    """Log a warning from another thread, so that a hanging disk cannot block the event loop.

    The agent's standard error may be a file on the hanging disk. A blocked event loop could not answer `status`.
    """
    asyncio.get_running_loop().run_in_executor(None, lambda: logging.getLogger(__name__).warning(form, *values))


def names_errno(failure: str, *numbers: int) -> bool:
    """Return whether the text `failure` contains the `strerror` message of one of the errno `numbers`.

    The receiving process and the peer report such a failure without its number.
    """
    return any(os.strerror(number) in failure for number in numbers)


def _has_no_room(place: Path) -> bool:
    disk = os.statvfs(place)
    if disk.f_ffree < min(_NO_INODES, disk.f_files // 100):
        return True
    # Root may use all free blocks of an ext4. On Btrfs `f_bfree` includes blocks that are reserved for metadata.
    return _is_too_little(disk.f_bavail if btrfs.is_on_btrfs(place) else disk.f_bfree, disk)


def _is_too_little(free_blocks: int, disk: os.statvfs_result) -> bool:
    """Return whether `free_blocks` are so few that `disk` counts as full: below both 64 MiB and 3 % of its size."""
    return free_blocks * disk.f_frsize < min(_NO_ROOM_BYTES, disk.f_blocks * disk.f_frsize * 3 // 100)
