# SPDX-License-Identifier: Apache-2.0
"""Builds a version's changes beside the directory that programs use, and puts them in place. Raises OSError.

No file in that directory is ever written: names are exchanged with those of the *stage*. The stage then holds what was
displaced. That may include excluded entries and what programs have written, of which no other copy exists.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import groupby
from pathlib import Path

from farmd.base import libc
from farmd.base.files.handles import scoped
from farmd.base.files.links import open_folder, private_folder
from farmd.files.copying.beneath import SuppressGone, remove_private
from farmd.files.shared_paths import in_use, trees
from farmd.files.shared_paths.changes import (
    ChangeKind,
    Changes,
    above,
    directories_of,
    in_safe_order,
    inverted,
    is_within,
    parent_of,
    whole,
)
from farmd.files.shared_paths.comparing import compare
from farmd.files.shared_paths.live import LiveDirectory
from farmd.files.shared_paths.sandbox import confined
from farmd.files.shared_paths.trees import STAGE
from farmd.files.shared_paths.version_store.extracting import TreeExtractor
from farmd.files.shared_paths.version_store.manifest import Manifest

_TREE = f"{STAGE}/tree"
_PREVIEW = f"{STAGE}/preview"
_NO_REPLACE = 1


class VersionStage:
    """The stage of one shared path. Only the holder of the node's lock may use it."""

    def __init__(self, live: LiveDirectory) -> None:
        self._live = live
        self._todo: Changes = {}
        self._units: list[str] = []
        """The names to exchange, in order."""
        self._exchanged: list[str] = []
        self._linked: dict[str, int] = {}
        """The inodes of the unchanged files that `build` has linked. They outlast the switch in the directory."""
        self._is_unused = False
        """This process has built the stage and not switched, so it holds only copies and links."""

    def _stage_folder(self) -> Path:
        """Return the path of the stage's folder: beside the live directory, or in it if that is a mount point.

        Only a rename within one mount is atomic.
        """
        real = self._live.real
        return real / STAGE if self._live.mount() == str(real) else real.with_name(f"{STAGE}-{real.name}"[:200])

    # -- before the switch ------------------------------------------------------------------------------------------

    def build(self, todo: Changes, files: TreeExtractor, *, has_clients: bool = True) -> int:
        """Write the changes `todo` durably into the stage by `files`, and return how many renames `switch` will take.

        With `has_clients`, unchanged files are hard-linked in if one rename can then switch all. Raises OSError if the
        version would remove a mount point, and FarmError.
        """
        real = self._live.real
        replaced = whole(todo)
        for name in in_use.mount_points(real):
            if is_within(name, replaced):
                raise OSError(errno.EBUSY, "the version would remove this mount point", str(real / name))
        self._todo = todo
        self._exchanged = []
        linked = self._exchangeable() if has_clients and len(replaced) > 1 else []
        with private_folder(self._stage_folder()) as private:
            self._is_unused = True
            stage = private / _TREE
            stage.mkdir(0o700, parents=True)
            trees.copy_directories(real, stage, directories_of(todo))
            files.give_permissions(stage, todo.keys() - replaced)
            confined(partial(files.extract, stage, replaced), stage)
            if linked:
                confined(partial(self._link_unchanged, stage, linked), stage, real)
            self._units = linked[:1] or in_safe_order(todo, dict(self._link_targets(stage, replaced)))
            trees.flush(stage, trees.covered(stage, todo))
        return len(self._units)

    def _exchangeable(self) -> list[str]:
        """Return the directories to replace in a single rename: the one that holds all changes, and those below it.

        Return [] if one of them has an unchanged subdirectory, or if the exchange would harm a running program.
        """
        real = self._live.real
        replaced = whole(self._todo)
        top = {os.path.commonpath(list(replaced))}
        folders = [name for name in directories_of(self._todo) if is_within(name, top)]
        changed = replaced.union(folders)
        for folder in folders:
            with trees.opened(real, folder) as fd, os.scandir(fd) as entries:
                inner = (trees.joined(folder, entry.name) for entry in entries if entry.is_dir(follow_symlinks=False))
                if not changed.issuperset(inner):
                    return []
        return [] if any(is_within(name, top) for name in in_use.names_in_use(real)) else folders

    def _link_unchanged(self, stage: Path, folders: Iterable[str]) -> None:
        """Hard-link the unchanged files of `folders` from the live directory into `stage`."""
        replaced = whole(self._todo)
        for folder in folders:
            with trees.opened(self._live.real, folder) as old, trees.opened(stage, folder) as new:
                for last in os.listdir(old):
                    name = trees.joined(folder, last)
                    if name not in replaced and not trees.is_directory(self._live.real, name):
                        with suppress(FileNotFoundError):
                            os.link(last, last, src_dir_fd=old, dst_dir_fd=new, follow_symlinks=False)
                            self._linked[name] = os.lstat(last, dir_fd=new).st_ino

    def _link_targets(self, stage: Path, names: Iterable[str]) -> Iterator[tuple[str, str]]:
        """Yield the symbolic links among the staged `names`, each with the name that it leads to."""
        place = self._live.place
        for name in names:
            with suppress(OSError):
                yield name, os.path.relpath(os.path.join(place, parent_of(name), os.readlink(f"{stage}/{name}")), place)

    def preview(self) -> list[tuple[Path, Path]]:
        """Build a preview of the shared path as it will be after `switch`, and return its bind mounts as (source,
        target).

        Excluded entries are included. The directories on the way to the changes are made anew in the stage. Their files
        are hard links, their directories mounts.
        """
        real = self._live.real
        place = self._stage_folder()
        folders = directories_of(self._todo)
        replaced = whole(self._todo)
        made = {*folders, STAGE}
        mounts = []
        with private_folder(place, make=False) as private:
            (preview := private / _PREVIEW).mkdir(0o700)
            trees.copy_directories(private / _TREE, preview, folders)
            for folder in folders:
                for is_new, source, path in ((False, real, real), (True, private / _TREE, place / _TREE)):
                    with trees.opened(source, folder) as old, trees.opened(preview, folder) as new:
                        for last in os.listdir(old):
                            name = trees.joined(folder, last)
                            if (
                                name not in made
                                and (name in replaced) == is_new
                                and _link_or_make_mount_point(old, new, last)
                            ):
                                mounts.append((path / name, place / _PREVIEW / name))
        return [*mounts, (place / _PREVIEW, real)]

    # -- the switch -------------------------------------------------------------------------------------------------

    def switch(self, files: TreeExtractor) -> None:
        """Exchange the staged names with those in the live directory, durably, and put excluded entries back.

        `files` is the extractor of the new version, which sets the permissions of the directories that stay.
        """
        real = self._live.real
        units = set(self._units)
        with private_folder(self._stage_folder(), make=False) as private:
            stage = private / _TREE
            late = self._live.expect_switch(units)
            self._is_unused = False
            self._exchange(stage, self._units)
            rest = sorted(name for name in self._todo.keys() - whole(self._todo) if not is_within(name, units))
            files.give_permissions(real, rest)
            trees.flush(real, rest)
            with suppress(OSError):  # `unsaved` finds what is left.
                self._rescue(stage, late)
            with suppress(OSError):  # `stranded` tries again.
                self._put_back(stage, partial(self._renamed, stage, self._todo, files.version))

    def switch_back(self, old: Manifest) -> None:
        """Undo the renames of `switch`. That needs no room, and brings the very inodes back.

        `old` is the version from before the switch, by which excluded entries follow a renamed directory.
        """
        with private_folder(self._stage_folder(), make=False) as private:
            stage = private / _TREE
            self._exchange(stage, self._exchanged[::-1])
            self._put_back(stage, partial(self._renamed, stage, inverted(self._todo), old))

    def _exchange(self, stage: Path, units: list[str]) -> None:
        """Exchange the names `units` between `stage` and the live directory, in order and durably."""
        real = self._live.real
        self._exchanged = []

        def exchange_root() -> None:
            """Exchange the whole live directory with the stage in one rename."""
            with trees.opened(stage.parent, "") as new, scoped(open_folder(real.parent)) as old:
                trees.swap(new, stage.name, old, real.name)
            self._exchanged.append("")
            trees.flush(real.parent, [""])

        def exchange_names() -> None:
            for folder, names in groupby(units, parent_of):
                with trees.opened(stage, folder) as new, trees.opened(real, folder) as old:
                    for name in names:
                        trees.swap(new, os.path.basename(name), old, os.path.basename(name))
                        self._exchanged.append(name)
            trees.flush(real, set(map(parent_of, units)))

        if units == [""]:
            confined(exchange_root, stage.parent, real, exchanges_in=real.parent)
        else:
            confined(exchange_names, stage, real)

    # -- what it has displaced --------------------------------------------------------------------------------------

    def outdated_mounts(self) -> set[str]:
        """Return the names of which a program still has an earlier version mounted."""
        return in_use.outdated_mounts(self._live.real, self._stage_folder() / _TREE)

    def _rescue(self, displaced: Path, late: Changes) -> None:
        """Move the `late` changes, made between `build` and `switch`, from `displaced` back to the live directory.

        Names that the version has replaced stay displaced.
        """
        real = self._live.real
        units = set(self._units)
        replaced = whole(self._todo)
        for name in whole(late):
            old = trees.lstat_or_none(displaced, name)
            new = trees.lstat_or_none(real, name)
            if old is None or not is_within(name, units) or (new is not None and os.path.samestat(old, new)):
                continue
            if not (is_within(name, replaced) or trees.is_directory(real, name)):
                confined(partial(trees.move, displaced, real, name), displaced, real)

    def _put_back(self, displaced: Path, renamed: Callable[[str], str] = lambda _: "") -> list[str]:
        """Move the excluded entries in `displaced` back into the live directory. Return those that have no place.

        `renamed` gives a directory's new name, or "".
        """
        real = self._live.real
        exclude = self._live.kept_patterns
        entries = trees.walk(displaced, "", exclude)
        if not (names := [name for name, _ in entries if trees.is_excluded(exclude, name)]):
            return []
        places = {name: name for name in names}
        for old in {parent for name in names for parent in above(name)}:
            if new := renamed(old):
                places |= {name: new + name.removeprefix(old) for name in names if is_within(name, {old})}

        def move() -> Iterator[str]:
            """Move each excluded entry back, and yield the directories that have got one."""
            for name, place in places.items():
                with suppress(OSError):  # Its directory is gone, or its name is taken.
                    if trees.is_excluded(exclude, place) and _move_back(displaced, name, real, place):
                        yield parent_of(place)

        if real.is_dir():
            trees.flush(real, confined(lambda: set(move()), displaced, real))
        return [name for name in names if trees.lstat_or_none(displaced, name) is not None]

    def _renamed(self, displaced: Path, done: Changes, version: Manifest, old: str) -> str:
        """Return the new name of the removed directory `old`: the only added one with the same files, or "".

        `done` are the changes that led to `version`, and the tree `displaced` still has `old`.
        """
        if done.get(old) is not ChangeKind.REMOVED:
            return ""
        now_ns = time.time_ns()  # Sizes and times suffice, so no file is read.
        equal = []
        for name in (name for name, kind in done.items() if kind is ChangeKind.ADDED):
            if (added := version.entry(name)) is not None and version.listing(added):
                differing = compare(Manifest(version.packs, added), displaced / old, None, (), now_ns)
                if all(
                    trees.is_excluded(self._live.patterns, trees.joined(old, changed_name))
                    for changed_name in differing
                ):
                    equal.append(name)
        return equal[0] if len(equal) == 1 else ""

    @contextmanager
    def displaced(self) -> Iterator[Path | None]:
        """Yield the path of the tree that a switch may have displaced, or None if there is none.

        The path is for `stranded` and `unsaved`.
        """
        self._live.follow_links()
        place = self._stage_folder()
        if self._is_unused or place.is_symlink() or not trees.is_directory(place, _TREE):
            yield None
            return
        with private_folder(place, make=False) as private:
            yield private / _TREE

    def stranded(self, displaced: Path) -> list[str]:
        """Put the excluded entries in `displaced` back, and return the names of those that have no place any more."""
        return self._put_back(displaced)

    def unsaved(self, displaced: Path, versions: Sequence[Manifest], copies: Sequence[Path]) -> list[str]:
        """Return the `displaced` files and links that are not in `versions`, in the trees `copies`, or still in use.

        Sizes and times decide, since any write changes a file's time. Excluded entries do not count.
        """
        patterns = self._live.patterns
        now_ns = time.time_ns()
        suspects = {"": ChangeKind.CHANGED}
        for version in versions:
            differences = compare(version, displaced, suspects, patterns, now_ns)
            suspects = {
                name: kind for name, kind in differences.items() if kind in (ChangeKind.ADDED, ChangeKind.CHANGED)
            }
        unsaved = []
        for name in trees.covered(displaced, suspects, patterns):
            file = trees.lstat_or_none(displaced, name)
            if file is None or not (stat.S_ISREG(file.st_mode) or stat.S_ISLNK(file.st_mode)):
                continue
            live = trees.lstat_or_none(self._live.real, name)
            if self._linked.get(name) == file.st_ino or (live is not None and os.path.samestat(file, live)):
                continue
            if not any(_has_copy(folder, displaced, name, file) for folder in copies):
                unsaved.append(name)
        return unsaved

    def clear(self) -> None:
        """Remove the stage, or after `switch` what it has displaced. Save what is `stranded` or `unsaved` first."""
        with SuppressGone():
            remove_private(self._stage_folder(), STAGE)
        self._is_unused = False
        self._linked = {}


