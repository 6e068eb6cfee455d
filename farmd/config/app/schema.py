# SPDX-License-Identifier: Apache-2.0
"""Declares each key of `farm-app.toml` with its type, default and help. `farmd.config.keys` says how."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from farmd.config.app.value_types import (
    AppCommand,
    AppName,
    ByProduct,
    DataPlace,
    DisposableFolder,
    HealthPage,
    ReleaseFolder,
    Schedule,
    StopSignal,
    Variable,
)
from farmd.config.app.values import HEALTH_TIMEOUT_S, START_TIMEOUT_S, STOP_TIMEOUT_S, TIMER_TIMEOUT_S, Instances
from farmd.config.farm.schema import Name, Table, choice
from farmd.config.module.value_types import (
    MAX_PACKAGES,
    DatabaseName,
    Duration,
    ExtensionName,
    HostName,
    PackageName,
    timeout_from,
)
from farmd.model.migrations import MigrationWay

MAX_HOSTS = 100
MAX_ENTRIES = 16
"""An application has at most so many workers, so many timers, and so many folders of each kind."""


class WebTable(Table):
    """`[web]`: the process that answers requests. It runs on all nodes, or with `data` on one."""

    command: AppCommand
    """Serves plain HTTP at `0.0.0.0:$PORT`, and stays in the foreground."""
    start_timeout: Annotated[float, timeout_from(1)] = START_TIMEOUT_S
    """How long it may take from its start until the page `health` answers, from 1 s to an hour. It holds for
    deployments, rollbacks and restarts."""


class WorkerTable(Table):
    """`[worker.NAME]`: a process that runs all the time, and has no clients."""

    command: AppCommand
    """Stays in the foreground."""
    instances: Annotated[Instances, choice(Instances, tuple(Instances))] = Instances.ONE
    """`"one"`: on one node at a time. `"all"`: on every node."""
    stop_signal: StopSignal | None = None
    """The signal that asks the worker to finish its job and end. Default: `"SIGTERM"`; for Huey, `"SIGINT"`."""
    stop_timeout: Annotated[float, timeout_from(1)] = STOP_TIMEOUT_S
    """How long the worker may take to finish its job before it is killed, from 1 s to an hour."""
    health: AppCommand = ""
    """A command that ends with status 0 [while the worker works](applications.md#a-worker-that-hangs). It runs
    beside the worker, with its user, environment, confinement and `/tmp`."""
    health_timeout: Annotated[float, timeout_from(3)] = HEALTH_TIMEOUT_S
    """The worker is restarted when `health` has not passed for this long, or after a start for twice as long. The
    command runs after each third of this time, and may take half of it. From 3 s to an hour."""


class TimerTable(Table):
    """`[timer.NAME]`: a command that runs once in the cluster at each time of its schedule."""

    command: AppCommand
    """A run that does not end with status 0 has failed."""
    schedule: Schedule
    """A calendar event of systemd.time(7), such as `"daily"`, `"Mon 03:00"` or `"*:0/15"`. Without a time zone it is in
    the local time of the node that first deploys it."""
    timeout: Duration = TIMER_TIMEOUT_S
    """After this time a run is ended, and has failed."""


class DatabasesTable(Table):
    """`[databases.NAME]`: the longer form of `databases`."""

    extensions: Annotated[list[ExtensionName], Field(max_length=MAX_ENTRIES)] = Field(default=[])
    """PostgreSQL's extensions in each database, such as `["postgis"]`. Name their packages in `packages`."""
    more: Annotated[list[DatabaseName], Field(max_length=MAX_ENTRIES)] = Field(default=[])
    """Further SQL databases, such as Rails' `["cache", "queue", "cable"]`. Each gets a variable such as
    `CACHE_DATABASE_URL`."""
    variables: dict[str, Variable] = Field(default={})
    """Further variables, such as `{ DB_PASS = "{password}" }`. A value may have `{url}`, `{host}`, `{port}`, `{name}`,
    `{user}` and `{password}`."""
    adopt: DatabaseName = ""
    """An SQL database that you have made, as the application's main one. Default: farmd makes one with the
    application's name."""
    module: Name = ""
    """The module of the SQL server, if the cluster has several of this product."""


class AppFile(Table):
    """`farm-app.toml` describes one [application](../how-to/application.md), and lies at the top of its folder. Each
    command is a line for bash, and runs in that folder as the application's own user.
    """

    name: AppName
    """Up to 24 lower-case letters, digits and hyphens. Another name makes another application."""
    hosts: Annotated[list[HostName], Field(min_length=1, max_length=MAX_HOSTS)]
    """The host names whose requests the application gets."""
    https: bool = True
    """With `false` the site is plain HTTP: farmd gets no certificate for it, and does not miss one."""
    packages: Annotated[list[PackageName], Field(max_length=MAX_PACKAGES)] = Field(default=[])
    """The distribution's packages that [every node installs](applications.md#packages), such as `["python3-venv"]`."""
    databases: Annotated[dict[str, DatabasesTable], ByProduct] = Field(default={})
    """The [databases that farmd provides](../how-to/application-database.md). NAME is `postgresql`, `mariadb` or
    `redis`. Without any of these keys, write `databases = ["postgresql", "redis"]` above the first table."""
    random_secrets: Annotated[list[str], Field(max_length=MAX_ENTRIES)] = Field(default=[])
    """Secrets that get a random value unless they have one, such as `["SECRET_KEY"]`."""
    health: HealthPage = "/"
    """The page that each node's check asks for, under the first of `hosts`. Its status must be 200 to 399."""
    prepare: AppCommand = ""
    """Builds each release on all nodes at once, [in a folder of its own](applications.md#builds), while the old one
    serves."""
    migrate: AppCommand = ""
    """Brings the data up to date, once for each new release. farmd [rehearses it](../how-to/migrations.md) first, so it
    must be harmless to repeat."""
    migration: Annotated[MigrationWay, choice(MigrationWay, tuple(MigrationWay))] = MigrationWay.AUTO
    """`"rolling"`: the old release serves beside the new schema. `"maintenance"`: it never does. `"auto"`: the
    rehearsal decides; for a database that farmd does not run, that means `"rolling"`."""
    static: Annotated[dict[str, ReleaseFolder], Field(max_length=MAX_ENTRIES)] = Field(default={})
    """Folders of the application that nginx serves, by the beginning of the URL's path: `{ "/static/" =
    "staticfiles" }`."""
    uploads: Annotated[list[ReleaseFolder], Field(max_length=MAX_ENTRIES)] = Field(default=[])
    """Folders of the application that [every node writes](../how-to/uploads.md), such as `["media"]`. No deployment
    touches them, and one stays until `farmctl module edit` removes it."""
    data: DataPlace = ""
    """The folder with its [SQLite databases and other data](../how-to/application.md#sqlite-and-other-files), such as
    `"storage"`, or one such file, as `"db.sqlite3"`. The application then runs on one node at a time, with this and its
    `uploads` on a mirror. It cannot be changed later."""
    disposable: Annotated[list[DisposableFolder], Field(max_length=MAX_ENTRIES)] = Field(default=[])
    """Folders whose files may be lost, such as `["var/cache", "~/.config"]`. Each node has its own. The processes
    [write only](../how-to/application.md#where-it-may-write) there, to `uploads`, and to the usual caches and logs."""
    environment: dict[str, Variable] = Field(default={})
    """A table of variables for all commands. A secret of the same name wins."""
    web: WebTable
    """The process that answers requests."""
    worker: Annotated[dict[str, WorkerTable], Field(max_length=MAX_ENTRIES)] = Field(default={})
    """Up to 16 workers, by name."""
    timer: Annotated[dict[str, TimerTable], Field(max_length=MAX_ENTRIES)] = Field(default={})
    """Up to 16 timers, by name."""
