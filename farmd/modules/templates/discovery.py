# SPDX-License-Identifier: Apache-2.0
"""Discovers a service's settings and data folders for `module add`, and words notes on what stays uncertain."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.phrases import listed
from farmd.host import containers, datafolders, writes


def outermost(folders: Sequence[str]) -> list[str]:
    """Return `folders` in order and without duplicates, with each nested folder replaced by its outermost parent."""
    real = {folder: Path(os.path.realpath(folder)) for folder in folders}
    tops = sorted(real, key=lambda folder: len(real[folder].parts))
    return list(
        dict.fromkeys(next(top for top in tops if real[folder].is_relative_to(real[top])) for folder in folders)
    )


def settings_to_mirror(
    unit: str, uid: int, places: Sequence[str], directories: Sequence[str], notes: list[str]
) -> list[str]:
    """Return the settings folders at or right below `places` that `uid`, the user of the service `unit`, owns.

    Such a service rewrites its settings, as Redis and OpenLDAP do. Folders that overlap the mirrored `directories` are
    left out, and for `uid` 0 the result is empty. A note on whether each place is mirrored is appended to `notes`.
    """
    places = [place for place in outermost(places) if not _is_inside(place, directories)]
    owned = [folder for place in places for folder in _owned_folders(Path(place), uid)] if uid else []
    owned = [folder for folder in owned if not _overlaps(folder, directories)]
    notes += [f"{folder} is mirrored too, because {unit} can change its own settings" for folder in owned]
    if others := [place for place in places if place not in owned]:
        notes.append(
            f"the settings in {listed(others)} are compared, but not mirrored. Keep them the same on both nodes, "
            "or add --directory for a folder"
        )
    return owned


def _owned_folders(place: Path, uid: int) -> list[str]:
    """Return `place` if the user `uid` owns that folder, else its direct subfolders that the user owns."""
    with suppress(OSError):
        candidates = [place] if place.stat().st_uid == uid else sorted(place.iterdir())
        return [
            str(path) for path in candidates if not path.is_symlink() and path.is_dir() and path.stat().st_uid == uid
        ]
    return []


async def written_folders(cgroup: str, directories: Sequence[str], local: Sequence[str]) -> list[str] | None:
    """Return the folders outside `directories` in which `cgroup` has a file open for writing; None if unknown.

    Paths that match `local` are meant to stay on one server, and are left out.
    """
    scope = writes.WriteScope([cgroup], list(directories), [*local, *writes.ALWAYS_LOCAL])
    with suppress(FarmError, TimeoutError):
        if cgroup:
            return sorted({os.path.dirname(path) for path, _ in await writes.ask_open_files(scope)})
    return None


def data_notes(
    unit: str, directories: Sequence[str], written: Sequence[str] | None, packaged: Iterable[str]
) -> list[str]:
    """Return warnings about the mirrored `directories`: they are in memory, or the unit may keep data elsewhere.

    `written` is the result of `written_folders`, and `packaged` are the data folders of the unit's package.
    """
    notes = [
        f"WARNING: {folder} is on a memory file system, so each node loses its replica when it reboots"
        for folder in filter(datafolders.is_in_memory, directories)
    ]
    if written is None:
        notes.append(f"farmd could not find out which files {unit} writes. `farmctl status` will name unmirrored ones")
    step = "If it needs those files after a failover, add --directory; else list them in the module's `local`"
    notes += [f"{unit} also writes in {folder}, which is not mirrored. {step}" for folder in written or ()]
    if unsure := [folder for folder in packaged if not _overlaps(folder, [*directories, *(written or ())])]:
        notes.append(
            f"farmd could not find out whether {unit} keeps data in {listed(unsure)}, which its package brings. "
            "If it does, add --directory"
        )
    return notes


async def container_notes(unit: str, directories: Sequence[str], ports: Sequence[str]) -> list[str]:
    """Return warnings about where the containers of `unit` keep data that the mirrored `directories` would miss.

    `ports` are the module's ports, which help to find its containers. Raises Refused if a container has a writable
    mount outside `directories`, or a restart policy.
    """
    owner = containers.ContainerOwner([unit], list(directories), [], list(ports))
    survey = await containers.require_fit_containers(owner)
    notes = []
    if survey.doubt:
        notes.append(f"WARNING: farmd cannot tell where the containers of {unit} keep their data: {survey.doubt}")
    if survey.layer_files:
        notes.append(
            f"WARNING: {unit} has written {listed([place.describe() for place in survey.layer_files])}, which has no "
            f"volume. A failover starts without these files: mount a folder below {directories[0]} there"
        )
    return notes


def _is_inside(path: str, folders: Iterable[str]) -> bool:
    """Return whether `path` is one of `folders` or lies below one, with symbolic links resolved."""
    return any(Path(os.path.realpath(path)).is_relative_to(os.path.realpath(folder)) for folder in folders)


def _overlaps(path: str, folders: Sequence[str]) -> bool:
    return _is_inside(path, folders) or any(_is_inside(folder, [path]) for folder in folders)
