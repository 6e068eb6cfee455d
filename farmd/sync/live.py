# SPDX-License-Identifier: Apache-2.0
"""The directory that programs use: what was changed in it, and how it gets another version. Raises OSError.

No file in it is ever written. A new version is built in a *stage* beside it, from copies of the changed files and hard
links to the others, and is then exchanged with it by rename. The stage then holds what was displaced, and that may
include excluded entries, of which no other copy exists.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from farmd.base import libc
from farmd.base.files.handles import scoped
from farmd.base.files.links import open_folder, private_folder, real_path
from farmd.base.files.mount_table import MountTable
from farmd.config.shared_paths import SharedPath
from farmd.sync import copying, trees
from farmd.sync.changes import (
    ChangeKind,
    Changes,
    above,
    directories_of,
    exchanges,
    is_within,
    merged,
    parent_of,
    significant,
    whole,
)
from farmd.sync.sandbox import confined
from farmd.sync.store import PathRecord
from farmd.sync.watch import TreeWatch
from farmd.trees.beneath import SuppressGone, remove_private

_STAGE = ".farmd-stage"
_NO_REPLACE = 1
_EXCHANGE = 2


class LiveDirectory:
    """A shared path on this node. `tree` is its current version. Only the holder of the node's lock may change it."""

    def __init__(self, config: SharedPath, place: Path, tree: Path) -> None:
        self.config, self.place, self._tree = config, place, tree
        own = ("/lost+found", f"/{_STAGE}", *(["/.certbot.lock"] if config.certbot else []))
        self.patterns = (*config.exclude, *own)
        self.real = place
        """`place` without symbolic links, as `locate` has found it."""
        self.local: Changes = {}
        """How it differs from the current version."""
        self.changed_s = 0.0
        """When something last happened in it, by `time.monotonic`."""
        self._watch: TreeWatch | None = None
        self._watched: tuple[Path, int, int] | None = None
        self._late: Changes = {}
        self._units: list[str] = []
        self._is_stage_unused = False
        """This process has built the stage and not switched, so it holds only copies and links."""

    def locate(self) -> None:
        """Follow the links to the directory, and make it if it is missing."""
        self.real = real_path(self.place)
        os.close(open_folder(self.real, make=True))

    def mount(self) -> str:
        """Where the file system that holds it is mounted."""
        way = MountTable().way_to(self.real)
        return str(way[-1].path) if way else "/"

    def loss(self, record: PathRecord) -> str:
        """`unmounted` or `empty` if the version is no longer there, else "". Any thread may call this."""
        if record.mount != "/" and not MountTable().layers(Path(record.mount)):
            return "unmounted"
        return "" if record.is_empty or trees.has_entries(self.place, self.patterns) else "empty"

    # -- what was changed here --------------------------------------------------------------------------------------

    def refresh(self, since_ns: int, *, scan: bool = False, after_switch: bool = False) -> None:
        """Bring `local` up to date. It was equal to the version at `since_ns`. `scan`: do not rely on inotify."""
        if not os.path.exists(self.place):
            self.close()
            self.local = dict.fromkeys(os.listdir(self._tree), ChangeKind.REMOVED)
            return
        found, watch = os.stat(self.place), self._watch
        seen = self._late | (watch.take() if watch else {})
        self._late = {}
        switched = set(self._units if after_switch else ())
        self._units = []
        if watch is None or self._watched != (self.real, found.st_dev, found.st_ino):
            is_replaced = watch is not None and "" not in switched
            self._scan(0 if is_replaced else since_ns)
        elif scan or watch.has_missed:
            self._scan(since_ns)
        elif seen := {name: kind for name, kind in seen.items() if not trees.is_excluded(self.patterns, name)}:
            self.changed_s = time.monotonic()
            own = {name: kind for name, kind in seen.items() if is_within(name, switched)}
            self._inspect(watch, merged(own), since_ns)  # What `switch` has put there need not be read.
            self._inspect(watch, merged({name: kind for name, kind in seen.items() if name not in own}), 0)

    @property
    def is_blind(self) -> bool:
        """Whether only a scan finds its changes."""
        return self._watch is not None and self._watch.is_blind

    def _scan(self, since_ns: int) -> None:
        self.close()
        self.real = real_path(self.place)
        found = os.stat(self.real)
        self._watch = TreeWatch(self.real, self.patterns)
        local = trees.compare(self._tree, self.real, None, self.patterns, since_ns)
        if local != self.local:
            self.local, self.changed_s = local, time.monotonic()
        self._watched = self.real, found.st_dev, found.st_ino

    def _inspect(self, watch: TreeWatch, seen: Changes, since_ns: int) -> None:
        watched, self._watched = self._watched, None  # After an error, the next call scans.
        for name in whole(seen):
            watch.add(name)
        holders = {each for name in seen for each in (name, *above(name))}
        suspects = merged(seen, {name: kind for name, kind in self.local.items() if name in holders})
        tops = whole(suspects)
        rest = {name: kind for name, kind in self.local.items() if name not in suspects and not is_within(name, tops)}
        self.local = rest | trees.compare(self._tree, self.real, suspects, self.patterns, since_ns)
        self._watched = watched

    def has_changes_after(self, at_ns: int) -> bool:
        """Whether any of the changes in `local` was made after this time."""

        def names() -> Iterator[str]:
            for top, kind in significant(self.local).items():
                yield parent_of(top) if kind is ChangeKind.REMOVED else top
                if kind is not ChangeKind.PERMISSIONS and trees.is_directory(self.real, top):
                    yield from (name for name, _ in trees.walk(self.real, top, self.patterns))

        found = (trees.about(self.real, name) for name in names() if not trees.is_excluded(self.patterns, name))
        return any(one is not None and one.st_ctime_ns > at_ns for one in found)

    def assume_equal(self) -> None:
        """The directory becomes the version. Whatever has happened since the last `refresh` is still noticed."""
        self.local = {}

    def close(self) -> None:
        """Stop watching."""
        if self._watch is not None:
            self._watch.close()
        self._watch = None

    def excluded_entries(self, top: str = "") -> Iterator[tuple[str, os.DirEntry[str]]]:
        """What stays on this node, below `top`."""
        for name, entry in trees.walk(self.real, top, self.patterns) if self.config.exclude else ():
            if trees.is_excluded(self.patterns, name) and name != _STAGE:
                yield name, entry

    def lost_exclusions(self, changes: Changes) -> Iterator[tuple[str, str]]:
        """Yield the old and new name of each entry that a renamed directory has taken out of an excluded path."""
        if not (paths := tuple(one for one in self.config.exclude if "/" in one)):
            return
        removed = [name for name, kind in changes.items() if kind is ChangeKind.REMOVED]
        folders = [name for name in removed if trees.is_directory(self._tree, name)]
        for top, kind in changes.items() if folders else ():
            if kind is ChangeKind.ADDED and trees.is_directory(self.real, top):
                for new, _ in trees.walk(self.real, top, self.patterns):
                    for old in (folder + new.removeprefix(top) for folder in folders):
                        if trees.is_excluded(paths, old) and not trees.is_excluded(self.patterns, new):
                            yield old, new

    # -- how it gets another version --------------------------------------------------------------------------------

    def stage(self, todo: Changes, progress: Callable[[int], None]) -> list[str]:
        """Build what `switch` puts in place, durably. Returns the names that will be exchanged. Raises FarmError."""
        replaced = whole(todo)
        for one in MountTable().entries:
            if one.path.is_relative_to(self.real) and is_within(_below(one.path, self.real), replaced):
                raise OSError(errno.EBUSY, "the version would remove this mount point", str(one.path))
        self._units = exchanges(todo, ())
        if self._units and self._units[0] not in replaced:
            self._units = exchanges(todo, self._pinned(self._units[0]))
        for unit in self._units:
            with trees.opened(self.real, parent_of(unit)):  # If this fails, it must do so before any node switches.
                pass
        with private_folder(self._stage_place()) as private:
            self._is_stage_unused = True
            stage = private / _STAGE / "tree"
            stage.mkdir(0o700, parents=True)
            trees.copy_directories(self._tree, stage, directories_of(todo))
            copying.copy(self._tree, stage, todo, self.config.path, self.patterns, progress)
            linked = [unit for unit in self._units if unit not in replaced]
            made = confined(lambda: [n for unit in linked for n in self._link(stage, unit, todo)], stage, self.real)
            trees.flush(stage, [*made, *trees.covered(stage, todo)] if made else trees.covered(stage, todo))
        return self._units

    def _stage_place(self) -> Path:
        """Only a rename within one mount is atomic."""
        if self.mount() == str(self.real):
            return self.real / _STAGE
        return self.real.with_name(f"{_STAGE}-{self.real.name}"[:200])

    def _pinned(self, top: str) -> set[str]:
        """The directories that must stay what they are: an excluded directory or a mount depends on them."""
        names = [name for name, entry in self.excluded_entries(top) if entry.is_dir(follow_symlinks=False)]
        names += _mounted_below(self.real)
        return {each for name in names for each in (name, *above(name))}

    def _link(self, stage: Path, unit: str, todo: Changes) -> Iterator[str]:
        """Give the staged directory `unit` all that `todo` does not change. Yields the directories."""
        replaced, staged, left = whole(todo), set(directories_of(todo)), [unit]
        while left:
            yield (folder := left.pop())
            if folder not in staged:
                trees.copy_directories(self.real, stage, [folder])
            with trees.opened(self.real, folder) as old, trees.opened(stage, folder) as new, os.scandir(old) as entries:
                for entry in entries:
                    if (name := trees.joined(folder, entry.name)) in replaced:
                        continue
                    if entry.is_dir(follow_symlinks=False):
                        if not trees.is_excluded(self.config.exclude, name):  # Else `_put_back` moves it whole.
                            left.append(name)
                        continue
                    with suppress(FileNotFoundError):
                        os.link(entry.name, entry.name, src_dir_fd=old, dst_dir_fd=new, follow_symlinks=False)

    def switch(self, todo: Changes, keep: Callable[[Path, Changes], None]) -> None:
        """Put the stage in place, durably. `keep` gets what was changed here since `stage`, and is now displaced."""
        with private_folder(self._stage_place(), make=False) as private:
            stage = private / _STAGE / "tree"
            late = merged(self._watch.take()) if self._watch else {}
            self._late |= late
            parent = self.real.parent if "" in self._units else None
            self._is_stage_unused = False
            confined(lambda: self._exchange(stage, todo), stage.parent, self.real, exchanges_in=parent)
            with suppress(OSError):
                self._rescue(stage, late, todo, keep)
            with suppress(OSError):  # `stranded` tries again.
                self._put_back(stage, todo)

    def _exchange(self, stage: Path, todo: Changes) -> None:
        for unit in self._units:
            if unit:
                with trees.opened(stage, parent_of(unit)) as new, trees.opened(self.real, parent_of(unit)) as old:
                    _swap(new, os.path.basename(unit), old, os.path.basename(unit))
            else:
                with trees.opened(stage.parent, "") as new, scoped(open_folder(self.real.parent)) as old:
                    _swap(new, stage.name, old, self.real.name)
        units = set(self._units)
        rest = sorted(name for name in todo.keys() - whole(todo) if not is_within(name, units))
        trees.copy_directories(self._tree, self.real, rest)
        trees.flush(self.real, {*rest, *map(parent_of, units)})
        if "" in units:
            trees.flush(self.real.parent, [""])

    def _rescue(self, displaced: Path, late: Changes, todo: Changes, keep: Callable[[Path, Changes], None]) -> None:
        """Lose nothing that was written between `stage` and `switch`, such as an excluded file."""
        units, replaced, lost = set(self._units), whole(todo), {}
        for name in whole(late):
            old, new = trees.about(displaced, name), trees.about(self.real, name)
            if old is None or not is_within(name, units) or (new is not None and os.path.samestat(old, new)):
                continue
            if is_within(name, replaced) or trees.is_directory(self.real, name):
                if not trees.is_excluded(self.patterns, name):
                    lost[name] = ChangeKind.CHANGED
            else:
                confined(partial(trees.move, displaced, self.real, name), displaced, self.real)
        if lost:
            keep(displaced, lost)

    def _put_back(self, displaced: Path, todo: Changes) -> list[str]:
        """Move displaced excluded entries into their directories, durably. Returns those that have no place."""
        exclude = self.config.exclude
        entries = trees.walk(displaced, "", exclude) if exclude else ()
        if not (names := [name for name, _ in entries if trees.is_excluded(exclude, name)]):
            return []
        places = {name: name for name in names}
        for old in {each for name in names for each in above(name) if todo.get(each) is ChangeKind.REMOVED}:
            if new := self._renamed(displaced, old, todo):
                places |= {name: new + name.removeprefix(old) for name in names if is_within(name, {old})}

        def move() -> Iterator[str]:
            for name, place in places.items():
                with suppress(OSError):  # Its directory is gone, or its name is taken.
                    if trees.is_excluded(exclude, place) and _move_back(displaced, name, self.real, place):
                        yield parent_of(place)

        if self.real.is_dir():
            trees.flush(self.real, confined(lambda: set(move()), displaced, self.real))
        return [name for name in names if trees.about(displaced, name) is not None]

    def _renamed(self, displaced: Path, old: str, todo: Changes) -> str:
        """The only added directory that has the same files as the removed directory `old`, or ""."""
        now_ns = time.time_ns()  # Sizes and times suffice, so no file is read.
        added = (name for name, kind in todo.items() if kind is ChangeKind.ADDED)
        equal = [
            name
            for name in added
            if trees.is_directory(self._tree, name)
            and trees.has_entries(self._tree / name, self.patterns)
            and all(
                trees.is_excluded(self.patterns, trees.joined(old, differing))
                for differing in trees.compare(displaced / old, self._tree / name, None, (), now_ns)
            )
        ]
        return equal[0] if len(equal) == 1 else ""

    @contextmanager
    def stranded(self) -> Iterator[tuple[Path, list[str]]]:
        """The displaced tree, and the excluded entries in it that cannot go back. The others are put back first."""
        if self._watch is None:  # After a restart, nothing has followed the links yet.
            self.real = real_path(self.place)
        place = self._stage_place()
        if self._is_stage_unused or place.is_symlink() or not trees.is_directory(place, f"{_STAGE}/tree"):
            yield place, []
            return
        with private_folder(place, make=False) as private:
            displaced = private / _STAGE / "tree"
            yield displaced, self._put_back(displaced, {})

    def clear_stage(self) -> None:
        """Remove the stage, or after `switch` what it has displaced. Save what is `stranded` first."""
        with SuppressGone():
            remove_private(self._stage_place(), _STAGE)
        self._is_stage_unused = False


