# SPDX-License-Identifier: Apache-2.0
"""Lets a process of an application write only where its data is protected or disposable. Raises OSError.

It runs in the launcher, as the application's user, and can only give rights up. So root acts on no declared path.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from farmd.config.app.values import AppConfig
from farmd.host.landlock import restrict_writes
from farmd.modules.apps import places


def confine(app: AppConfig, release: Path) -> None:
    """Take from this process the right to write into the folder `release` and the home, except where `app` may."""
    release = release.resolve()
    uploads = [release.with_name("uploads")] if app.uploads else []
    data = [release.with_name("data")] if app.data else []
    restrict_writes([*_all_but(release.parent), *uploads, *data, *_disposable_paths(app, release)])


def _disposable_paths(app: AppConfig, release: Path) -> Iterator[Path]:
    """Yield the disposable folders of `app`. Missing ones are made, because a rule needs an inode."""
    wanted = list(app.disposable)
    for sign, folders in places.USUAL_BY_SIGN.items():
        if places.path_of(sign, release).exists():
            wanted += folders
    for place in dict.fromkeys((*app.disposable, *places.USUAL)):
        path = places.path_of(place, release)
        if Path(os.path.realpath(path)) != path:  # A link would open the folder that it leads to.
            continue
        if place in wanted:
            with suppress(FileExistsError, NotADirectoryError):
                path.mkdir(parents=True)
        if path.exists():
            yield path


def _all_but(folder: Path) -> Iterator[Path]:
    """Yield the directories that hold everything outside `folder`. There the unit's own settings decide."""
    way = (folder, *folder.parents)
    for parent in folder.parents:
        for entry in parent.iterdir():
            # A bind mount shows a directory of the way under a second name, and a rule would hold for both.
            if not entry.is_symlink() and os.path.isdir(entry) and not any(map(entry.samefile, way)):
                yield entry
