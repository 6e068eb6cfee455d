# SPDX-License-Identifier: Apache-2.0
"""Finds the data that an application has on this node only: stray files and databases. Raises OSError.

A *stray* file was written by the application, outside its uploads and disposable folders. What `prepare` builds is told
from it by time: the *record* lists the strays at each switch, and is touched after it.
"""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from farmd.base.errors import ConfigError
from farmd.base.files.durable import replace_file
from farmd.base.files.upload_names import find_database, is_database, may_be_database
from farmd.config.app.reader import parse_app
from farmd.config.app.values import APP_FILE, HOME, AppConfig
from farmd.config.text_file import MAX_BYTES, decode
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.changes import ChangeKind, Changes, readable
from farmd.files.shared_paths.live import LiveDirectory
from farmd.files.shared_paths.version_store.manifest import Manifest
from farmd.modules.apps import layout, places

_MARK_TEXT = b"farmd lets this release write only to its uploads and its disposable folders.\n"
_MOST_NAMES = 20
_MOST_FILES = 20_000
"""A search for databases ends after so many files of one folder."""


def app_text(release: Manifest) -> str:
    """Return the text of the `farm-app.toml` in `release`; "" if it has none. Raises OSError and ConfigError."""
    entry = release.entry(APP_FILE)
    if entry is None or not 0 < entry.size <= MAX_BYTES:
        return ""
    return decode(b"".join(map(release.packs.get, release.blocks(entry))), layout.ROOT / APP_FILE)


def app_of(release: Manifest) -> AppConfig:
    """Return the application in `release`; one that declares nothing if its file is missing or invalid."""
    with suppress(ConfigError):
        return parse_app(app_text(release))
    return AppConfig("", (), "")


def with_confined_mark(release: Manifest, base: Manifest) -> Manifest:
    """Return `release` with the file that has the launcher confine it. `base` is the release before it."""
    if (app_file := release.entry(APP_FILE)) is None:
        return release
    data = release.packs.put(_MARK_TEXT)
    mark = app_file._replace(mode=stat.S_IFREG | 0o644, size=len(_MARK_TEXT), data=data, inode=0)
    earlier = base.entry(places.CONFINED_MARK)
    return release.edited({places.CONFINED_MARK: earlier if earlier and earlier.data == data else mark})


def without_data(release: Manifest) -> Manifest:
    """Return `release` without the names at which each node has a link to the application's mirror."""
    names = [name for name in places.with_journals(app_of(release).mirrored) if release.entry(name)]
    return release.edited(dict.fromkeys(names)) if names else release


def note_prepare(release: Path) -> None:
    """Note that what is in the folder `release` now, and not in the record, was built by `prepare`."""
    if not _record_file(release).exists():
        replace_file(_record_file(release), b"[]")
    _touch_record(release, _record_file(release).stat().st_mtime_ns)


def add_strays(release: Path, folders: Iterable[str]) -> None:
    """Add all that is in the `folders` of `release` to the record of strays."""
    strays = set(json.loads(_record_file(release).read_bytes()))
    for folder in folders:
        if _is_real_folder(release / folder):
            strays.update(places.folder_of(name) for name, _ in trees.walk(release, folder))
    replace_file(_record_file(release), json.dumps(sorted(strays)).encode())


