# SPDX-License-Identifier: Apache-2.0
"""Makes a dump of any server fit for an application's own login. Pure.

Owners, grants and the database's name are those of the old server, so they are left out. A line that is left out
stays as an empty one, so that an error has the number of the dump's line. Each function raises FarmError.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from farmd.base.findings.catalogue.provisions import BAD_DUMP

_OF_POSTGRESQL, _OF_MARIADB = b"-- PostgreSQL database dump", (b"-- MariaDB dump", b"-- MySQL dump")
_CUT_OFF = "it is cut off: its last lines are missing"
_SEVERAL = "it has several databases"

_PG_LEFT_OUT = re.compile(
    rb"(GRANT|REVOKE|ALTER DEFAULT PRIVILEGES|(SET|RESET) SESSION AUTHORIZATION|COMMENT ON EXTENSION"
    rb"|(CREATE|ALTER|DROP|COMMENT ON) DATABASE|SET transaction_timeout|SET default_tablespace)\b"
    rb"|ALTER .* OWNER TO .*;\s*$"
)
_PG_CLEANS = re.compile(rb"DROP |ALTER .* DROP ")
_PG_COPY = re.compile(rb"COPY .* FROM stdin;\s*$")
_PG_OPENS = re.compile(rb"""['"\\]|--|/\*|(?<![\w$])\$(?:[A-Za-z_]\w*)?\$""")
_PG_OWN_COMMAND = re.compile(rb"\\(connect|restrict|unrestrict|encoding)\b\s*(.*?)\s*$")

_MARIADB_NAMES_DATABASE = re.compile(rb"(/\*!\d+ )?((CREATE|DROP) DATABASE\b|USE )", re.IGNORECASE)
_MARIADB_ALTERS_DATABASE = re.compile(rb"^ALTER DATABASE `[^`]*`")
_MARIADB_DEFINER = re.compile(rb"^((?:/\*!\d+ |CREATE\b)[^`'\"]*?)DEFINER=`[^`]*`(?:@`[^`]*`)?")


def for_postgresql(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the `lines` of a plain dump of pg_dump."""
    lines = iter(lines)
    closing = b""
    """What ends the string or comment that is open. Only outside of them does a line mean what it seems to."""
    is_inside = is_left_out = has_created = is_awaiting_end = False
    databases: set[bytes] = set()
    for line in lines:
        if not is_inside and not closing:
            if line.startswith(_OF_MARIADB):
                raise BAD_DUMP.error(cause="it is of MariaDB or MySQL, and the application has PostgreSQL")
            if line.startswith(b"-- PostgreSQL database cluster dump"):
                raise BAD_DUMP.error(cause=_SEVERAL)
            if line.startswith(_OF_POSTGRESQL):
                is_awaiting_end = b"complete" not in line
            if command := _PG_OWN_COMMAND.match(line):
                databases |= {command[2]} if command[1] == b"connect" else set()
                if len(databases) > 1:
                    raise BAD_DUMP.error(cause=_SEVERAL)
                yield b"\n"
                continue
            if _PG_COPY.match(line):
                yield line
                yield from _copied_rows(lines)
                continue
            # The new database is empty, so what `pg_dump --clean` begins with would fail.
            is_left_out = bool(_PG_LEFT_OUT.match(line) or (not has_created and _PG_CLEANS.match(line)))
            has_created = has_created or (line.startswith(b"CREATE ") and not is_left_out)
        closing, last_code = _scan(line, closing)
        if last_code or closing not in (b"", b"*/"):
            is_inside = bool(closing) or not last_code.endswith(b";")
        yield b"\n" if is_left_out else line
    if is_awaiting_end or closing:
        raise BAD_DUMP.error(cause=_CUT_OFF)


def _copied_rows(lines: Iterator[bytes]) -> Iterator[bytes]:
    for line in lines:
        yield line
        if line in (b"\\.\n", b"\\.\r\n", b"\\."):
            return
    raise BAD_DUMP.error(cause=_CUT_OFF)


def _scan(line: bytes, closing: bytes) -> tuple[bytes, bytes]:
    """Return what is open after `line`, given the `closing` that is awaited before it, and the line's last code."""
    at, code = 0, b""
    while True:
        if closing:
            if (end := line.find(closing, at)) < 0:
                return closing, code
            at, code = end + len(closing), code if closing == b"*/" else closing
        opening = _PG_OPENS.search(line, at)
        code = line[at : opening.start() if opening else None].strip() or code
        if opening is None or opening[0] == b"--":
            return b"", code
        if opening[0] == b"\\":  # psql would obey `\!`.
            raise BAD_DUMP.error(cause="it has a backslash outside of a string, so it is no SQL")
        at, closing = opening.end(), b"*/" if opening[0] == b"/*" else opening[0]


def for_mariadb(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the `lines` of a dump of mariadb-dump, mysqldump or phpMyAdmin. Those escape the line ends in strings."""
    is_awaiting_end = False
    databases: set[bytes] = set()
    for line in lines:
        if line.startswith(_OF_POSTGRESQL):
            raise BAD_DUMP.error(cause="it is of PostgreSQL, and the application has MariaDB")
        if line.startswith((*_OF_MARIADB, b"-- Dump completed")):
            is_awaiting_end = line.startswith(_OF_MARIADB)
        if _MARIADB_NAMES_DATABASE.match(line) and line.rstrip().endswith(b";"):
            databases |= {line.strip()} if line[:4].upper() == b"USE " else set()
            if len(databases) > 1:
                raise BAD_DUMP.error(cause=_SEVERAL)
            yield b"\n"
        else:
            yield _MARIADB_DEFINER.sub(rb"\1", _MARIADB_ALTERS_DATABASE.sub(b"ALTER DATABASE", line))
    if is_awaiting_end:
        raise BAD_DUMP.error(cause=_CUT_OFF)
