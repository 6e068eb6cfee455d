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
    """Each may be repeated after an interruption. `BEGIN`, `LOAD` and `MIGRATE` need no primary."""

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
    MIGRATE = "migrate"
    """Run the `migrate` of the application's live release."""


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
