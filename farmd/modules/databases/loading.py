# SPDX-License-Identifier: Apache-2.0
"""Loads a dump into a database. Nobody vouches for a dump, so the programs that read it are the application's user."""

from __future__ import annotations

import io
import os
import pwd
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import IO, Any

from farmd.base.errors import FarmError, reason
from farmd.base.files import compression
from farmd.base.findings.catalogue.provisions import (
    ARCHIVE_OF_DUMP_NOT_READ,
    BACKUP_NOT_READ,
    BAD_DUMP,
    DUMP_NOT_LOADED,
)
from farmd.base.findings.catalogue.restoring import BACKUP_LACKS_DIRECTORY
from farmd.base.findings.finding import FindingKind
from farmd.base.phrases import in_bytes
from farmd.base.privacy import private
from farmd.host import systemd, tasks
from farmd.model.databases import Product
from farmd.modules.apps import layout
from farmd.modules.apps.database_variables import client_command
from farmd.modules.databases import dumps
from farmd.modules.databases.job import TASK_UNIT, DatabaseJob

_BUFFER_BYTES = 1 << 20
_TELL_S = 2.0
_COUNT_TABLES = {
    Product.POSTGRESQL: b"""SELECT 'tables', count(*) FROM pg_catalog.pg_class WHERE relkind IN ('r', 'p')
        AND pg_catalog.pg_get_userbyid(relowner) = current_user;""",
    Product.MARIADB: b"SELECT 'tables', count(*) FROM information_schema.tables WHERE table_schema = database();",
}
_OPTIONS = {
    Product.POSTGRESQL: ("-XAtqw", "-F", "\t", "-v", "ON_ERROR_STOP=1", "-v", "VERBOSITY=terse", "-f", "-"),
    Product.MARIADB: ("--binary-mode", "--batch", "--skip-column-names", "--max-allowed-packet=1G"),
}
PG_OPTIONS = "-c synchronous_commit=off -c client_min_messages=error -c maintenance_work_mem=256MB"
"""Nothing depends on these commits until the database gets its name, and that commit waits for all before it."""


def load_file(job: DatabaseJob) -> None:
    """Load the dump in the file of `job`. Raises FarmError."""
    try:
        with open(job.path, "rb") as file:
            total = in_bytes(os.fstat(file.fileno()).st_size)
            decompress = compression.decompressor(file.peek(8))
            stream = io.BufferedReader(decompress(file), _BUFFER_BYTES) if decompress else file
            with _as_sql(job, stream) as lines:
                _load(job, lines, lambda _: f"{in_bytes(os.lseek(file.fileno(), 0, os.SEEK_CUR))} of {total} are read")
    except compression.DAMAGE as error:
        raise BAD_DUMP.error(cause=f"it cannot be read: {reason(error)}") from None


def load_backup(job: DatabaseJob, user: str, command: Sequence[str]) -> None:
    """Load the dump that `command` writes when it runs as `user` on the fetched backup of `job`. Raises FarmError."""
    settings = [("User", user), ("ProtectSystem", "strict"), ("TemporaryFileSystem", "/dev/shm:mode=1777")]
    settings += [(key, "yes") for key in ("PrivateNetwork", "PrivateTmp", "PrivateIPC", "NoNewPrivileges")]
    settings += [("BindsTo", TASK_UNIT)]
    for directory in job.directories:
        copies = (Path(job.path + path) for path in (directory, os.path.realpath(directory)))
        if (copy := next((copy for copy in copies if copy.is_dir() and copy.resolve() == copy), None)) is None:
            raise BACKUP_LACKS_DIRECTORY.error(path=directory, has="other directories")
        settings.append(("BindPaths", f'"{copy}":"{os.path.realpath(directory)}"'))
    argv = systemd.attached(list(command), "farmd: a backup's database", "farm-backup-dump.service", settings)
    with _output_of(argv, BACKUP_NOT_READ, stdin=subprocess.DEVNULL) as process:
        _load(job, process.stdout or (), lambda count: f"{in_bytes(count)} are loaded")


