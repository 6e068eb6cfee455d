# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL. A role without a login owns an application's databases, and both of its users act as that role."""

from __future__ import annotations

import hashlib
import hmac
import os
from base64 import b64encode
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path

from farmd.base import programs
from farmd.base.findings.catalogue import provisions as findings
from farmd.model.databases import incoming_name
from farmd.modules.databases.sql_server import SqlServer

_MARK = "made by farmd"
_ASK_S = 600.0
_SCRAM_ROUNDS = 4096
_REPLACE_FILE = 'umask 027; cat >"$1.new"; sync "$1.new"; mv "$1.new" "$1"; sync "$(dirname "$1")"'
COPY_DATABASE = """\
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{source}';
SELECT format('CREATE DATABASE %I TEMPLATE %I OWNER %I', '{target}', datname, pg_get_userbyid(datdba))
    || CASE WHEN current_setting('server_version_num')::int >= 150000
        AND pg_database_size(oid) > pg_size_bytes(current_setting('shared_buffers'))
        THEN ' STRATEGY FILE_COPY' ELSE '' END
    FROM pg_database WHERE datname = '{source}' \\gexec
REVOKE ALL ON DATABASE "{target}" FROM PUBLIC;
SELECT format('GRANT %s ON DATABASE %I TO %s', privilege_type, '{target}',
    CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
    FROM pg_database, aclexplode(coalesce(datacl, acldefault('d', datdba))) WHERE datname = '{source}' \\gexec
INSERT INTO pg_db_role_setting SELECT new.oid, setrole, setconfig FROM pg_db_role_setting, pg_database old,
    pg_database new WHERE setdatabase = old.oid AND old.datname = '{source}' AND new.datname = '{target}'
"""
"""From version 15 on, the default is to write each page alone, and to the log too. A mirror is faster with files.

That takes a checkpoint, which may write all buffers of the server. So a smaller database keeps the default."""
_GRANT_READING = """\
GRANT CONNECT ON DATABASE "{name}" TO "{reader}";
ALTER ROLE "{reader}" SET default_transaction_read_only = on;
SELECT format('GRANT USAGE ON SCHEMA %I TO %I', nspname, '{reader}') FROM pg_namespace
    WHERE nspname !~ '^pg_' AND NOT has_schema_privilege('{reader}', oid, 'USAGE') \\gexec
SELECT format('GRANT SELECT ON %s TO %I', oid::regclass, '{reader}') FROM pg_class
    WHERE relkind IN ('r', 'p', 'v', 'm') AND relpersistence <> 't'
    AND NOT has_table_privilege('{reader}', oid, 'SELECT')
    AND relowner = (SELECT datdba FROM pg_database WHERE datname = '{name}') \\gexec
"""
_DUMP_OF_COPY = """\
echo 'local all all trust' >/tmp/hba
"$1/pg_ctl" -D "$2" -w -t 86400 -l /tmp/log start -o "-c config_file=/dev/null -c ident_file=/dev/null \\
    -c hba_file=/tmp/hba -c listen_addresses= -c port=5432 -c unix_socket_directories=/tmp -c archive_mode=off \\
    -c fsync=off -c max_prepared_transactions=100" >/dev/null || { tail -n 3 /tmp/log >&2; exit 1; }
trap '"$1/pg_ctl" -D "$2" -m immediate stop >/dev/null' EXIT
"$1/pg_dump" -h /tmp --no-owner --no-acl --no-tablespaces --no-subscriptions "$3"
"""


