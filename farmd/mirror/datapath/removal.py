# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.mirror.datapath.removal FOLDER` removes a stopped mirror from this node.

FOLDER, which holds the node's settings and state, is deleted. The replicated directories keep their files and are
ordinary ones again. farmd starts this as a process of its own, because farmd.service may not unmount. In image mode the
files are first copied out of the image (`packing`).

After an agent of release 80bd2e1d was killed, a directory's files can still be written through a mount below
FOLDER. Deleting FOLDER then would delete those files, too. So this module unmounts first.
"""

from __future__ import annotations

import shutil
import sys
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.durable import sync_folder
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.directories import MOUNT_IN_FOLDER
from farmd.config.mirror.reader import FILE, STARTED_WITH, MirrorConfig, load
from farmd.mirror.datapath.directories import clear, lock
from farmd.mirror.datapath.guard_mounts import backing, open_replicas, refuse_if_guard_mount_moved, unguard
from farmd.mirror.datapath.image import Image
from farmd.mirror.datapath.kernel_mounts import mounted_in
from farmd.mirror.datapath.packing import unpack
from farmd.mirror.datapath.replica_state import SNAPSHOT, beside, read_record, retired_snapshot
from farmd.mirror.datapath.snapshot_files import SnapshotFiles

KEEPS_IMAGE = "keeps-image: "
"""If the files are still in the image, this code and the cause are the last line that this process prints."""


def remove(folder: Path) -> bool:
    """Remove the stopped mirror in `folder` from this node, and leave its directories as ordinary ones.

    This rolls back an unfinished resync, unpacks an image, removes all mounts, and deletes `folder`. Returns False if
    the files are still in the image because unpacking has failed, and else True. Raises FarmError or OSError.
    """
    config, has_files = load(folder), True
    with scoped(lock(folder / "lock")):
        for directory in config.directories:
            refuse_if_guard_mount_moved(folder, directory)  # A moved guard mount would go on hiding the files forever.
        if config.image_bytes:
            Image(Path(config.directory), folder, config.directories[0].name).drop()
        clear(config, folder)
        _try_to_roll_back(config, folder)
        if config.image_bytes and (folder / "record").exists():  # Else the agent has never touched the directory.
            has_files = _try_to_unpack(config, folder)
        unguard(config, folder)
        for directory in config.directories:
            with suppress(OSError):  # Most replicas have no snapshot.
                beside(directory, SNAPSHOT).rename(retired_snapshot(directory, folder))
        delete(folder)
    return has_files


def _try_to_roll_back(config: MirrorConfig, folder: Path) -> None:
    """Roll back an unfinished resync, so that the removal leaves consistent files.

    A failure is only printed, because a damaged replica must be removable, too.
    """
    snapshot = SnapshotFiles(folder, config)
    try:
        if snapshot.has_logs and (record := read_record(folder / "record")) is not None:
            if not record.consistent:
                open_replicas(config, folder)
                snapshot.restore()
            snapshot.remove()
    except (FarmError, OSError) as error:
        sys.stderr.write(f"the unfinished resync was not rolled back: {reason_and_file(error)}\n")


def _try_to_unpack(config: MirrorConfig, folder: Path) -> bool:
    """Unpack the image below its guard mount. Return False, and keep the image, if that fails.

    No error is raised, because a damaged replica must be removable, too.
    """
    try:
        open_replicas(config, folder)
        unpack(backing(folder, config.directories[0]), folder)
    except (FarmError, OSError) as error:
        sys.stderr.write(f"{KEEPS_IMAGE}{reason_and_file(error)}\n")
        return False
    return True


def delete(folder: Path) -> None:
    """Delete a mirror's folder. Raises Refused if anything is mounted there: its files would be deleted, too.

    The settings are deleted first. So after a power cut the folder is either a complete mirror, or has no settings and
    does not count as a mirror.
    """
    if stays := mounted_in(folder.resolve()):
        raise MOUNT_IN_FOLDER.error(folder=folder, mounts=stays)
    for file in (STARTED_WITH, FILE):
        (folder / file).unlink(missing_ok=True)
        sync_folder(folder)
    shutil.rmtree(folder)


def main() -> int:
    """Remove the mirror in the folder `sys.argv[1]`. Return the exit status: 1 after an error, which is printed.

    The status is also 1 if the files are still in the image. farmd learns this from the last line of output, and
    systemd keeps that line for farmd only if the unit has failed.
    """
    try:
        return 0 if remove(Path(sys.argv[1]).resolve()) else 1
    except (FarmError, OSError) as error:
        sys.stderr.write(f"{reason_and_file(error)}\n")
        return 1


if __name__ == "__main__":
    sys.exit(main())
