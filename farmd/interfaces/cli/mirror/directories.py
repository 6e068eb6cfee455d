# SPDX-License-Identifier: Apache-2.0
"""Reads the options `--directory [NAME=]PATH` and `--exclude [NAME:]PATTERN` of `farmctl mirror create`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from farmd.base.errors import reason
from farmd.base.files import btrfs
from farmd.base.files.handles import scoped
from farmd.base.files.links import open_folder, real_path
from farmd.base.findings.catalogue.usage import DIRECTORY_NAMED_TWICE, DIRECTORY_NOT_REACHED, NO_DIRECTORY_TO_MIRROR
from farmd.config.mirror.reader import Directory, with_default_names


def parse_directories(words: list[str], exclude: list[str], image_bytes: int) -> tuple[Directory, ...]:
    """Return a new mirror's directories, from the `[NAME=]PATH` options `words` and the `[NAME:]PATTERN`s in `exclude`.

    Each path is resolved, and its identity recorded. `image_bytes` is the size of the first directory's image; 0 for
    none. Raises NotFound or BadRequest if a path is no directory, cannot be reached, or is named twice.
    """
    from farmd.mirror.datapath.directory_identity import label

    parsed: list[Directory] = []
    for word in words:
        given_name, _, rest = word.rpartition("=") if not Path(word).is_dir() else ("", "", word)
        path = Path(rest)
        if not path.is_dir():
            raise NO_DIRECTORY_TO_MIRROR.error(path=rest)
        try:
            path = real_path(path)
            with scoped(open_folder(path)) as fd:
                identity = label(fd)
        except OSError as error:
            raise DIRECTORY_NOT_REACHED.error(path=str(error.filename), cause=reason(error)) from error
        is_mount_point = btrfs.is_mount_point(path)
        parsed.append(
            Directory(
                str(path),
                given_name,
                image_bytes=0 if parsed else image_bytes,
                own_mount=is_mount_point,
                created_with=identity,
            )
        )
    directories = with_default_names(tuple(parsed))
    _refuse_duplicates(directories)
    names = [
        directory.name or Path(directory.path).name for directory in parsed
    ]  # `with_default_names` drops the name of an only directory
    return tuple(
        replace(directory, exclude=_patterns_of(name, exclude, names))
        for directory, name in zip(directories, names, strict=True)
    )


def _refuse_duplicates(directories: tuple[Directory, ...]) -> None:
    """Raise BadRequest if two paths lead to the same directory, for instance by a bind mount."""
    path_by_inode: dict[tuple[int, int], str] = {}
    for directory in directories:
        st = Path(directory.path).stat()
        if (other := path_by_inode.setdefault((st.st_dev, st.st_ino), directory.path)) != directory.path:
            raise DIRECTORY_NAMED_TWICE.error(path=directory.path, other=other)


def _patterns_of(name: str, exclude: list[str], names: list[str]) -> tuple[str, ...]:
    """Return the `exclude` patterns for the directory `name`, without their `name:` prefix.

    `names` has all directories of the mirror. A pattern that is prefixed with none of them applies to each.
    """
    parts = [pattern.partition(":") for pattern in exclude]
    return tuple(
        rest if before in names and colon else before + colon + rest
        for before, colon, rest in parts
        if before not in names or not colon or before == name
    )