def _move_back(displaced: Path, name: str, live: Path, place: str) -> bool:
    """Move `name` to `place`, and replace nothing. Returns False if a hard link to it is there already."""
    last = os.fsencode(os.path.basename(name))
    with trees.opened(displaced, parent_of(name)) as old, trees.opened(live, parent_of(place)) as new:
        if (there := trees.about(live, place)) and os.path.samestat(there, os.lstat(last, dir_fd=old)):
            os.unlink(last, dir_fd=old)  # Else it would come back after its program has deleted it.
            return False
        libc.call("renameat2", old, last, new, last, _NO_REPLACE)
    return True


def _swap(new: int, new_name: str, old: int, old_name: str) -> None:
    """Put one name in the place of another, and that one in its place. Either may be missing."""
    try:
        libc.call("renameat2", new, os.fsencode(new_name), old, os.fsencode(old_name), _EXCHANGE)
    except FileNotFoundError:
        try:
            os.rename(new_name, old_name, src_dir_fd=new, dst_dir_fd=old)
        except FileNotFoundError:
            with suppress(FileNotFoundError):
                os.rename(old_name, new_name, src_dir_fd=old, dst_dir_fd=new)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        try:  # This file system cannot exchange. It still replaces a file in one step.
            os.rename(new_name, old_name, src_dir_fd=new, dst_dir_fd=old)
        except OSError:
            spare = f"{_STAGE}-{time.time_ns()}"  # What is displaced keeps its name, by which `exclude` finds it.
            os.rename(new_name, spare, src_dir_fd=new, dst_dir_fd=new)
            os.rename(old_name, new_name, src_dir_fd=old, dst_dir_fd=new)
            os.rename(spare, old_name, src_dir_fd=new, dst_dir_fd=old)


def _mounted_below(real: Path) -> Iterator[str]:
    """The names below `real` that are mount points, or that any process has mounted elsewhere, as containers do.

    Such a mount would go on showing the old directory.
    """
    own = MountTable()
    yield from (_below(one.path, real) for one in own.entries if one.path.is_relative_to(real))
    if (location := own.location(real)) is None:
        return
    views: dict[tuple[str, int], Path] = {}  # A table lists what its process's root leads to.
    for process in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            folder = Path("/proc", process)
            views.setdefault((os.readlink(folder / "ns/mnt"), os.stat(folder / "root").st_ino), folder)
    for folder in views.values():
        with suppress(OSError):
            for one in MountTable(folder).entries:
                if one.mount.device == location.device and one.root.is_relative_to(location.inside):
                    yield _below(one.root, location.inside)


def _below(path: Path, top: Path) -> str:
    return "/".join(path.relative_to(top).parts)