class PostgreSql(SqlServer):
    """Asks by psql, as the user postgres."""

    def start(self) -> list[str]:
        """Start the instances that the package has made."""
        self._output_of(programs.run(["systemctl", "start", "postgresql"]))
        return []

    def check(self) -> None:
        """Refuse foreign databases and roles, an owner with rights beyond its databases, and unknown extensions."""
        roles = _texts((*self._users, self._own_role))
        foreign = f"rolname IN ({roles}) AND shobj_description(oid, 'pg_authid') IS DISTINCT FROM '{_MARK}'"
        for user in self._ask(f"SELECT rolname FROM pg_roles WHERE {foreign}"):
            raise findings.DATABASE_USER_TAKEN.error(name=self._names[0], user=user)
        owners = self._owners()
        groups = f"FROM pg_auth_members JOIN pg_roles ON pg_roles.oid = member WHERE rolname = '{self._users[0]}'"
        own_roles = {self._own_role, *self._ask(f"SELECT pg_get_userbyid(roleid) {groups}")}
        self._check_names(owners, [name for name in owners if owners[name] in own_roles])
        for name, owner in owners.items():
            mighty = "rolsuper OR rolcreaterole OR rolreplication OR rolname ~ '^pg_.*(_all_|_server_)'"
            if self._ask(f"SELECT 1 FROM pg_roles WHERE ({mighty}) AND pg_has_role({_text(owner)}, oid, 'MEMBER')"):
                raise findings.DATABASE_OWNER_MIGHTY.error(name=name, owner=owner)
        if extensions := self._job.database.extensions:
            available = self._ask("SELECT name FROM pg_available_extensions")
            if missing := [name for name in extensions if name not in available]:
                version = (self._process / "cwd/PG_VERSION").read_text().strip()
                raise findings.EXTENSION_MISSING.error(product="PostgreSQL", names=missing, version=version)

    def provide(self) -> list[str]:
        """Make roles, databases and extensions, and the lines of pg_hba.conf."""
        login = self._job.login
        assert login is not None
        known = self._ask("SELECT rolname FROM pg_roles")
        for role in (role for role in (self._own_role, *self._users) if role not in known):
            self._ask(f"""BEGIN; CREATE ROLE "{role}"; COMMENT ON ROLE "{role}" IS '{_MARK}'; COMMIT""")
        owners = self._owners()
        for name in self._names:
            if name not in owners:
                self._create(name, self._own_role)
            self._fit_out(name, owners.get(name, self._own_role))
        self._write_access_rules()
        self._ask(f"""ALTER ROLE "{login.user}" LOGIN PASSWORD '{scram_verifier(login.password)}'""")
        return [name for name in self._names if name not in owners]

    def lock(self, users: Sequence[str]) -> None:
        """Take the login and the password from `users`."""
        for user in self._ask(f"SELECT rolname FROM pg_roles WHERE rolname IN ({_texts(users)})"):
            self._ask(f'ALTER ROLE "{user}" NOLOGIN PASSWORD NULL')

    def make_incoming(self, name: str) -> None:
        """Make it with the owner of `name`."""
        owner = self._owners().get(name, self._own_role)
        self._create(incoming_name(name), owner)
        self._fit_out(incoming_name(name), owner)

    def move(self, source: str, target: str) -> None:
        """Rename `source`. Its connections are ended."""
        if self._ask(f"SELECT 1 FROM pg_database WHERE datname = '{source}'"):
            self.drop(target)
            try:
                self._ask(
                    f'ALTER DATABASE "{source}" ALLOW_CONNECTIONS false;'
                    f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{source}';"
                    f'BEGIN; ALTER DATABASE "{source}" RENAME TO "{target}";'
                    f'ALTER DATABASE "{target}" ALLOW_CONNECTIONS true; COMMIT'
                )
            finally:
                allow = f"""'ALTER DATABASE "{source}" ALLOW_CONNECTIONS true'"""
                self._ask(f"SELECT {allow} FROM pg_database WHERE datname = '{source}' \\gexec")

    def copy(self, source: str, target: str) -> None:
        """Make it with `source` as the template, which passes on neither grants nor settings."""
        if not self._ask(f"SELECT 1 FROM pg_database WHERE datname = '{source}'"):
            raise findings.NO_SUCH_DATABASE.error(application=self._job.application, what=f"database {source}")
        self.drop(target)
        self._ask(COPY_DATABASE.format(source=source, target=target), within_s=None)

    def put_back(self, copy: str, name: str) -> None:
        """Only rename both, because visitors wait. Dropping a database would take a checkpoint."""
        if self._ask(f"SELECT 1 FROM pg_database WHERE datname = '{copy}'"):
            self.move(name, incoming_name(name))
            self.move(copy, name)

    def room_for_copy(self) -> tuple[int, Path]:
        """Return twice their size: the copy may also pass through the write-ahead log."""
        (size,) = self._ask(
            f"SELECT sum(pg_database_size(oid)) FROM pg_database WHERE datname IN ({_texts(self._names)})"
        )
        return 2 * int(size or 0), Path(os.readlink(self._process / "cwd"))

    def admit_reader(self, password: str) -> None:
        """Grant only reading. A setting would not do: Go's driver, for one, begins each transaction as READ WRITE."""
        reader = self._reader
        comments = self._ask(
            f"SELECT 'is ' || shobj_description(oid, 'pg_authid') FROM pg_roles WHERE rolname = '{reader}'"
        )
        if not comments:
            self._ask(f"""BEGIN; CREATE ROLE "{reader}"; COMMENT ON ROLE "{reader}" IS '{_MARK}'; COMMIT""")
            self._write_access_rules()
        elif comments != [f"is {_MARK}"]:
            raise findings.DATABASE_USER_TAKEN.error(name=self._names[0], user=reader)
        login = f"""ALTER ROLE "{reader}" LOGIN PASSWORD '{scram_verifier(password)}';"""
        for name in self._names:
            self._ask(_GRANT_READING.format(reader=reader, name=name) + login, name)

    def drop(self, name: str) -> None:
        """Delete it, although it has connections."""
        self._ask(f'DROP DATABASE IF EXISTS "{name}" WITH (FORCE)')

    def dump_of_copy(self, name: str) -> tuple[str, list[str]]:
        """Return the command for the programs and the data directory of the running server."""
        data = os.readlink(self._process / "cwd")
        return "postgres", ["/bin/sh", "-ec", _DUMP_OF_COPY, "dump", str(self._programs), data, name]

    @property
    def _own_role(self) -> str:
        return f"{self._job.application}_owner"

    def _owners(self) -> dict[str, str]:
        """Return the owner of each of the application's databases that exists."""
        names = _texts(self._names)
        rows = self._ask(f"SELECT datname, pg_get_userbyid(datdba) FROM pg_database WHERE datname IN ({names})")
        return dict(row.split("|", 1) for row in rows)

    def _create(self, name: str, owner: str) -> None:
        # A server that was installed without a locale has SQL_ASCII, which stores any bytes and sorts no letters.
        locale = "" if self._ask("SHOW server_encoding") == ["UTF8"] else " ENCODING 'UTF8' LOCALE 'C.UTF-8'"
        self._ask(f'CREATE DATABASE "{name}" OWNER {_name(owner)} TEMPLATE template0{locale}')

    def _fit_out(self, name: str, owner: str) -> None:
        """Let both users act as `owner` in the database `name`, and give it the extensions."""
        statements = [f'REVOKE ALL ON DATABASE "{name}" FROM PUBLIC'] if owner == self._own_role else []
        for user in self._users:
            statements.append(f'GRANT {_name(owner)} TO "{user}"')
            statements.append(f'ALTER ROLE "{user}" IN DATABASE "{name}" SET role = {_name(owner)}')
            # After DISCARD ALL a session is its user again, and the other user could not read what it then makes.
            statements.append(f'REASSIGN OWNED BY "{user}" TO {_name(owner)}')
        for extension in self._job.database.extensions:
            statements.append(f'CREATE EXTENSION IF NOT EXISTS "{extension}" SCHEMA public CASCADE')
            # A dump has rows for such tables, as for PostGIS' spatial_ref_sys.
            grant = f"format('GRANT SELECT, INSERT, UPDATE, DELETE ON %s TO %I', oid::regclass, {_text(owner)})"
            tables = f"SELECT unnest(extconfig) FROM pg_extension WHERE extname = '{extension}'"
            statements.append(f"SELECT {grant} FROM pg_class WHERE relkind = 'r' AND oid IN ({tables}) \\gexec\n")
        self._ask(";".join(statements), name)

    def _write_access_rules(self) -> None:
        """Put the application's lines at the top of pg_hba.conf: its users reach its databases, and no other.

        They name no addresses. Only the nodes have the password, and the module's `allow_from` guards the port.
        """
        (path,) = self._ask("SHOW hba_file")
        mark = f"  # farmd: {self._job.application}"
        users = ",".join(f'"{user}"' for user in (*self._users, self._reader))
        lines = [f'host "{name}","{incoming_name(name)}" {users} all scram-sha-256{mark}' for name in self._names]
        lines.append(f"host all {users} all reject{mark}")
        present = self._output_of(self._as_postgres(["cat", path])).splitlines()
        if (wanted := [*lines, *(line for line in present if not line.endswith(mark))]) != present:
            self._output_of(self._as_postgres(["sh", "-ec", _REPLACE_FILE, "sh", path], "\n".join([*wanted, ""])))
        self._ask("SELECT pg_reload_conf()")

    @cached_property
    def _process(self) -> Path:
        pid = programs.run(["systemctl", "show", "--property=MainPID", "--value", "--", self._job.unit]).checked()
        return Path("/proc", pid.strip())

    @cached_property
    def _programs(self) -> Path:
        return Path(os.readlink(self._process / "exe")).parent

    def _ask(self, sql: str, database: str = "postgres", within_s: float | None = _ASK_S) -> list[str]:
        port, sockets = (self._process / "cwd/postmaster.pid").read_text().splitlines()[3:5]
        argv = [str(self._programs / "psql"), "-XAtqw", "-v", "ON_ERROR_STOP=1", "-v", "VERBOSITY=terse"]
        return self._output_of(
            self._as_postgres([*argv, "-h", sockets, "-p", port, "-d", database], sql, within_s)
        ).splitlines()

    def _as_postgres(self, argv: Sequence[str], text: str = "", within_s: float | None = _ASK_S) -> programs.CommandEnd:
        # The database's owner can set these for all who connect, and so have its own functions run by the superuser.
        options = "-c search_path=pg_catalog -c role=none -c statement_timeout=0 -c client_min_messages=error"
        environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "PGOPTIONS": options, "PGCLIENTENCODING": "UTF8"}
        argv = ["runuser", "-u", "postgres", "--", *argv]
        return programs.run(argv, within_s, stdin=text.encode(), environment=environment, folder=Path("/"))


def scram_verifier(password: str) -> str:
    """Return what PostgreSQL stores of `password` (RFC 5803), so that none of its logs can get the password."""
    salt = os.urandom(16)
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, _SCRAM_ROUNDS)
    stored_key = hashlib.sha256(hmac.digest(salted, b"Client Key", "sha256")).digest()
    salt64, stored64, server64 = (
        b64encode(part).decode() for part in (salt, stored_key, hmac.digest(salted, b"Server Key", "sha256"))
    )
    return f"SCRAM-SHA-256${_SCRAM_ROUNDS}:{salt64}${stored64}:{server64}"


def _name(role: str) -> str:
    return '"' + role.replace('"', '""') + '"'


def _text(value: str) -> str:
    return "'" + value.replace("'", "''") + "'"


def _texts(values: Sequence[str]) -> str:
    return ", ".join(map(_text, values))