def _has_copy(folder: Path, root: Path, name: str, file: os.stat_result) -> bool:
    copy = trees.lstat_or_none(folder, name)
    if copy is None or (copy.st_mode, copy.st_size) != (file.st_mode, file.st_size):
        return False
    if stat.S_ISLNK(file.st_mode):
        return os.readlink(folder / name) == os.readlink(root / name)
    return copy.st_mtime_ns == file.st_mtime_ns


def _link_or_make_mount_point(old: int, new: int, name: str) -> bool:
    """Hard-link `name` from the open directory `old` into `new`, and return False.

    If it cannot be linked, create a mount point for it in `new`, and return True.
    """
    try:
        os.link(name, name, src_dir_fd=old, dst_dir_fd=new, follow_symlinks=False)
    except FileNotFoundError:
        pass
    except OSError:
        make = os.mkdir if stat.S_ISDIR(os.lstat(name, dir_fd=old).st_mode) else os.mknod
        make(name, dir_fd=new)
        return True
    return False


def _move_back(displaced: Path, name: str, live: Path, place: str) -> bool:
    """Move `name` from `displaced` to `place` in `live`, replacing nothing.

    Return False if a hard link to it is there already.
    """
    last = os.fsencode(os.path.basename(name))
    with trees.opened(displaced, parent_of(name)) as old, trees.opened(live, parent_of(place)) as new:
        if (existing := trees.lstat_or_none(live, place)) and os.path.samestat(existing, os.lstat(last, dir_fd=old)):
            os.unlink(last, dir_fd=old)  # Else it would come back after its program has deleted it.
            return False
        libc.call("renameat2", old, last, new, last, _NO_REPLACE)
    return True
