# SPDX-License-Identifier: Apache-2.0
"""The builds of one application on this node. Raises OSError.

A *build* is a release with all that `prepare` has made of it: a release folder and a home. It begins as a copy of the
live one, so `prepare` has little to do, and `prepare` sees it at the live paths, so what it writes may name those.
A switch exchanges the folders. The former build thus stays whole for the way back.

Each folder has a *mark* that says which build it belongs to. So what is live can be read from the disk after any crash.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from farmd.base import programs
from farmd.base.files.durable import write_all
from farmd.base.net.codec import from_json, to_json
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.applications import carrying
from farmd.files.shared_paths.changes import Changes, directories_of, whole
from farmd.files.shared_paths.sandbox import in_thread
from farmd.files.shared_paths.version_store.extracting import TreeExtractor
from farmd.modules.apps.layout import BUILDS, HOME_PART, RELEASE_PART
from farmd.modules.apps.places import BUILD_MARK

_CHANGES = "changes"
_GONE = ".gone"
_MOST_MARK_BYTES = 1 << 16
_POLL_S = 0.05
_NOT_NEEDED = ("No such file or directory", "Permission denied")
"""The running application deletes its temporary files, and has no use for what it cannot read."""

Prepare = Callable[[Path, Callable[..., None]], str]
"""Runs `prepare` in a build's folder, and returns its `BuildMark.settings`. Raises FarmError."""


@dataclass(frozen=True, slots=True)
class BuildMark:
    """Tells one build from all others."""

    release: str
    """The root of its manifest; "" for a folder that has never had a release."""
    made_ns: int = 0
    """0 if `prepare` has not succeeded in it."""
    settings: str = ""
    """A digest of what else `prepare` may have baked in, such as the secrets."""
    untouched: tuple[str, ...] | None = None
    """The disposable folders in which the build has changed nothing. None: not known, as for release 7227c079."""


@dataclass(slots=True)
class _RunningBuild:
    release: str
    folder: Path
    steps: list[tuple[str, dict[str, object]]] = field(default_factory=list)
    end: Future[None] = field(default_factory=Future)

    def report(self, step: str, **values: object) -> None:
        self.steps.append((step, values))


class Builds:
    """The live build, the kept ones, and the one that is being made. Only `follow` may do without the node's lock."""

    def __init__(self, release_folder: Path) -> None:
        self._live = {HOME_PART: release_folder.with_name(HOME_PART), RELEASE_PART: release_folder}
        self._top = release_folder.with_name(BUILDS)
        self._running: _RunningBuild | None = None

    def live(self) -> BuildMark | None:
        """Return the mark of the live release folder."""
        return _mark_in(self._live[RELEASE_PART])

    def adopt(self, mark: BuildMark) -> None:
        """Give the live folders, which have no mark, this one."""
        for folder in self._live.values():
            _write_mark(folder, mark)

    def newest(self, release: str) -> BuildMark | None:
        """Return the newest finished build of `release`, which may be the live one."""
        marks = [mark for mark in map(_mark_in, self._places(RELEASE_PART)) if mark and mark.release == release]
        return max((mark for mark in marks if mark.made_ns), key=lambda mark: mark.made_ns, default=None)

    def folder_of(self, mark: BuildMark) -> Path:
        """Return the folder in which the build `mark` has its release folder and its home."""
        return self._place_of(RELEASE_PART, mark).parent

    def begin(
        self, files: TreeExtractor, todo: Changes, base: BuildMark | None, disposable: Sequence[str], prepare: Prepare
    ) -> None:
        """Begin to build the release in `files`, from a copy of the build `base` with the changes `todo`.

        Without a `base` it is the live build. The store is not needed after the return.
        """
        sources = {part: self._place_of(part, base) if base else folder for part, folder in self._live.items()}
        self._top.mkdir(exist_ok=True)
        self._top.chmod(0o755)
        running = _RunningBuild(files.version.text(), self._top / str(time.time_ns()))
        changes = running.folder / _CHANGES
        running.folder.mkdir(0o700)
        changes.mkdir()
        trees.copy_directories(sources[RELEASE_PART], changes, directories_of(todo))
        files.give_permissions(changes, todo.keys() - whole(todo))
        files.extract(changes, whole(todo))

        def build() -> None:
            running.folder.chmod(0o755)
            began_ns = _fill(running.folder, sources, todo)
            settings = prepare(running.folder, running.report)
            untouched = carrying.untouched(running.folder / RELEASE_PART, disposable, began_ns)
            trees.flush_all(running.folder)
            mark = BuildMark(running.release, time.time_ns(), settings, untouched)
            for part in self._live:
                _write_mark(running.folder / part, mark)

        running.end = in_thread(build)
        self._running = running

    def is_building(self, release: str) -> bool:
        """Return whether `release` is being built now."""
        return (running := self._running) is not None and running.release == release and not running.end.done()

    def follow(self, release: str, report: Callable[..., None]) -> None:
        """Pass on the steps of the last build until it ends, if that is of `release`. Raises its failure."""
        if (running := self._running) is None or running.release != release:
            return None
        try:
            while True:
                is_over = bool(wait([running.end], _POLL_S).done)
                while running.steps:
                    step, values = running.steps.pop(0)
                    report(step, **values)
                if is_over:
                    return running.end.result()
        finally:
            if running.end.done() and self._running is running:
                self._running = None

    def switch(self, mark: BuildMark) -> None:
        """Make the build `mark` the live one. The disposable files go along, where both builds have left them alone."""
        former = self.live()
        for part, live in self._live.items():
            if (kept := self._place_of(part, mark)) != live:
                trees.exchange(kept.parent, kept.name, live.parent, live.name)
                trees.flush(kept.parent, [""])
                trees.flush(live.parent, [""])
        if former and former != mark:
            with suppress(OSError):
                old = self._place_of(RELEASE_PART, former)
                carrying.carry_disposable(old, self._live[RELEASE_PART], former.untouched, mark.untouched)

    def prune(self, releases: Collection[str]) -> None:
        """Delete the kept builds in the background, except the newest of each of `releases`, and the newest other."""
        marks = {folder: _mark_in(folder / RELEASE_PART) for folder in self._kept()}
        others = [mark for mark in marks.values() if mark and mark.made_ns and mark.release not in releases]
        wanted = {*map(self.newest, releases), max(others, key=lambda mark: mark.made_ns, default=None), self.live()}
        for folder, mark in marks.items():
            is_running = self._running and self._running.folder == folder and not self._running.end.done()
            if not is_running and {mark, _mark_in(folder / HOME_PART)}.isdisjoint(wanted - {None}):
                folder.rename(folder.with_suffix(_GONE))
        for folder in self._top.glob(f"*{_GONE}"):
            in_thread(partial(shutil.rmtree, folder, ignore_errors=True))

    def _kept(self) -> list[Path]:
        return [folder for folder in self._top.glob("*") if folder.name.isdecimal()]

    def _places(self, part: str) -> Iterator[Path]:
        yield self._live[part]
        yield from (folder / part for folder in self._kept())

    def _place_of(self, part: str, mark: BuildMark) -> Path:
        """Return where the build `mark` has its `part`. If a person has deleted its home, it gets the live one."""
        return next((place for place in self._places(part) if _mark_in(place) == mark), self._live[part])


