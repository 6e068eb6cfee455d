# SPDX-License-Identifier: Apache-2.0
"""Decides when Syncthing may hear of deletions, and which of them need a person.

Deletions gather in a *wave* until they pause. The events give a rough size, which is rather too large. Only if that
matters are the missing files counted.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from farmd.base.files.state_file import StateFile
from farmd.files.upload_folders.index import FolderIndex
from farmd.files.upload_folders.records import MissingFiles

MANY_FILES = 20
"""The deletion of fewer files never needs a person."""
_FEW_FILES, _LARGE_PERCENT = 5, 5
_QUIET_S, _LONGEST_S = 1.0, 10.0
LARGE_QUIET_S, _LARGE_LONGEST_S = 15.0, 300.0
"""A large wave waits longer for its end, because it may be the beginning of a slow deletion of everything."""
_MEMORY_MINUTES = 60
_REST_FACTOR = 3
"""While a wave grows, the pause between two counts is so many times as long as a count."""


def is_most(deleted: int, files: int) -> bool:
    """Return whether the deletion of `deleted` among `files` needs a person."""
    return deleted >= MANY_FILES and deleted * 2 > files


def is_large(deleted: int, files: int) -> bool:
    """Return whether the deletion of `deleted` among `files` may be the beginning of one that needs a person."""
    return files >= MANY_FILES and deleted >= _FEW_FILES and deleted * 100 >= files * _LARGE_PERCENT


class MostFilesMissing(Exception):
    """Syncthing must not tell its peers that the files `missing` are gone."""

    def __init__(self, missing: MissingFiles) -> None:
        super().__init__(f"{missing.count} of {missing.files} files are missing")
        self.missing = missing


@dataclass(frozen=True, slots=True)
class _Minute:
    """The deletions that this node has passed on within one minute."""

    number: int
    """Since 1970."""
    most_files: int
    deleted: int


class RecentDeletions:
    """The deletions that this node has passed on within an hour, in `file`. With them, many small ones add up."""

    def __init__(self, file: Path) -> None:
        self._file = StateFile.of_type(list[_Minute], file, [])
        self._minutes = self._file.read()

    def shrinkage(self, files: int) -> int:
        """Return by how many files they have made the folder smaller, which has `files` now."""
        minutes = self._last_hour()
        most_files = max([files, *(minute.most_files for minute in minutes)])
        return min(most_files - files, sum(minute.deleted for minute in minutes))

    def add(self, deleted: int, files: int) -> None:
        """Remember that `deleted` among `files` are passed on now."""
        newest = _Minute(int(time.time() // 60), files, deleted)
        self._minutes = self._last_hour()
        if self._minutes and self._minutes[-1].number == newest.number:
            earlier = self._minutes.pop()
            newest = _Minute(newest.number, max(files, earlier.most_files), deleted + earlier.deleted)
        self._minutes.append(newest)
        self._store()

    def clear(self) -> None:
        """Forget them all."""
        self._minutes = []
        self._store()

    def _last_hour(self) -> list[_Minute]:
        return [minute for minute in self._minutes if abs(time.time() // 60 - minute.number) <= _MEMORY_MINUTES]

    def _store(self) -> None:
        with suppress(OSError):  # A full disk must not stop deletions.
            self._file.save(self._minutes)


@dataclass(slots=True)
class _Wave:
    """The names whose scan may delete files on all nodes."""

    first_s: float
    last_s: float
    files: int
    """The cluster's files before the first deletion."""
    names: set[str] = field(default_factory=set)
    arrivals: set[str] = field(default_factory=set)
    """The names that were scanned meanwhile. Missing files may have moved there."""
    missing: int = 0
    """By the last count."""
    gone: int = 0
    """At most so many files have gone since the last count."""
    covered: int = 0
    """At most so many more lie below the names, and may be missing without an event."""
    has_deletion: bool = False
    is_large: bool = False

    def is_over(self, now_s: float) -> bool:
        """Return whether the deletions have paused, or have waited long enough."""
        quiet_s, longest_s = (LARGE_QUIET_S, _LARGE_LONGEST_S) if self.is_large else (_QUIET_S, _LONGEST_S)
        return now_s - self.last_s >= quiet_s or now_s - self.first_s >= longest_s


