# SPDX-License-Identifier: Apache-2.0
"""Sets a node's *own files* aside before a resync replaces them. The mirror did not write them, so no peer has them.

All files of a directory are its own until this node has mirrored that directory: in a new mirror, after a
reinstallation, or when the directory was added. So are the files that programs wrote while a guard mount was missing.

They are copied, not moved: what is equal on both nodes then need not be sent. For `/srv/data` they end in
`/srv/.data.farmd-set-aside-TIME/farmd-files`, which only root can enter, and which farmd never deletes.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from farmd.base import programs
from farmd.base.errors import reason_and_file
from farmd.base.files.handles import scoped
from farmd.base.files.links import open_folder, private_folder
from farmd.base.findings.catalogue.resync import OWN_FILES_IN_THE_WAY
from farmd.base.findings.finding import Finding
from farmd.base.phrases import in_bytes
from farmd.base.waiting import in_loose_thread
from farmd.config.mirror.reader import IMAGE_FILE, Directory, MirrorConfig
from farmd.files.copying.attributes import give_owner_and_mode
from farmd.files.copying.beneath import remove_private, sync_file_system
from farmd.files.copying.native import excludes
from farmd.files.copying.reflinks import mkdir_and_test_sharing
from farmd.files.copying.walk import walk
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.guard_mounts import backing
from farmd.mirror.datapath.kernel_mounts import without_links
from farmd.mirror.datapath.replica_state import beside
from farmd.mirror.protocol.record import MirrorRecord

_SET_ASIDE, _UNFINISHED, _FILES = "set-aside", "setting-aside", "farmd-files"
_ALL = 0
_NOTICED_WITHIN_NS = 10 * 10**9
"""A running agent may write its record for this long before it notices that a guard mount is missing."""
_NAMES_AT_ONCE = 200


class OwnFiles:
    """Remembers which files are this node's own. Call the methods only in the agent's event loop."""

    def __init__(self, config: MirrorConfig, folder: Path, record: MirrorRecord | None) -> None:
        """Load which files were written outside the mirror, and find the folders of earlier set-aside copies.

        `folder` holds the mirror's state. `record` is the node's mirror record at the agent's start; with None, all
        files count as written outside the mirror.
        """
        self._config, self._folder, self._file = config, folder, FlagFile(folder / "own-files")
        stored: dict[str, int | None] = {}
        if record is not None:
            try:
                stored = json.loads(self._file.detail)
            except ValueError:  # Release 80bd2e1d has made this mirror.
                stored = {} if record.is_blank else dict.fromkeys(map(_key, config.directories))
        self._since_ns = {directory: stored.get(_key(directory), _ALL) for directory in config.directories}
        """For each directory: files that have changed since then are its own. None: it has no own files."""
        self._save()
        self._notes = 0
        """Counts the changes of `_since_ns` that a copying under way has not seen."""
        self._work: asyncio.Task[None] | None = None
        self._places = [
            place / _FILES
            for begin in (beside(directory, _SET_ASIDE) for directory in config.directories)
            for place in sorted(begin.parent.glob(".*"))
            if place.name.startswith(f"{begin.name}-")
        ]
        self.finding: Finding | None = None
        """Why the last try to set the files aside has failed."""
        self.on_set_aside: Callable[[str, Path], None] = lambda _, __: None
        """Called with a directory's path, and the place of its own files."""

    @property
    def places(self) -> list[str]:
        """The folders into which files were set aside, and which still exist."""
        return [str(place) for place in self._places if os.path.lexists(place)]

    def note_stray_writes(self, record_written_ns: int) -> None:
        """Mark recently changed files to be set aside before a resync: programs may have bypassed the mirror.

        This covers files changed since ten seconds before `record_written_ns`, the time at which the node last wrote
        its mirror record.
        """
        since_ns = max(record_written_ns - _NOTICED_WITHIN_NS, _ALL + 1)
        for directory, before_ns in self._since_ns.items():
            self._since_ns[directory] = since_ns if before_ns is None else min(before_ns, since_ns)
        self._notes += 1
        self._save()

    def forget(self) -> None:
        """Clear the marks on all files that were to be set aside before a resync.

        Call this when a promotion has made those files the mirror's, or a person has given them up.
        """
        self.finding = None
        if any(since_ns is not None for since_ns in self._since_ns.values()):
            self._since_ns = dict.fromkeys(self._since_ns)
            self._save()

    async def set_aside(self, within_s: float) -> str:
        """Copy aside the files written outside the mirror. Return "" if a resync may begin, or else the reason why not.

        After `within_s` the method returns, and the copying goes on for the next call.
        """
        if any(since_ns is not None for since_ns in self._since_ns.values()):
            if self._work is None or self._work.done():
                self._work = asyncio.create_task(self._copy_all())
            await asyncio.wait({self._work}, timeout=within_s)
        if all(since_ns is None for since_ns in self._since_ns.values()):
            return ""
        return str(self.finding or "it first sets its own files aside")

    async def _copy_all(self) -> None:
        """Copy aside each directory's files that were written outside the mirror, and call `on_set_aside`.

        On an error, stop and set `finding`.
        """
        for directory in self._config.directories:
            if (since_ns := self._since_ns[directory]) is None:
                continue
            notes = self._notes
            try:
                place = await in_loose_thread(
                    partial(_copy_aside, directory, backing(self._folder, directory), since_ns)
                )
            except OSError as error:
                if self._since_ns[directory] is not None:
                    values = {"mirror": self._config.name, "number": self._config.node, "path": directory.path}
                    self.finding = OWN_FILES_IN_THE_WAY(cause=reason_and_file(error), **values)
                return
            if notes == self._notes:
                self._since_ns[directory] = None
                self._save()
            if place is not None:
                self._places.append(place)
                self.on_set_aside(directory.path, place)
        self.finding = None

    def _save(self) -> None:
        """Store for each directory the time after which changed files must be set aside. Write errors are ignored."""
        detail = json.dumps({_key(directory): since_ns for directory, since_ns in self._since_ns.items()}).encode()
        with suppress(OSError):  # A bad disk must not keep the mirror from serving.
            if detail != self._file.detail:
                self._file.set(detail)


