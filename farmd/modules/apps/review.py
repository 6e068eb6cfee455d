# SPDX-License-Identifier: Apache-2.0
"""Refuses a release whose files show that it will write where it may not. Otherwise a visitor would find that out.

Root reads these files, so no link is followed, and nothing in them is run.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

from farmd.base.files.upload_names import find_database
from farmd.base.findings.catalogue.application_data import DATABASE_IN_RELEASE, MEDIA_UNDECLARED
from farmd.config.app.values import AppConfig
from farmd.modules.apps import places

_USUAL_DATABASES = ("db.sqlite3", "*/db.sqlite3", "storage/production*.sqlite3", "database/database.sqlite")
"""Django's, Rails' and Laravel's. Any other may be a table to look things up in, which is never written."""
_SETTINGS = ("settings.py", "*/settings.py", "*/settings/*.py")
_MEDIA_ROOT = re.compile(
    r"""^MEDIA_ROOT *= *(?:str\(|os\.path\.join\()?BASE_DIR *[/,] *["']([\w-][\w/-]{0,200})["']\)? *(?:#.*)?$""",
    re.MULTILINE | re.ASCII,
)
_OTHER_STORAGE = re.compile(r"\bstorages\.|DEFAULT_FILE_STORAGE|cloudinary|minio")
_MOST_BYTES = 1 << 18


def review_release(app: AppConfig, source: Path) -> None:
    """Raise Refused if the release of `app` in `source` has its database, or does not declare Django's uploads."""
    source = source.resolve()
    databases = list(_plain_files(source, _USUAL_DATABASES))
    for place in (*app.disposable, *places.USUAL):
        folder = source / place
        if os.path.realpath(folder) == str(folder) and (database := find_database(folder)):
            databases.append(Path(database))
    names = sorted({str(path.relative_to(source)) for path in databases})
    if names := [name for name in names if not (places.is_of_tools(name) or places.is_in(name, app.mirrored))]:
        raise DATABASE_IN_RELEASE.error(application=app.name, names=names, data=places.example_data(names))
    declared = (*app.uploads, *app.mirrored, *app.disposable, *places.USUAL)
    for manager in _plain_files(source, ("manage.py", "*/manage.py")):
        folders = [str((manager.parent / name).relative_to(source)) for name in _media_roots(manager.parent)]
        # BASE_DIR may be elsewhere.
        last_names = {os.path.basename(folder) for folder in (*app.uploads, *app.mirrored, *app.disposable)}
        if folders and not any(places.is_in(name, declared) or Path(name).name in last_names for name in folders):
            raise MEDIA_UNDECLARED.error(application=app.name, folder=folders[0])


def brought_data(app: AppConfig, source: Path) -> list[str]:
    """Return the names in the folder `source` that hold data for the mirror of `app`. A link holds none."""
    source, names = source.resolve(), []
    for name in places.with_journals(app.mirrored):
        path = source / name
        if os.path.realpath(path) != str(path):
            continue
        # An empty folder is in git by a hidden file, such as Rails' storage/.keep.
        files = (file for _, _, files in os.walk(path) for file in files if not file.startswith("."))
        if (path.is_file() and path.stat().st_size) or any(files):
            names.append(name)
    return names


def _media_roots(project: Path) -> list[str]:
    """Return each `MEDIA_ROOT` below `BASE_DIR` of the Django `project`, unless its uploads go elsewhere."""
    roots = []
    for path in _plain_files(project, _SETTINGS):
        with path.open(errors="replace") as file:
            text = file.read(_MOST_BYTES)
        if _OTHER_STORAGE.search(text):
            return []
        roots += _MEDIA_ROOT.findall(text)
    return roots


def _plain_files(folder: Path, patterns: tuple[str, ...]) -> Iterator[Path]:
    for pattern in patterns:
        for path in sorted(folder.glob(pattern)):
            if os.path.realpath(path) == str(path) and path.is_file():
                yield path