class DeletionGuard:
    """Keeps deletions until they may be scanned. Its methods raise OSError if Syncthing does not answer.

    Without `is_on`, all deletions pass after their pause: no peer would hear of them.
    """

    def __init__(self, index: FolderIndex, recent: RecentDeletions, *, is_on: bool) -> None:
        self._index = index
        self._recent = recent
        self._is_on = is_on
        self._wave: _Wave | None = None
        self._is_count_fresh = False
        self._next_count_s = 0.0

    @property
    def is_waiting(self) -> bool:
        """Whether a wave has begun."""
        return self._wave is not None

    def admit_start(self, confirmed: int | None) -> int:
        """Return how many files the cluster will keep after the scan at Syncthing's start. Raises MostFilesMissing.

        A person has `confirmed` the deletion of so many.
        """
        if not self._is_on:
            return 0
        missing = self._index.find_missing()
        if confirmed is not None:
            unconfirmed = missing.count - confirmed
            if unconfirmed >= MANY_FILES or is_large(unconfirmed, missing.files):
                raise MostFilesMissing(missing)
            self._recent.clear()
            return missing.files - missing.count
        earlier_count = 0
        self._refuse_most(missing)
        while is_large(missing.count, missing.files) and missing.count > earlier_count:
            time.sleep(LARGE_QUIET_S)
            earlier_count, missing = missing.count, self._index.find_missing()
            self._refuse_most(missing)
        if missing.count:
            self._recent.add(missing.count, missing.files)
        return missing.files - missing.count

    def add(self, name: str, most_files: int, now_s: float, *, is_gone: bool) -> None:
        """Add `name`, with `most_files` at or below it, to the wave. Unless it `is_gone`, none is known to be."""
        if self._wave is None:
            self._wave = _Wave(now_s, now_s, self._index.file_count())
        elif is_gone and not self._wave.has_deletion:
            self._wave.files = self._index.file_count()
        wave = self._wave
        wave.names.add(name)
        if is_gone:
            wave.gone += most_files
            wave.last_s, wave.has_deletion = now_s, True
        else:
            wave.covered += most_files

    def note_arrivals(self, names: Iterable[str]) -> None:
        """Note that the new or changed `names` are being scanned."""
        if self._wave and self._wave.has_deletion:
            self._wave.arrivals.update(names)

    def take_due(self, now_s: float) -> set[str]:
        """Return the names that may be scanned now, and forget them. Raises MostFilesMissing.

        A call that counts returns none, so that the events of that time are seen first.
        """
        wave, is_count_fresh, self._is_count_fresh = self._wave, self._is_count_fresh, False
        if wave is None:
            return set()
        if self._is_on and self._needs_count(wave, now_s, is_count_fresh):
            self._count(wave, now_s)
            return set()
        if not wave.is_over(now_s):
            return set()
        deleted = wave.missing + wave.gone
        if self._is_on and deleted and not wave.is_large:
            earlier = self._recent.shrinkage(wave.files)
            growth = max(0, self._index.file_count() - wave.files)  # A folder that only turns over loses nothing.
            wave.is_large = is_large(earlier + deleted - growth, earlier + wave.files)
            if wave.is_large:
                return set()
        if self._is_on and deleted:
            self._recent.add(deleted, wave.files)
        self._wave = None
        return wave.names

    def _needs_count(self, wave: _Wave, now_s: float, is_count_fresh: bool) -> bool:
        earlier = self._recent.shrinkage(wave.files)
        uncounted = wave.gone + wave.covered
        if not wave.is_over(now_s):
            may_be_most = is_most(earlier + wave.missing + wave.gone, earlier + wave.files)
            return may_be_most and wave.gone > 0 and now_s >= self._next_count_s
        if uncounted and is_most(earlier + wave.missing + uncounted, earlier + wave.files):
            return True
        return is_large(uncounted if is_count_fresh else wave.missing + uncounted, wave.files)

    def _count(self, wave: _Wave, now_s: float) -> None:
        """Replace the rough size of `wave` by the number of missing files. Raises MostFilesMissing."""
        began_s = time.monotonic()
        missing = self._index.find_missing(wave.arrivals)
        took_s = time.monotonic() - began_s
        if not wave.has_deletion:
            wave.files = missing.files
        self._refuse_most(replace(missing, files=max(wave.files, missing.count)))
        if missing.count > wave.missing + wave.gone:  # Deletions go on of which no event has told.
            wave.last_s = now_s + took_s
        wave.missing, wave.gone, wave.covered = missing.count, 0, 0
        self._is_count_fresh, self._next_count_s = True, now_s + took_s * (1 + _REST_FACTOR)

    def _refuse_most(self, missing: MissingFiles) -> None:
        earlier = self._recent.shrinkage(missing.files)
        if missing.count and is_most(earlier + missing.count, earlier + missing.files):
            raise MostFilesMissing(replace(missing, deleted_before=earlier))
