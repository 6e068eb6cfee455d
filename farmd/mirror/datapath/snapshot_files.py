# SPDX-License-Identifier: Apache-2.0
"""The files of a replica's snapshot: an undo log and its attic beside each directory (`farmd.trees.undo`).

Those of `/srv/data` lie in `/srv/.data.farmd-snapshot/farmd-files`. Another user may own `/srv`, and replace any name
in it, so farmd works only in a `private_folder`. The snapshot counts while the mirror's folder has its record.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.files.handles import OpenFd, scoped
from farmd.base.files.links import private_folder
from farmd.compat.snapshot import check_copies, restore_copy
from farmd.config.mirror.reader import Directory, MirrorConfig
from farmd.mirror.datapath.guard_mounts import backing
from farmd.mirror.datapath.replica_state import SNAPSHOT, SNAPSHOT_SUM, beside
from farmd.mirror.protocol.record import MirrorRecord, encode_slot
from farmd.trees.beneath import open_regular, regular_file, remove_private, sync_file_system
from farmd.trees.undo.file import LOG_NAME, UndoFile
from farmd.trees.undo.log import begin
from farmd.trees.undo.rollback import Rollback

FILES = "farmd-files"


@dataclass(frozen=True, slots=True)
class OpenUndoLog:
    """The descriptors for one replicated directory."""

    directory: Directory
    replica: int
    file: int
    attic: int


class SnapshotFiles:
    """Its methods block, and may raise OSError: EUCLEAN if the snapshot is damaged."""

    def __init__(self, folder: Path, config: MirrorConfig) -> None:
        self._folder = folder
        self._directories = config.directories
        self.record = folder / SNAPSHOT
        self.places = [beside(each, SNAPSHOT) for each in config.directories]

    @property
    def has_logs(self) -> bool:
        """There is a snapshot, and it is not one of release f4aa1ade."""
        return self.record.exists() and not (self._folder / SNAPSHOT_SUM).exists()

    def make(self, record: MirrorRecord, at_s: int) -> None:
        """Begin empty logs for the replica as it is now, which `record` describes. Durable on return."""
        for each, place in zip(self._directories, self.places, strict=True):
            with private_folder(place) as private, _opened(backing(self._folder, each)) as replica:
                (private / FILES).mkdir(mode=0o700)
                with regular_file(private / FILES / LOG_NAME, os.O_RDWR | os.O_CREAT) as fd:
                    sync_file_system(replica)
                    begin(fd, replica, at_s)
                    if os.fstat(fd).st_dev != os.fstat(replica).st_dev:
                        for made in (private / FILES, private, private / ".."):
                            sync_folder(made)
        replace_file(self.record, encode_slot(record, 0))

    @contextmanager
    def logs(self, flags: int = os.O_RDWR) -> Iterator[list[OpenUndoLog]]:
        """Open the log of each directory."""
        with ExitStack() as stack:
            found = []
            for each, files in zip(self._directories, self._enter(stack), strict=True):
                replica = stack.enter_context(_opened(backing(self._folder, each)))
                attic = stack.enter_context(_opened(files))
                file = stack.enter_context(scoped(open_regular(attic, LOG_NAME.encode(), flags)))
                found.append(OpenUndoLog(each, replica, file, attic))
            yield found

    def check(self) -> tuple[int | None, int]:
        """Look for damage that is cheap to find. Returns from when the snapshot is, and the bytes of its logs."""
        if not self.has_logs:
            with ExitStack() as stack:
                check_copies(self._enter(stack), self._folder / SNAPSHOT_SUM)
            return None, 0
        with self.logs(os.O_RDONLY) as logs:
            files = [UndoFile(each.file) for each in logs]
        return files[0].at_s, sum(each.end for each in files)

    def restore(self) -> None:
        """Return the replica to the snapshot, after checking all of that. Durable on return. Raises FarmError, too."""
        if not self.has_logs:
            self._restore_copies()
            return
        with self.logs() as logs:
            rollbacks = [Rollback(each.replica, UndoFile(each.file), each.attic) for each in logs]
            for rollback in rollbacks:
                rollback.run()

    def _restore_copies(self) -> None:
        with ExitStack() as stack:
            copies = self._enter(stack)
            check_copies(copies, self._folder / SNAPSHOT_SUM)
            for each, copy in zip(self._directories, copies, strict=True):
                restore_copy(copy, backing(self._folder, each), each.exclude)
            check_copies(copies, self._folder / SNAPSHOT_SUM)  # Somebody may have changed them while they were read.

    def give_up(self) -> None:
        """The snapshot counts no more, so the replica may change without it. Durable on return."""
        if self.record.exists():
            self.record.unlink(missing_ok=True)
            sync_folder(self._folder)

    def remove(self) -> None:
        """Give the snapshot up, and free its room."""
        self.give_up()
        (self._folder / SNAPSHOT_SUM).unlink(missing_ok=True)
        for place in self.places:
            with suppress(OSError):
                remove_private(place, FILES)

    def _enter(self, stack: ExitStack) -> list[Path]:
        return [stack.enter_context(private_folder(place, make=False)) / FILES for place in self.places]


def _opened(folder: Path) -> OpenFd[int]:
    return scoped(os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
