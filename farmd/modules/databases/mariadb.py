# SPDX-License-Identifier: Apache-2.0
"""MariaDB and MySQL. Both users of an application have all rights on its databases, and no others."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from farmd.base import programs
from farmd.base.findings.catalogue.provisions import DATABASE_USER_TAKEN, NO_SUCH_DATABASE
from farmd.model.databases import SERVERS_OWN_DATABASES, incoming_name
from farmd.modules.databases.sql_server import SqlServer

_ASK_S = 600.0
_DUMP_OPTIONS = "--single-transaction --routines --events --hex-blob --default-character-set=utf8mb4"
_COPY = f'"$1" {_DUMP_OPTIONS} --max-allowed-packet=1G "$3" | "$2" --binary-mode --max-allowed-packet=1G "$4"'
_DUMP_OF_COPY = f"""\
printf 'CREATE USER IF NOT EXISTS farmd@localhost;\\nGRANT ALL ON *.* TO farmd@localhost;\\n' >/tmp/init.sql
"$1" --no-defaults --datadir="$4" --socket=/tmp/socket --pid-file=/tmp/pid --skip-networking \\
    --init-file=/tmp/init.sql --max-allowed-packet=1G >/tmp/log 2>&1 &
trap 'kill $!; wait' EXIT
until "$2" --no-defaults -S /tmp/socket -u farmd -e 'DO 0' 2>/dev/null; do
    kill -0 $! 2>/dev/null || {{ trap - EXIT; tail -n 5 /tmp/log >&2; exit 1; }}
    sleep 0.2
done
"$3" --no-defaults -S /tmp/socket -u farmd {_DUMP_OPTIONS} --max-allowed-packet=1G "$5"
"""


class MariaDb(SqlServer):
    """Asks as root, whom the server knows by its socket or by root's own option file."""

    def start(self) -> list[str]:
        """Start the unit that the package brings.

        While DNS is down, each connection would wait for its client's name. Only a server in use may need that name.
        """
        self._output_of(programs.run(["systemctl", "start", "mariadb" if shutil.which("mariadbd") else "mysql"]))
        return [] if set(self._ask("SHOW DATABASES")).difference(SERVERS_OWN_DATABASES) else ["--skip-name-resolve"]

    def check(self) -> None:
        """Refuse foreign databases and users. farmd knows its own by their grants."""
        for user in self._users:
            self._refuse_foreign(user)
        self._check_names(self._ask("SHOW DATABASES"), self._granted(self._users[0]))

    def provide(self) -> list[str]:
        """Make the users and their grants first: those tell that a database is the application's."""
        login = self._job.login
        assert login is not None
        statements = [statement for user in self._users for statement in self._grants("ALL", user)]
        existing = self._ask("SHOW DATABASES")
        made = [name for name in self._names if name not in existing]
        statements += map(_creation, made)
        statements.append(f"ALTER USER '{login.user}'@'%' IDENTIFIED BY '{login.password}' ACCOUNT UNLOCK")
        self._ask(";\n".join(statements))
        return made

    def lock(self, users: Sequence[str]) -> None:
        """Lock the accounts. They stay, because views and triggers run with the rights of the user who made them."""
        self._ask(";".join(f"ALTER USER IF EXISTS '{user}'@'%' ACCOUNT LOCK" for user in users))

    def make_incoming(self, name: str) -> None:
        """Make it. The users have its grants already."""
        self._ask(_creation(incoming_name(name)))

    def move(self, source: str, target: str) -> None:
        """Copy `source`. No database can be renamed, and tables with triggers cannot change theirs."""
        if source in self._ask("SHOW DATABASES"):
            self.copy(source, target)

    def copy(self, source: str, target: str) -> None:
        """Dump and load it. Grants go by the name."""
        where = f"FROM information_schema.schemata WHERE BINARY schema_name = '{source}'"
        if not (collations := self._ask(f"SELECT default_collation_name {where}")):
            raise NO_SUCH_DATABASE.error(application=self._job.application, what=f"database {source}")
        self.drop(target)
        self._ask(f"CREATE DATABASE `{target}` COLLATE {collations[0]}")
        argv = ["/bin/bash", "-o", "pipefail", "-c", _COPY, "copy", _dumper(), _client(), source, target]
        self._output_of(programs.run(argv, environment=_environment()))

    def room_for_copy(self) -> tuple[int, Path]:
        """Return the size of their tables and indexes."""
        names = ", ".join(f"'{name}'" for name in self._names)
        size = "SELECT coalesce(sum(data_length + index_length), 0) FROM information_schema.tables"
        needed, folder = self._ask(f"{size} WHERE table_schema IN ({names}); SELECT @@datadir")
        return int(needed), Path(folder)

    def admit_reader(self, password: str) -> None:
        """Grant only reading."""
        self._refuse_foreign(self._reader)
        account = f"'{self._reader}'@'%'"
        grants = self._grants("SELECT, SHOW VIEW", self._reader)
        self._ask(";\n".join([*grants, f"ALTER USER {account} IDENTIFIED BY '{password}' ACCOUNT UNLOCK"]))

    def drop(self, name: str) -> None:
        """Delete it. Its connections are ended first: an open transaction would make that wait."""
        for connection in self._ask(f"SELECT id FROM information_schema.processlist WHERE BINARY db = '{name}'"):
            programs.run([_client(), "-e", f"KILL {connection}"], _ASK_S, environment=_environment())
        self._ask(f"DROP DATABASE IF EXISTS `{name}`")

    def dump_of_copy(self, name: str) -> tuple[str, list[str]]:
        """Return the command for the data directory of the running server."""
        (data,) = self._ask("SELECT @@datadir")
        server = shutil.which("mariadbd") or "/usr/sbin/mysqld"
        return "mysql", ["/bin/sh", "-ec", _DUMP_OF_COPY, "dump", server, _client(), _dumper(), data, name]

    def _refuse_foreign(self, user: str) -> None:
        is_own = any(name.endswith(incoming_name("")) for name in self._granted(user))
        if not is_own and self._ask(f"SELECT 1 FROM mysql.user WHERE user = '{user}'"):
            raise DATABASE_USER_TAKEN.error(name=self._names[0], user=user)

    def _grants(self, rights: str, user: str) -> Iterator[str]:
        """Yield the statements that make the locked `user`, and give it `rights` on the application's databases."""
        yield f"CREATE USER IF NOT EXISTS '{user}'@'%' IDENTIFIED BY '{os.urandom(24).hex()}aA1-' ACCOUNT LOCK"
        for name in (*map(incoming_name, self._names), *self._names):
            pattern = name.replace("_", "\\_")  # In a grant, an underscore stands for any character.
            yield f"GRANT {rights} ON `{pattern}`.* TO '{user}'@'%'"

    def _granted(self, user: str) -> list[str]:
        patterns = self._ask(f"SELECT db FROM mysql.db WHERE user = '{user}' AND host = '%'")
        return [pattern.replace("\\", "") for pattern in patterns]

    def _ask(self, sql: str) -> list[str]:
        argv = [_client(), "--batch", "--raw", "--skip-column-names"]
        return self._output_of(programs.run(argv, _ASK_S, stdin=sql.encode(), environment=_environment())).splitlines()


def _creation(name: str) -> str:
    return f"CREATE DATABASE `{name}` CHARACTER SET utf8mb4"


def _client() -> str:
    return shutil.which("mariadb") or "mysql"


def _dumper() -> str:
    return shutil.which("mariadb-dump") or "mysqldump"


def _environment() -> dict[str, str]:
    return {**os.environ, "HOME": os.path.expanduser("~root")}