@contextmanager
def _as_sql(job: DatabaseJob, stream: io.BufferedReader[Any]) -> Iterator[Iterable[bytes]]:
    """Yield the lines of SQL in the dump `stream`, which may be one of pg_dump's archives."""
    head = stream.peek(512)[:512]
    if head.startswith((b"\xff\xfe", b"\xfe\xff")):
        raise BAD_DUMP.error(cause="it is in UTF-16, as Windows PowerShell makes of all that it redirects")
    if not head.startswith((b"PGDMP", b"toc.dat\0")):
        if b"\0" in head[:20]:
            raise BAD_DUMP.error(cause="it is neither SQL nor an archive of pg_dump")
        yield chain([stream.readline().removeprefix(b"\xef\xbb\xbf")], stream)
        return
    if job.database.product is not Product.POSTGRESQL:
        raise BAD_DUMP.error(cause="it is of PostgreSQL, and the application has MariaDB")
    argv = ["pg_restore", "--no-owner", "--no-acl", "--no-tablespaces", "--no-subscriptions", "--file=-"]
    with _output_of(argv, ARCHIVE_OF_DUMP_NOT_READ, stdin=subprocess.PIPE, **_as_application(job, {})) as process:

        def feed() -> None:
            assert process.stdin is not None
            with suppress(*compression.DAMAGE), process.stdin:  # pg_restore then misses the rest, and says so.
                shutil.copyfileobj(stream, process.stdin)

        (feeder := threading.Thread(target=feed, daemon=True)).start()
        yield process.stdout or ()
        feeder.join()


@contextmanager
def _output_of(argv: Sequence[str], refusal: FindingKind, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run `argv` for a block that reads its output. If it fails, its words are the error: they explain the block's."""
    with tempfile.TemporaryFile() as errors:
        process = subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=errors, **options)
        try:
            yield process
        except FarmError:
            with suppress(subprocess.TimeoutExpired):
                process.wait(_TELL_S)
            if not process.returncode:
                process.kill()
                raise
        if process.wait():
            raise refusal.error(cause=_last_words(errors))


def _load(job: DatabaseJob, lines: Iterable[bytes], progress: Callable[[int], str]) -> None:
    """Send `lines` to the job's `target`. `progress` words how far that is, given the bytes that are sent."""
    assert job.login is not None
    product = job.database.product
    argv, variables = client_command(job.database, job.login, job.target)
    options = _as_application(job, variables | {"PGOPTIONS": PG_OPTIONS})
    sent, told_s = 0, time.monotonic()
    with tempfile.TemporaryFile() as errors, tempfile.TemporaryFile() as output:
        options |= {"stdin": subprocess.PIPE, "stdout": output, "stderr": errors}
        client = subprocess.Popen([*argv, *_OPTIONS[product]], _BUFFER_BYTES, **options)
        assert client.stdin is not None
        try:
            with suppress(BrokenPipeError), client.stdin:
                for line in (dumps.for_postgresql if product is Product.POSTGRESQL else dumps.for_mariadb)(lines):
                    sent += client.stdin.write(line)
                    if sent % 64 == 0 and time.monotonic() > told_s + _TELL_S:
                        told_s = time.monotonic()
                        tasks.tell(progress(sent))
                if product is Product.POSTGRESQL:
                    client.stdin.write(b"\n;ANALYZE")
                client.stdin.write(b"\n;" + _COUNT_TABLES[product] + b"\n")
            tasks.tell("all is sent, and the server works on the last statements")
            if client.wait():
                raise DUMP_NOT_LOADED.error(product=product.brand, cause=_last_words(errors))
        finally:
            client.kill()
            client.wait()
        output.seek(max(0, output.tell() - 100))
        match output.read().split()[-2:]:
            case [b"tables", count] if int(count):
                pass
            case _:
                raise BAD_DUMP.error(cause="it makes no table")


def _as_application(job: DatabaseJob, variables: Mapping[str, str]) -> dict[str, Any]:
    """Return the options of `subprocess.Popen` that run a program as the user of the job's application."""
    user = pwd.getpwnam(layout.user(job.application))
    environment = {"PATH": os.environ.get("PATH", os.defpath), "LANG": "C.UTF-8", **variables}
    return {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": [], "env": environment, "cwd": "/"}


def _last_words(errors: IO[bytes]) -> str:
    errors.seek(max(0, errors.seek(0, os.SEEK_END) - 1000))
    lines = errors.read().decode(errors="replace").strip().splitlines()
    return private(" ".join(lines[-2:]).replace("psql:<stdin>:", "line ")[-400:] or "nothing")