def _key(directory: Directory) -> str:
    """Return a short hash of the directory's path, because one block must hold the entries of all directories."""
    return hashlib.blake2b(os.fsencode(directory.path), digest_size=8).hexdigest()


def _copy_aside(directory: Directory, replica: Path, since_ns: int) -> Path | None:
    """Durably copy the files of `replica` that changed since `since_ns` into a new folder beside `directory`.

    Return that folder, or None if there is no such file. If `since_ns` is 0, the whole replica is copied. Raises
    OSError, also for lack of room.
    """
    unfinished = beside(directory, _UNFINISHED)
    with without_links(replica) as source:
        files = {path: status for path, status in walk(source) if not stat.S_ISDIR(status.st_mode)}
        own = [path for path, status in files.items() if _is_own(directory, path, status, since_ns)]
        if not own:
            return None
        # A whole directory is only of use with its empty folders and its excluded files.
        names, chosen = (os.listdir(source), list(files)) if since_ns == _ALL else (own, own)
        needed_bytes = 512 * sum({files[path].st_ino: files[path].st_blocks for path in chosen}.values())
        remove_private(unfinished, _FILES)
        try:
            with private_folder(unfinished) as private:
                if not mkdir_and_test_sharing(private / _FILES) or private.stat().st_dev != source.stat().st_dev:
                    _check_room(private, unfinished.parent, needed_bytes)
                _copy_names(source, names, private / _FILES)
        except OSError:
            remove_private(unfinished, _FILES)
            raise
    place = beside(directory, f"{_SET_ASIDE}-{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}")
    with scoped(open_folder(place.parent)) as parent_fd, scoped(os.open(".", os.O_RDONLY, dir_fd=parent_fd)) as above:
        os.rename(unfinished.name, place.name, src_dir_fd=above, dst_dir_fd=above)
        os.fsync(above)
    return place / _FILES


def _is_own(directory: Directory, path: str, about: os.stat_result, since_ns: int) -> bool:
    """Return whether the file `path` must be set aside: it has changed since `since_ns`, and is not excluded.

    `about` is the file's status. If `since_ns` is 0, every file counts as changed; only then does a mirror's image file
    count.
    """
    if since_ns != _ALL and (about.st_ctime_ns < since_ns or (directory.image_bytes and path == IMAGE_FILE)):
        return False
    return not excludes(directory.exclude, os.fsencode(path))  # No resync touches those.


def _check_room(place: Path, shown: Path, needed_bytes: int) -> None:
    """Raise OSError if `needed_bytes` is over half of the free space at `place`. The error names the path `shown`.

    The resync and other programs need the other half.
    """
    disk = os.statvfs(place)
    if 2 * needed_bytes > (free_bytes := disk.f_bavail * disk.f_frsize):
        raise OSError(f"their {in_bytes(needed_bytes)} are over half of the {in_bytes(free_bytes)} free in {shown}")


def _copy_names(source: Path, names: list[str], target: Path) -> None:
    """Copy `names` from `source` to `target` with all attributes, and sync them. Raises OSError."""
    # The agent may end meanwhile. Its successor must not find cp at work.
    command = ["setpriv", "--pdeathsig", "KILL", "cp", "--archive", "--reflink=auto", "--parents", "-t", str(target)]
    with scoped(os.open(target, os.O_RDONLY | os.O_DIRECTORY)) as fd:
        for first in range(0, len(names), _NAMES_AT_ONCE):
            batch = names[first : first + _NAMES_AT_ONCE]
            programs.run([*command, "--", *batch], folder=source).checked()
        give_owner_and_mode(fd, source.stat())
        sync_file_system(fd)
