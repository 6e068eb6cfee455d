# SPDX-License-Identifier: Apache-2.0
"""The files of a replica's snapshot: an undo log and its attic beside each directory (`farmd.files.copying.undo`).

Those of `/srv/data` lie in `/srv/.data.farmd-snapshot/farmd-files`. Another user may own `/srv`, and replace any name
in it, so farmd works only in a `private_folder`. The snapshot counts while the mirror's folder has its record.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from farmd.base.files.durable import sync_folder, write_all
from farmd.base.files.handles import OpenFd, scoped
from farmd.base.files.links import private_folder
from farmd.base.files.slots import reserve
from farmd.config.mirror.reader import Directory, MirrorConfig
from farmd.files.copying.beneath import open_regular, regular_file, remove_private, sync_file_system
from farmd.files.copying.undo.file import LOG_NAME, UndoFile
from farmd.files.copying.undo.log import begin
from farmd.files.copying.undo.rollback import Rollback
from farmd.mirror.datapath.copied_snapshot import check_copies, restore_copy
from farmd.mirror.datapath.guard_mounts import backing
from farmd.mirror.datapath.replica_state import SNAPSHOT, SNAPSHOT_SUM, beside
from farmd.mirror.protocol.record import SLOT_BYTES, MirrorRecord, encode_slot

FILES = "farmd-files"


@dataclass(frozen=True, slots=True)
class OpenUndoLog:
    """The descriptors for one replicated directory."""

    directory: Directory
    replica: int
    file: int
    attic: int


class SnapshotFiles:
    """The undo logs that can return a replica to its state before a resync.

    The methods block, and may raise OSError: EUCLEAN if the snapshot is damaged.
    """

    def __init__(self, folder: Path, config: MirrorConfig) -> None:
        self._folder = folder
        self._directories = config.directories
        self.record = folder / SNAPSHOT
        self._spare = folder / f"{SNAPSHOT}.spare"
        """Holds the record's room while there is no snapshot, so that no resync waits for a full state folder."""
        self.places = [beside(directory, SNAPSHOT) for directory in config.directories]

    @property
    def has_logs(self) -> bool:
        """Whether there is a snapshot made of undo logs. Those of release f4aa1ade are full copies instead."""
        return self.record.exists() and not (self._folder / SNAPSHOT_SUM).exists()

    def make(self, record: MirrorRecord, at_s: int) -> None:
        """Begin a snapshot of the replica as it is now: create an empty undo log beside each directory, and save
        `record`.

        `record` is the mirror record that describes this state, and `at_s` its Unix time. Durable on return.
        """
        for directory, place in zip(self._directories, self.places, strict=True):
            with private_folder(place) as private, _opened(backing(self._folder, directory)) as replica:
                (private / FILES).mkdir(mode=0o700)
                with regular_file(private / FILES / LOG_NAME, os.O_RDWR | os.O_CREAT) as fd:
                    sync_file_system(replica)
                    begin(fd, replica, at_s)
                    if os.fstat(fd).st_dev != os.fstat(replica).st_dev:
                        for made in (private / FILES, private, private / ".."):
                            sync_folder(made)
        self._reserve_spare()
        with regular_file(self._spare, os.O_WRONLY) as fd:
            write_all(fd, encode_slot(record, 0), 0)
            os.fsync(fd)
        self._spare.rename(self.record)
        sync_folder(self._folder)

    def _reserve_spare(self) -> None:
        if not self._spare.exists():
            reserve(self._spare, bytes(SLOT_BYTES))

    @contextmanager
    def logs(self, flags: int = os.O_RDWR) -> Iterator[list[OpenUndoLog]]:
        """Open the undo log of each replicated directory with `flags`, and yield the list of them."""
        with ExitStack() as stack:
            undo_logs = []
            for directory, files in zip(self._directories, self._enter(stack), strict=True):
                replica = stack.enter_context(_opened(backing(self._folder, directory)))
                attic = stack.enter_context(_opened(files))
                file = stack.enter_context(scoped(open_regular(attic, LOG_NAME.encode(), flags)))
                undo_logs.append(OpenUndoLog(directory, replica, file, attic))
            yield undo_logs

    def check(self) -> tuple[int | None, int]:
        """Check the snapshot for damage that is cheap to find. Return its Unix time and the size of its logs in bytes.

        A snapshot of release f4aa1ade gives (None, 0).
        """
        if not self.has_logs:
            with ExitStack() as stack:
                check_copies(self._enter(stack), self._folder / SNAPSHOT_SUM)
            return None, 0
        with self.logs(os.O_RDONLY) as logs:
            files = [UndoFile(log.file) for log in logs]
        return files[0].at_s, sum(file.end for file in files)

    def restore(self) -> None:
        """Check the whole snapshot, then roll the replica back to it. Durable on return. Raises
        FarmError or OSError.
        """
        if not self.has_logs:
            self._restore_copies()
            return
        with self.logs() as logs:
            rollbacks = [Rollback(log.replica, UndoFile(log.file), log.attic) for log in logs]
            for rollback in rollbacks:
                rollback.run()

    def _restore_copies(self) -> None:
        """Restore the replica from a snapshot of release f4aa1ade, which consists of full copies."""
        with ExitStack() as stack:
            copies = self._enter(stack)
            check_copies(copies, self._folder / SNAPSHOT_SUM)
            for directory, copy in zip(self._directories, copies, strict=True):
                restore_copy(copy, backing(self._folder, directory), directory.exclude)
            check_copies(copies, self._folder / SNAPSHOT_SUM)  # Somebody may have changed them while they were read.

    def give_up(self) -> None:
        """Invalidate the snapshot by taking its record away, so that the replica may change. Durable on return."""
        if self.record.exists():
            with suppress(FileNotFoundError):
                self.record.rename(self._spare)
            sync_folder(self._folder)

    def remove(self) -> None:
        """Invalidate the snapshot, and delete its files."""
        self.give_up()
        (self._folder / SNAPSHOT_SUM).unlink(missing_ok=True)
        for place in self.places:
            with suppress(OSError):
                remove_private(place, FILES)
        with suppress(OSError):
            self._reserve_spare()

    def _enter(self, stack: ExitStack) -> list[Path]:
        return [stack.enter_context(private_folder(place, make=False)) / FILES for place in self.places]


def _opened(folder: Path) -> OpenFd[int]:
    """Open `folder` for reading, as a context manager that closes the descriptor."""
    return scoped(os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
