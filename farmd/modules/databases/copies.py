# SPDX-License-Identifier: Apache-2.0
"""Keeps copies of an application's data on their mirror, and brings them back. Methods raise FarmError and OSError."""

from __future__ import annotations

import os
import pwd
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Protocol

from farmd.base.errors import NotFound
from farmd.base.files.upload_names import has_sqlite_header, may_be_database
from farmd.base.findings.catalogue.application_data import DATA_HAVE_MOVED
from farmd.base.findings.catalogue.migrations import NO_ROOM_FOR_COPY
from farmd.base.findings.catalogue.provisions import DATABASE_REFUSES, NO_SUCH_DATABASE
from farmd.base.phrases import in_bytes
from farmd.model.databases import incoming_name
from farmd.modules.apps import layout
from farmd.modules.apps.data_links import is_mounted_writable
from farmd.modules.databases.sql_server import SqlServer

_SPARE_BYTES = 64 << 20


class DataCopies(Protocol):
    """The data of one application in one place. A `copy` is a name such as `before_270108120000`."""

    def keep(self, copy: str) -> None:
        """Make `copy`, in place of one that an interrupted call has left."""

    def restore(self, copy: str) -> None:
        """Make the data equal to `copy`, which stays."""

    def put_back(self, copy: str) -> None:
        """Do as `restore` with the newest `copy`, which may be used up. A repeated call does no harm."""

    def discard(self, copy: str) -> None:
        """Delete `copy`, if it exists."""


class SqlCopies:
    """Each copy is a database beside its original."""

    def __init__(self, application: str, server: SqlServer, names: tuple[str, ...]) -> None:
        self._application, self._server, self._names = application, server, names

    def keep(self, copy: str) -> None:
        """Refuse first if the disk would run full: that would end the server for all its applications."""
        _require_room(self._application, *self._server.room_for_copy())
        for name in self._names:
            self._server.copy(name, f"{name}_{copy}")

    def restore(self, copy: str) -> None:
        """Replace each database. One that the application has got since the copy stays."""
        main, *more = self._names
        self._server.copy(f"{main}_{copy}", main)
        for name in more:
            with suppress(NotFound):
                self._server.copy(f"{name}_{copy}", name)

    def put_back(self, copy: str) -> None:
        """Let each of its databases take the place of the original."""
        for name in self._names:
            self._server.put_back(f"{name}_{copy}", name)

    def discard(self, copy: str) -> None:
        """Drop its databases, or what they have replaced."""
        for name in self._names:
            self._server.drop(f"{name}_{copy}")
            self._server.drop(incoming_name(name))


class SqliteCopies:
    """Each copy is a folder in the mirror. The application owns that, so its user does the work."""

    def __init__(self, application: str, data: str) -> None:
        self._application, self._data = application, data
        self._top = layout.data_folder(application)
        if not is_mounted_writable(self._top):
            raise DATA_HAVE_MOVED.error(application=application, me="this node")

    def keep(self, copy: str) -> None:
        """Copy each database with all that its journal has committed."""
        self.discard(copy)
        with self._as_owner():
            names = sqlite_files(self._top, self._data)
            _require_room(self._application, sum((self._top / name).stat().st_size for name in names), self._top)
            (folder := layout.data_copies(self._application) / copy).mkdir(parents=True)
            for name in names:
                _copy_sqlite(self._top / name, folder / name)

    def restore(self, copy: str) -> None:
        """Overwrite each database in one transaction. Other files stay as they are."""
        with self._as_owner():
            if not (folder := layout.data_copies(self._application) / copy).is_dir():
                raise NO_SUCH_DATABASE.error(application=self._application, what=f"copy {copy}")
            for name in sqlite_files(folder, self._data):
                _copy_sqlite(folder / name, self._top / name)

    put_back = restore

    def discard(self, copy: str) -> None:
        """Delete its folder."""
        with self._as_owner():
            shutil.rmtree(layout.data_copies(self._application) / copy, ignore_errors=True)

    @contextmanager
    def _as_owner(self) -> Iterator[None]:
        user = pwd.getpwnam(layout.user(self._application))
        os.setgroups([])
        os.setegid(user.pw_gid)
        os.seteuid(user.pw_uid)
        try:
            yield
        except sqlite3.Error as error:
            raise DATABASE_REFUSES.error(product="SQLite", cause=str(error)) from error
        finally:
            os.seteuid(0)
            os.setegid(0)


def sqlite_files(top: Path, data: str) -> list[str]:
    """Return the databases of SQLite at or below `data` in the folder `top`, whatever they are called."""
    found = [top / data, *(Path(folder, name) for folder, _, names in os.walk(top / data) for name in names)]
    return sorted(str(path.relative_to(top)) for path in found if _is_sqlite(path))


def _is_sqlite(path: Path) -> bool:
    return path.is_file() and may_be_database(path.name, path.stat()) and has_sqlite_header(path)


def _copy_sqlite(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(target)) as new:
        old.backup(new)


def _require_room(application: str, needed: int, folder: Path) -> None:
    if (free := shutil.disk_usage(folder).free) < needed + _SPARE_BYTES:
        sizes = {"needed": in_bytes(needed + _SPARE_BYTES), "free": in_bytes(free)}
        raise NO_ROOM_FOR_COPY.error(application=application, folder=folder, **sizes)
