# SPDX-License-Identifier: Apache-2.0
"""What an operation asks of a node about an application's database."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from farmd.model.databases import Database, Login
from farmd.model.tasks import DATABASE_TASK, task_unit

TASK_UNIT = task_unit(DATABASE_TASK)
REDIS_FOLDERS = "/var/lib/farm-redis"
"""Has a folder for each application's Redis, with its settings and its data."""


class DatabaseAction(StrEnum):
    """Each may be repeated after an interruption. `BEGIN` and `LOAD` need no primary."""

    BEGIN = "begin"
    """Get the server ready for a new mirror: start it, or for Redis write its settings."""
    CHECK = "check"
    """Refuse what `PROVIDE` would refuse."""
    PROVIDE = "provide"
    """Make what is missing, and let `login` in. The result has the databases that were `made`."""
    LOCK = "lock"
    """Let the application's `users` log in no more."""
    MAKE_INCOMING = "make-incoming"
    """Make the empty database into which a dump for `source` is loaded."""
    LOAD = "load"
    """Load the file `path` into `target`, with `login`."""
    LOAD_BACKUP = "load-backup"
    """Load `source` into `target`, out of the server's `directories` in the fetched backup `path`."""
    MOVE = "move"
    """Make `target` what `source` is. Afterwards `source` may be gone."""
    DROP = "drop"
    """Delete `target`."""


@dataclass(frozen=True, slots=True)
class DatabaseJob:
    """One action on the `database` of `application`, whose server is the systemd `unit`."""

    action: DatabaseAction
    application: str
    database: Database
    unit: str = ""
    login: Login | None = None
    is_known: bool = False
    """The cluster has provided these databases before. A restored server may not show that."""
    users: tuple[str, ...] = ()
    source: str = ""
    target: str = ""
    path: str = ""
    directories: tuple[str, ...] = ()


class MigrationAction(StrEnum):
    """Each may be repeated after an interruption. Those that touch data need their primary."""

    PROBE = "probe"
    """Run `migrate` where it can only read. The result `is_empty` if it has succeeded."""
    KEEP = "keep"
    """Make the copy `copy` of the data."""
    RESTORE = "restore"
    """Make the data what `copy` has."""
    PUT_BACK = "put back"
    """The same with the copy that `KEEP` has just made, which may be used up."""
    DISCARD = "discard"
    """Delete `copy`."""
    MIGRATE = "migrate"
    START = "start"
    """Start the web process at `port`, wait `within_s` until its page answers, and stop it."""


@dataclass(frozen=True, slots=True)
class MigrationJob:
    """One action for `application`. Its data are `database` in the server `unit`, or else in the file's `data`."""

    action: MigrationAction
    application: str
    build: str = ""
    """The folder of the build whose commands run; "" for the live one."""
    database: Database | None = None
    unit: str = ""
    login: Login | None = None
    servers: tuple[str, ...] = ()
    """The addresses of all databases that the cluster provides to it."""
    data: str = ""
    copy: str = ""
    port: int = 0
    host: str = ""
    page: str = ""
    within_s: float = 0.0