class NodeLocalData:
    """What an application has in its live directory and its home, besides the files of its `release`."""

    def __init__(
        self, live: LiveDirectory, local: Changes, release: Manifest, released_ns: int, *, is_prepared: bool
    ) -> None:
        """Read the record. `live` differs by `local` from `release`, whose deployment began at `released_ns`.

        Unless the release `is_prepared`, new files may be half of a build, and are no strays.
        """
        self._is_prepared = is_prepared
        self._live = live
        self._local = local
        self._folder = live.real
        self._app = app_of(release)
        self._recorded: set[str] = set()
        self._guessed_from_ns: int | None = None
        """Without a record: older files were not built by the last `prepare`."""
        try:
            self._recorded = set(json.loads(_record_file(self._folder).read_bytes()))
            self._built_ns = _record_file(self._folder).stat().st_mtime_ns
        except FileNotFoundError:
            self._guessed_from_ns, self._built_ns = _last_prepare_ns(self._folder, release, released_ns)

    def strays(self, declared: Collection[str] = (), *, with_changes: bool = True) -> list[str]:
        """Return the first places with stray files outside the folders `declared`. Databases are left out.

        `with_changes` includes the release's own files that were written, which a switch sets aside.
        """
        names = set()
        for top in self._tops(with_changes=with_changes):
            if file := next((name for name in self._strays_in(top, declared) if not self._is_database(name)), ""):
                names.add(places.folder_of(top) if file == top else top)
        return [readable(name) for name in sorted(names)[:_MOST_NAMES]]

    def databases(self) -> list[str]:
        """Return the first database files outside the uploads. The release's own count once they were written."""
        names: set[str] = set()
        for top in self._tops(with_changes=True):
            files = islice(self._files_in(top, ()), _MOST_FILES)
            names.update(
                place for place, status in files if may_be_database(place, status) and self._is_database(place)
            )
        return [readable(name) for name in sorted(names)[:_MOST_NAMES]]

    def files(self) -> Iterator[str]:
        """Yield each file that the application has added, and may not lose."""
        for top in self._tops(with_changes=False):
            yield from self._strays_in(top, ())

    def uploaded_databases(self, coming: Collection[str] = ()) -> list[str]:
        """Return a database file for each upload folder that has one. The folders `coming` are about to be such."""
        names = []
        for name in dict.fromkeys((*self._app.uploads, *coming)):
            for folder in filter(_is_real_folder, (self._folder / name, self._folder.with_name("uploads") / name)):
                if database := find_database(folder):
                    names.append(readable(f"{name}/{Path(database).relative_to(folder)}"))
        return names

    def record(self) -> None:
        """Write the record of strays, before a switch."""
        strays = set()
        for top in self._tops(with_changes=False):
            for name in self._strays_in(top, ()):
                strays.add(name if name == top or places.is_usual_build(name) else places.folder_of(name))
        replace_file(_record_file(self._folder), json.dumps(sorted(strays)).encode())
        _touch_record(self._folder, self._built_ns)

    def _tops(self, *, with_changes: bool) -> list[str]:
        """Return the places that differ from the release, and all at the top of the home."""
        kinds = (ChangeKind.ADDED, ChangeKind.CHANGED, ChangeKind.TOUCHED) if with_changes else (ChangeKind.ADDED,)
        tops = [name for name, kind in self._local.items() if kind in kinds]
        with suppress(FileNotFoundError):
            tops += [f"{HOME}/{name}" for name in os.listdir(places.path_of(HOME, self._folder))]
        return tops

    def _files_in(self, top: str, skipped: Collection[str]) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the plain files at and below `top`, except those of tools and in the folders `skipped`."""
        left = [(top, str(places.path_of(top, self._folder)))]
        while left:
            place, path = left.pop()
            if places.is_of_tools(place) or places.is_in(place, skipped):
                continue
            if trees.is_excluded(self._live.patterns, place):
                continue
            with suppress(OSError):  # The application goes on writing, and may nest folders without limit.
                status = os.lstat(path)
                if stat.S_ISREG(status.st_mode):
                    yield place, status
                elif stat.S_ISDIR(status.st_mode) and "pyvenv.cfg" not in (names := os.listdir(path)):
                    left += [(f"{place}/{name}", f"{path}/{name}") for name in names]

    def _strays_in(self, top: str, declared: Collection[str]) -> Iterator[str]:
        skipped = (*declared, *self._app.uploads, *self._app.disposable, *places.USUAL)
        for place, status in self._files_in(top, skipped):
            is_recorded = place in self._recorded or places.folder_of(place) in self._recorded
            is_new = self._is_prepared and status.st_mtime_ns > self._built_ns
            if is_recorded or is_new or self._seems_written_earlier(place, status):
                yield place

    def _seems_written_earlier(self, place: str, status: os.stat_result) -> bool:
        """Return whether a file seems to be no result of `prepare`, where release 7227c079 has kept no record."""
        if self._guessed_from_ns is None or status.st_mtime_ns > self._built_ns:
            return False
        if not self._app.prepare:
            return True
        times_ns = (status.st_mtime_ns, status.st_ctime_ns)
        is_from_last_prepare = any(self._guessed_from_ns <= at_ns <= self._built_ns for at_ns in times_ns)
        return not (is_from_last_prepare or places.is_usual_build(place))

    def _is_database(self, place: str) -> bool:
        return is_database(places.path_of(place, self._folder))


def _record_file(release: Path) -> Path:
    """Return the record of strays. It is root's, and lies beside the folder `release`."""
    return release.with_name("strays.json")


def _touch_record(release: Path, earlier_ns: int) -> None:
    """Give the record the present time, but none before `earlier_ns`: a clock that is set back makes no strays."""
    os.utime(_record_file(release))
    if _record_file(release).stat().st_mtime_ns < earlier_ns:
        os.utime(_record_file(release), ns=(earlier_ns, earlier_ns))


def _is_real_folder(path: Path) -> bool:
    return os.path.realpath(path) == str(path) and path.is_dir()


def _last_prepare_ns(folder: Path, release: Manifest, released_ns: int) -> tuple[int, int]:
    """Return when the last `prepare` of `release` in `folder` began and ended; zeros if none has. Raises OSError.

    Up to release 7227c079, farmd noted only the end. It began after the deployment, at `released_ns`,
    and after the last switch, which changed some file's ctime.
    """
    if (mark := trees.lstat_or_none(folder.parent, "prepared")) is None:
        return 0, 0
    began_ns = released_ns
    left = [("", release.root)]
    while left:
        name, entry = left.pop()
        left += [(trees.joined(name, last), child) for last, child in release.listing(entry).items()]
        file = trees.lstat_or_none(folder, name) if stat.S_ISREG(entry.mode) else None
        if file and file.st_mtime_ns == entry.mtime_ns and file.st_ctime_ns <= mark.st_mtime_ns:
            began_ns = max(began_ns, file.st_ctime_ns)
    return began_ns, mark.st_mtime_ns