def _fill(folder: Path, sources: dict[str, Path], todo: Changes) -> int:
    """Copy the `sources` into the build `folder`, and move its changes `todo` in. Return when the copy was complete."""
    for part, source in sources.items():
        _copy(source, folder / part)
        trees.remove(folder / part, BUILD_MARK)
    time.sleep(trees.TICK_NS / 1e9)
    copied_ns = time.time_ns() - trees.TICK_NS // 2
    changes, release = folder / _CHANGES, folder / RELEASE_PART
    for name in whole(todo):
        trees.remove(release, name)
        if trees.lstat_or_none(changes, name):
            trees.move(changes, release, name)
    trees.copy_directories(changes, release, directories_of(todo))
    trees.remove(release, BUILD_MARK)  # The release may be a copy of a live folder.
    shutil.rmtree(changes)
    return copied_ns


def _copy(source: Path, target: Path) -> None:
    """Copy the folder `source` as its owner, who could else lead root astray with a link."""
    target.mkdir()
    if not source.exists():
        return
    owner = source.stat()
    os.chown(target, owner.st_uid, owner.st_gid)
    as_owner = ["setpriv", f"--reuid={owner.st_uid}", f"--regid={owner.st_gid}", "--clear-groups", "--"]
    copy = ["cp", "--archive", "--reflink=auto", "--one-file-system", "--no-target-directory", str(source), str(target)]
    end = programs.run([*as_owner, *copy], environment={"PATH": os.defpath, "LC_ALL": "C"})
    if errors := [line for line in end.errors.splitlines() if not line.endswith(_NOT_NEEDED)]:
        raise OSError(errors[0])


def _mark_in(folder: Path) -> BuildMark | None:
    with suppress(OSError, ValueError, LookupError, TypeError), trees.opened(folder, BUILD_MARK, trees.READING) as file:
        return from_json(BuildMark, json.loads(os.read(file, _MOST_MARK_BYTES)))
    return None


def _write_mark(folder: Path, mark: BuildMark) -> None:
    trees.remove(folder, BUILD_MARK)
    with open(os.open(folder / BUILD_MARK, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644), "wb") as file:
        write_all(file.fileno(), json.dumps(to_json(mark)).encode(), 0)
    trees.flush(folder, [BUILD_MARK, ""])
