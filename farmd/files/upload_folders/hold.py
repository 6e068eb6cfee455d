# SPDX-License-Identifier: Apache-2.0
"""A deletion that waits for a person, and that person's decision. Both are files beside Syncthing's index.

During a hold, the folder is of Syncthing's type "receive only": it gets all changes of the peers, and they none of its.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.files.state_file import StateFile
from farmd.files.upload_folders.deletions import MANY_FILES
from farmd.files.upload_folders.index import FolderIndex
from farmd.files.upload_folders.records import MissingFiles
from farmd.files.upload_folders.syncthing import Syncthing

_LEAST_REST_S, _REST_FACTOR = 2.0, 10
"""The pause between two counts: at least this, and so many times as long as a count."""
_RECORDS_S = 60.0
"""The peers' records are awaited for so long. The peers may have lost the files, too."""


class DeletionHold:
    """The hold of the folder whose index is in `home`. Its methods raise OSError."""

    def __init__(self, home: Path) -> None:
        self._file = StateFile.optional(MissingFiles, home / "held.json")
        self._confirmation = home / "confirmed"
        self._next_count_s = self._confirmed_s = 0.0
        self.missing = self._file.load()
        """None without a hold."""

    def begin(self, missing: MissingFiles) -> None:
        """Hold back the deletion of the files `missing`. No earlier confirmation counts for it."""
        self.missing = missing
        self._confirmation.unlink(missing_ok=True)
        self._file.save(missing)

    def end(self) -> None:
        """End the hold, if there is one."""
        if self.missing:
            self._file.path.unlink(missing_ok=True)
            self._confirmation.unlink(missing_ok=True)
            sync_folder(self._file.path.parent)
            self.missing = None

    def confirm(self, count: int) -> None:
        """Allow the deletion of `count` files. The agent finds that within a second."""
        replace_file(self._confirmation, str(count).encode())

    def confirmed_count(self) -> int | None:
        """Return how many files a person has allowed to be deleted; None if nobody has."""
        with suppress(FileNotFoundError, ValueError):
            return int(self._confirmation.read_text()) if self.missing else None
        return None

    def may_delete(self, index: FolderIndex) -> bool:
        """Return whether the deletion is confirmed, and the index has the peers' records of its files.

        A peer may be sending its records anew. Syncthing forgets the deletion of a file that no peer seems to have,
        and later fetches it.
        """
        confirmed = self.confirmed_count()
        if confirmed is None:
            return False
        self._confirmed_s = self._confirmed_s or time.monotonic()
        is_overdue = time.monotonic() - self._confirmed_s > _RECORDS_S
        return is_overdue or index.find_missing().count > confirmed - MANY_FILES

    def count_again(self, index: FolderIndex, syncthing: Syncthing) -> None:
        """Update `missing` now and then. If all files were put back, allow the deletion of none."""
        began_s = time.monotonic()
        if self.missing is None or began_s < self._next_count_s:
            return
        missing = index.find_missing()
        self._next_count_s = began_s + max(_LEAST_REST_S, (time.monotonic() - began_s) * _REST_FACTOR)
        if missing.count == self.missing.count:
            return
        if missing.count:
            files = max(missing.files, self.missing.files)  # A peer may be sending its records anew.
            self.missing = replace(self.missing, count=missing.count, files=files, places=missing.places)
            self._file.save(self.missing)
        # No file is missing either while the peers' records have yet to arrive.
        elif syncthing.get("db/status")["receiveOnlyChangedDeletes"] < MANY_FILES:
            self.confirm(0)
