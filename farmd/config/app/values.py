# SPDX-License-Identifier: Apache-2.0
"""An application as values. `reader` reads them from its `farm-app.toml`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from farmd.model.databases import Database, Product
from farmd.model.migrations import MigrationWay
from farmd.model.rolling import APP_CHECK_S

APP_FILE = "farm-app.toml"
APPS_FOLDER = Path("/srv/farm")
HOME = "~"
"""Stands for `$HOME` in the name of a disposable folder."""
DATABASE_PLACES = ("url", "host", "port", "name", "user", "password")
"""The placeholders, such as `{host}`, that a value in a database's `variables` may contain."""
START_TIMEOUT_S = float(APP_CHECK_S)
STOP_TIMEOUT_S = 60.0
HEALTH_TIMEOUT_S = 30.0
TIMER_TIMEOUT_S = 3600.0
WEB, PREPARE, MIGRATE = "web", "prepare", "migrate"
"""The names of an application's processes, beside those of its workers and timers."""


def release_folder(name: str) -> Path:
    """Return the shared path in which the application `name` has its live release."""
    return APPS_FOLDER / name / "release"


def data_folder(name: str) -> Path:
    """Return the mirrored folder of the application `name`, if that has `data`."""
    return APPS_FOLDER / name / "data"


def own_packages(static: Collection[str], uploads: Collection[str], databases: Iterable[Database]) -> list[str]:
    """Return the packages that farmd itself needs to run an application with these keys."""
    clients = [database.product.client_package for database in databases]
    return ["haproxy", *["nginx"] * bool(static), *["syncthing"] * bool(uploads), *clients]


class Instances(StrEnum):
    """On how many nodes a worker runs."""

    ONE = "one"
    ALL = "all"


@dataclass(frozen=True, slots=True)
class Worker:
    """`[worker.NAME]`: a process that runs all the time, and has no clients."""

    name: str
    command: str
    instances: Instances = Instances.ONE
    stop_signal: str = "SIGTERM"
    """Asks the worker to finish its job and end."""
    stop_timeout_s: float = STOP_TIMEOUT_S
    health: str = ""
    """A command that succeeds while the worker works."""
    health_timeout_s: float = HEALTH_TIMEOUT_S

    @property
    def process(self) -> str:
        """The worker's name among all processes of its application."""
        return f"worker-{self.name}"


@dataclass(frozen=True, slots=True)
class Timer:
    """`[timer.NAME]`: a command that runs once in the cluster at each time of its `schedule`."""

    name: str
    command: str
    schedule: str
    """A calendar event of systemd.time(7). The reader has checked only its characters."""
    timeout_s: float = TIMER_TIMEOUT_S

    @property
    def process(self) -> str:
        """The timer's name among all processes of its application."""
        return f"timer-{self.name}"


@dataclass(frozen=True, slots=True)
class AppConfig:
    """A valid `farm-app.toml`."""

    name: str
    hosts: tuple[str, ...]
    """In lower-case IDNA form. The health check asks for the first."""
    web: str
    """The command that serves HTTP at `$PORT`."""
    health: str = "/"
    prepare: str = ""
    migrate: str = ""
    static: Mapping[str, str] = field(default_factory=dict)
    """By the beginning of a URL path, which ends in a slash, a folder relative to the release."""
    uploads: tuple[str, ...] = ()
    """The upload folders, relative to the release. An application with `data` has none: see `mirrored`."""
    data: str = ""
    """The folder or SQLite file, relative to the release, because of which it runs on one node at a time."""
    mirrored: tuple[str, ...] = ()
    """The paths in the release that are links into the mirror: `data`, and then the file's `uploads`."""
    disposable: tuple[str, ...] = ()
    """The further folders that the processes may write, relative to the release or to `HOME`."""
    environment: Mapping[str, str] = field(default_factory=dict)
    workers: tuple[Worker, ...] = ()
    timers: tuple[Timer, ...] = ()
    https: bool = True
    packages: tuple[str, ...] = ()
    databases: tuple[Database, ...] = ()
    database_variables: Mapping[Product, Mapping[str, str]] = field(default_factory=dict)
    """Further variables, whose values have places such as `{password}`."""
    random_secrets: tuple[str, ...] = ()
    migration: MigrationWay = MigrationWay.AUTO
    start_timeout_s: float = START_TIMEOUT_S

    def database_named(self, wanted: str) -> tuple[Database, str]:
        """Return the database that a person calls `wanted`, and its name in its server. Raises NotFound.

        `wanted` is a product or an entry of `more`. Without it, SQL goes before Redis.
        """
        from farmd.base.findings.catalogue.provisions import NO_SUCH_DATABASE

        for database in sorted(self.databases, key=lambda database: not database.names):
            if wanted in ("", database.product):
                return database, next(iter(database.names), "")
            if (name := f"{self.name}_{wanted}") in database.names:
                return database, name
        raise NO_SUCH_DATABASE.error(application=self.name, what=f"database {wanted!r}" if wanted else "database")

    def command_of(self, process: str) -> str:
        """Return the command of the process named `process`, such as "web" or "worker-mail"; "" if there is none."""
        commands = {WEB: self.web, PREPARE: self.prepare, MIGRATE: self.migrate}
        commands |= {worker.process: worker.command for worker in self.workers}
        commands |= {timer.process: timer.command for timer in self.timers}
        return commands.get(process, "")
