# SPDX-License-Identifier: Apache-2.0
"""Takes what a running application has written from one build to the next. Raises OSError.

`old` and `new` are the release folders of two builds, each with its home beside it.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from farmd.config.app.values import HOME
from farmd.files.shared_paths import trees
from farmd.files.shared_paths.changes import above, parent_of
from farmd.modules.apps import places

_DEPTH = 2
"""So far below a disposable folder, untouched ones are looked for. Laravel has its sessions beside its built views."""
_MOST_FOLDERS = 200


def untouched(release: Path, disposable: Iterable[str], since_ns: int) -> tuple[str, ...]:
    """Return the largest folders in `disposable` that the build at `release` has not changed `since_ns`.

    What is in the others may be compiled from the release, and must not meet another.
    """

    def search(place: str, depth: int) -> Iterator[str]:
        root, name = _split(place, release)
        if (status := trees.lstat_or_none(root, name)) is None:
            yield place
        elif trees.is_directory(root, name) and (root / name).resolve() == root.resolve() / name:
            below = (entry.stat(follow_symlinks=False) for _, entry in trees.walk(root, name))
            if status.st_mtime_ns < since_ns and all(inner.st_mtime_ns < since_ns for inner in below):
                yield place
            elif depth:
                for last in sorted(os.listdir(root / name)):
                    yield from search(f"{place}/{last}", depth - 1)

    return tuple(folder for place in disposable for folder in search(place, _DEPTH))[:_MOST_FOLDERS]


def carry_disposable(old: Path, new: Path, of_old: Sequence[str] | None, of_new: Sequence[str] | None) -> None:
    """Exchange the folders that are `untouched` in both builds, so logs and sessions go on. None stands for all."""
    both = {*(of_old or ()), *(of_new or ())}
    for untouched_folders in (folders for folders in (of_old, of_new) if folders is not None):
        both = {place for place in both if places.is_in(place, untouched_folders)}
    for place in (place for place in both if not places.is_in(place, both - {place})):
        (old_root, name), (new_root, _) = _split(place, old), _split(place, new)
        if trees.is_directory(old_root, name):
            with suppress(OSError):  # The new build lacks the folder above it.
                trees.exchange(old_root, name, new_root, name)


def link_files(old: Path, new: Path, files: Iterable[str]) -> list[str]:
    """Give `new` hard links to the `files` of `old`. Return those for which it has no place."""
    unlinked = []
    for place in files:
        (old_root, name), (new_root, _) = _split(place, old), _split(place, new)
        try:
            missing = [folder for folder in sorted(above(name)) if not trees.is_directory(new_root, folder)]
            trees.copy_directories(old_root, new_root, missing)
            if trees.is_directory(new_root, name):
                raise IsADirectoryError(name)
            trees.remove(new_root, name)
            with trees.opened(old_root, parent_of(name)) as source, trees.opened(new_root, parent_of(name)) as target:
                last = os.path.basename(name)
                os.link(last, last, src_dir_fd=source, dst_dir_fd=target, follow_symlinks=False)
        except OSError:
            unlinked.append(place)
    return unlinked


def carry_upload_links(old: Path, new: Path, names: Iterable[str]) -> None:
    """Give `new` the links to upload folders that `old` has at `names`. An earlier release must find the same files."""
    for name in names:
        with suppress(OSError), trees.opened(old, parent_of(name)) as source, trees.opened(new, parent_of(name)) as to:
            last = os.path.basename(name)
            target = os.readlink(last, dir_fd=source)
            trees.remove(new, name)  # The launcher has moved those files to the uploads.
            os.symlink(target, last, dir_fd=to)
            owner = os.fstat(to)
            os.chown(last, owner.st_uid, owner.st_gid, dir_fd=to, follow_symlinks=False)


def _split(place: str, release: Path) -> tuple[Path, str]:
    """Return the release folder or the home in which `place` lies, and its name there."""
    if places.is_in(place, [HOME]):
        return places.path_of(HOME, release), place.removeprefix(HOME).lstrip("/")
    return release, place
