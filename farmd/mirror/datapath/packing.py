# SPDX-License-Identifier: Apache-2.0
"""Moves a directory's files into an image when its mirror begins, and out of it when the mirror is removed.

One rule makes both safe at every interruption: as long as `farmd.image` is in the directory, that image has all data.
The image gets its name only when it is complete and durable. It is deleted only when the files that were copied out of
it are complete and durable.

While a *marker file* exists in the mirror's folder, the files beside the image are copies of what the image holds.
Without a marker file, somebody else has put those files there, and this module deletes nothing.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from farmd.base import libc, programs
from farmd.base.errors import FarmError, reason
from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.files.handles import scoped, through_for_others
from farmd.base.files.links import shut_out_others
from farmd.base.files.walk import names_below
from farmd.base.findings.catalogue.directories import (
    FILES_BESIDE_IMAGE,
    IMAGE_HAS_ITS_NAME,
    IMAGE_NOT_FILLED,
    IMAGE_TOOL_FAILED,
    MKFS_MISSING,
    NO_ROOM_TO_COPY,
    REMOVAL_INTERRUPTED,
)
from farmd.base.packages import install_advice
from farmd.base.phrases import in_bytes
from farmd.config.mirror.reader import IMAGE_FILE
from farmd.files.copying.beneath import remove_tree
from farmd.mirror.datapath.image import BLOCK_BYTES, OPTIONS, loop_on, open_image
from farmd.mirror.datapath.kernel_mounts import without_links

PACKING, UNPACKING = "packing", "unpacking"
"""The names of the two marker files."""
_FSCK_FOLDER = "lost+found"
_CLOEXEC, _SET_STRING, _CREATE = 1, 1, 6
"""FSOPEN_CLOEXEC and FSMOUNT_CLOEXEC, FSCONFIG_SET_STRING, FSCONFIG_CMD_CREATE."""
_SPARE = 1.05
"""Copying files needs this many times as much free space as the files take now."""


def pack(backing: Path, size_bytes: int, folder: Path) -> None:
    """Move all files of the directory `backing` into a new sparse ext4 image of `size_bytes` in that directory.

    If an image exists already, it is kept, and only the copies that an interrupted call has left are deleted. `folder`
    is the mirror's state folder, which holds the marker file. Nobody may write to `backing` meanwhile. Raises
    FarmError; a later call goes on safely.
    """
    try:
        if os.path.lexists(backing / IMAGE_FILE):
            os.close(open_image(backing, os.O_RDONLY))
        else:
            _check_room(backing, backing)
            with scoped(os.open(backing, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)) as file:
                _fill(file, size_bytes, backing)
                replace_file(folder / PACKING, b"")
                with scoped(os.open(backing, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as place:
                    os.link(f"/proc/self/fd/{file}", IMAGE_FILE, dst_dir_fd=place, follow_symlinks=True)
                os.fsync(file)
        _remove_copies(backing, folder)
        (folder / PACKING).unlink(missing_ok=True)
        sync_folder(folder)
    except OSError as error:
        raise IMAGE_NOT_FILLED.error(cause=reason(error)) from error


def unpack(backing: Path, folder: Path) -> None:
    """Copy the files out of the image in the directory `backing`, if there is one, and then delete the image.

    `folder` is the mirror's state folder, which holds the marker file. Raises FarmError or OSError; the image then
    stays.
    """
    if not os.path.lexists(backing / IMAGE_FILE):
        return
    os.close(open_image(backing, os.O_RDONLY))  # Files beside the image are deleted only if root owns the image.
    _remove_copies(backing, folder)
    with scoped(open_image(backing, os.O_RDWR)) as file, _mounted_image(file) as inside:
        if os.path.lexists(inside / IMAGE_FILE):
            raise IMAGE_HAS_ITS_NAME.error(file=IMAGE_FILE)
        _check_room(inside, backing)
        replace_file(folder / UNPACKING, b"")
        try:
            shut_out_others(backing)
            _remove_copies(backing, folder)  # Until now the owner of `backing` could still make directories in it.
            with without_links(backing) as target:
                _copy(inside, target)
        except (FarmError, OSError):
            _remove_copies(backing, folder)
            top = inside.stat()
            os.chown(backing, top.st_uid, -1)
            backing.chmod(stat.S_IMODE(top.st_mode))
            raise
    (backing / IMAGE_FILE).unlink()
    sync_folder(backing)


def refuse_half_removed(folder: Path) -> None:
    """Raise Refused if an interrupted removal has begun to unpack the image, so that the node's
    record is out of date.
    """
    if (folder / UNPACKING).exists():
        raise REMOVAL_INTERRUPTED.error(mirror=folder.name)


def _fill(file: int, size_bytes: int, backing: Path) -> None:
    """Make an ext4 of `size_bytes` in the empty open `file`, and copy all of `backing` into it. Durable on return."""
    os.ftruncate(file, size_bytes)
    # Initialise now: otherwise the mounted ext4 would write zeros later, and all of them would go to the peer.
    # It costs little now, because a sparse file already reads as zeros.
    options = ["-q", "-F", "-m", "0", "-b", str(BLOCK_BYTES), "-E", "lazy_itable_init=0,lazy_journal_init=0"]
    if shutil.which("mkfs.ext4") is None:
        raise MKFS_MISSING.error(program="mkfs.ext4", remedy=install_advice("e2fsprogs"))
    _run("mkfs.ext4", *options, through_for_others(file))
    with _mounted_image(file) as inside:
        # Databases fail on a folder that they cannot read. e2fsck makes it again if needed.
        (inside / _FSCK_FOLDER).rmdir()
        _check_room(backing, inside)
        with without_links(backing) as source:
            _copy(source, inside)
    os.fsync(file)


def _remove_copies(backing: Path, folder: Path) -> None:
    """Delete everything in the directory `backing` except the image and lost+found.

    Raises Refused, and deletes nothing, if there are such files but the mirror's `folder` has no marker file that says
    that they are copies.
    """
    others = sorted(path for path in backing.iterdir() if path.name != IMAGE_FILE and not _is_fsck_folder(path))
    if others and not any((folder / marker).exists() for marker in (PACKING, UNPACKING)):
        raise FILES_BESIDE_IMAGE.error(file=IMAGE_FILE, other=others[0].name)
    sync_folder(backing)  # The image's name is durable before any file goes.
    for path in others:
        remove_tree(path)
    sync_folder(backing)


def _is_fsck_folder(path: Path) -> bool:
    """Return whether `path` is a lost+found of root, and not something that another user has named so."""
    return path.name == _FSCK_FOLDER and path.lstat().st_uid == 0


def _check_room(source: Path, target: Path) -> None:
    """Raise Refused if the file system of `target` is too small for the files of `source`."""
    files = (status for _, status in names_below(source) if not stat.S_ISDIR(status.st_mode))
    needed = int(_SPARE * 512 * sum({status.st_ino: status.st_blocks for status in files}.values()))
    disk = os.statvfs(target)
    if (room := disk.f_bavail * disk.f_frsize) < needed:
        raise NO_ROOM_TO_COPY.error(needed=in_bytes(needed), free=in_bytes(room))


@contextmanager
def _mounted_image(file: int) -> Iterator[Path]:
    """Yield a path to the root of the ext4 in `file`. The mount is detached, so a crash leaves nothing behind."""
    with scoped(loop_on(file)) as device, scoped(libc.call("fsopen", b"ext4", _CLOEXEC)) as new:
        for option in (f"source={os.readlink(through_for_others(device))}", OPTIONS):
            libc.call("fsconfig", new, _SET_STRING, *option.encode().split(b"="), 0)
        libc.call("fsconfig", new, _CREATE, None, None, 0)
        with scoped(libc.call("fsmount", new, _CLOEXEC, 0)) as root:
            yield Path(through_for_others(root))


def _copy(source: Path, target: Path) -> None:
    """Copy all files from `source` to `target` with owners, times, links, holes and attributes, and sync them."""
    # Open the target before the copying: syncfs reports the failed writes since its descriptor was opened.
    with scoped(os.open(target, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as fd:
        # With --archive alone, cp says nothing if it cannot copy an attribute.
        # cp must not write into a file that exists in lost+found: a user may have it open, or it may be a FIFO.
        _run("cp", "--archive", "--preserve=xattr", "--remove-destination", f"{source}/.", f"{target}/")
        libc.call("syncfs", fd)


def _run(*words: str) -> None:
    """Run a program. It is killed if this process dies, so that it cannot change files while the next run works."""
    done = programs.run(["setpriv", "--pdeathsig", "KILL", *words])
    if done.status:
        first_line = done.errors.strip().partition("\n")[0]
        raise IMAGE_TOOL_FAILED.error(program=words[0], cause=first_line)
