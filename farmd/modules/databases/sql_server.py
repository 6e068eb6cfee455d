# SPDX-License-Identifier: Apache-2.0
"""What farmd needs of an SQL server. The names that it is given are checked: letters, digits, `_` and `-`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from pathlib import Path

from farmd.base.findings.catalogue.provisions import DATABASE_NOT_ADOPTED, DATABASE_REFUSES, DATABASE_TAKEN
from farmd.base.privacy import private
from farmd.base.programs import CommandEnd
from farmd.model.databases import reader_of, users_of
from farmd.modules.databases.job import DatabaseJob


class SqlServer(ABC):
    """The server on this node, as its administrator sees it, for one application. Methods raise FarmError."""

    def __init__(self, job: DatabaseJob) -> None:
        self._job = job
        self._names = job.database.names
        self._users = users_of(job.application)
        self._reader = reader_of(job.application)

    @abstractmethod
    def start(self) -> list[str]:
        """Start the server as its package has set it up, and return the options that its module should add."""

    @abstractmethod
    def check(self) -> None:
        """Raise Refused if the application would get what belongs to somebody else, or cannot get what it wants."""

    @abstractmethod
    def provide(self) -> list[str]:
        """Make the missing databases and both users, and let the job's login in. Return the databases that are new."""

    @abstractmethod
    def lock(self, users: Sequence[str]) -> None:
        """Refuse new connections of `users`."""

    @abstractmethod
    def make_incoming(self, name: str) -> None:
        """Make the empty database that is to take the place of `name`."""

    @abstractmethod
    def move(self, source: str, target: str) -> None:
        """Make `target` what `source` is. If there is no `source`, that has happened already."""

    @abstractmethod
    def copy(self, source: str, target: str) -> None:
        """Make `target` a copy of `source`, with its owner and grants. The connections to both may be ended."""

    def put_back(self, copy: str, name: str) -> None:
        """Make `name` what `copy` is, quickly. Afterwards `copy` may be gone, and `incoming_name` may exist."""
        self.copy(copy, name)

    @abstractmethod
    def room_for_copy(self) -> tuple[int, Path]:
        """Return how many bytes a copy of the application's databases needs, and in which folder."""

    @abstractmethod
    def admit_reader(self, password: str) -> None:
        """Let the application's user `reader_of` log in with `password`, to read its databases. `lock` ends that."""

    @abstractmethod
    def drop(self, name: str) -> None:
        """Delete the database `name`, if it exists."""

    @abstractmethod
    def dump_of_copy(self, name: str) -> tuple[str, list[str]]:
        """Return a user, and a command with which that starts a server on a copy of the files, and dumps `name`.

        The command sees the copy in place of the real directories, and can write only there and in /tmp.
        """

    def _check_names(self, existing: Collection[str], own: Collection[str]) -> None:
        """Raise Refused unless each database is new, the application's `own`, or adopted and among the `existing`."""
        for name in () if self._job.is_known else self._names:
            if self._job.database.is_adopted and name == self._names[0]:
                if name not in existing:
                    raise DATABASE_NOT_ADOPTED.error(name=name)
            elif name in existing and name not in own:
                raise DATABASE_TAKEN.error(
                    name=name, application=self._job.application, product=self._job.database.product
                )

    def _output_of(self, end: CommandEnd) -> str:
        if failure := end.failure:
            password = self._job.login.password if self._job.login else "\0"
            cause = private(failure.replace(password, "PASSWORD")[:500])
            raise DATABASE_REFUSES.error(product=self._job.database.product.brand, cause=cause)
        return end.output
