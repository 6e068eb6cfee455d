# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.modules.databases.migrating FOLDER`: carries out one `MigrationJob`, as root."""

from __future__ import annotations

import asyncio
import secrets
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import IO, Any

from farmd.base import programs
from farmd.base.findings.catalogue.migrations import MIGRATION_FAILED, TRIAL_START_FAILED
from farmd.base.privacy import private
from farmd.base.terminal import printable
from farmd.config.app.values import MIGRATE, WEB
from farmd.config.module.values import PublicEntry
from farmd.config.upload_folders import application_uploads
from farmd.host import systemd, tasks
from farmd.model.databases import Product, reader_of
from farmd.model.tasks import MIGRATION_TASK, task_unit
from farmd.modules.apps import layout, units
from farmd.modules.apps.launch import PROBE
from farmd.modules.checks.http import HttpCheck
from farmd.modules.checks.probe import CheckFailed
from farmd.modules.databases.copies import DataCopies, SqlCopies, SqliteCopies
from farmd.modules.databases.job import DatabaseAction, DatabaseJob, MigrationAction, MigrationJob
from farmd.modules.databases.mariadb import MariaDb
from farmd.modules.databases.postgresql import PostgreSql
from farmd.modules.databases.sql_server import SqlServer

_LAST_LINES = 25
_LONGEST_LINE = 300
_POLL_S = 0.1
_PROBE_S = 300.0
"""A `migrate` that only reads may still try a write again and again."""

UnitSettings = Sequence[tuple[str, str]]


def carry_out(job: MigrationJob) -> Mapping[str, Any] | None:
    """Do what `job` says, and return its result. Raises FarmError and OSError."""
    match job.action:
        case MigrationAction.PROBE:
            with _read_only(job) as settings:
                return {"is_empty": not _run(job, PROBE, settings, _PROBE_S)[0]}
        case MigrationAction.KEEP:
            _copies(job).keep(job.copy)
        case MigrationAction.RESTORE:
            _copies(job).restore(job.copy)
        case MigrationAction.PUT_BACK:
            _copies(job).put_back(job.copy)
        case MigrationAction.DISCARD:
            _copies(job).discard(job.copy)
        case MigrationAction.MIGRATE:
            status, lines = _run(job, MIGRATE, (), job.within_s)
            if status:
                cause = private(lines[-1]) if lines else f"exit status {status}"
                raise MIGRATION_FAILED.error(application=job.application, cause=cause, output=lines)
            return {"output": lines}
        case MigrationAction.START:
            _try_web_process(job)
    return None


def _server(job: MigrationJob) -> SqlServer:
    assert job.database is not None
    of_server = DatabaseJob(DatabaseAction.CHECK, job.application, job.database, job.unit)
    return PostgreSql(of_server) if job.database.product is Product.POSTGRESQL else MariaDb(of_server)


def _copies(job: MigrationJob) -> DataCopies:
    if job.database is None:
        return SqliteCopies(job.application, job.data)
    return SqlCopies(job.application, _server(job), job.database.names)


@contextmanager
def _read_only(job: MigrationJob) -> Iterator[UnitSettings]:
    """Yield the settings of a unit that can only read the application's data, and reaches only its databases."""
    name = job.application
    settings = [
        ("ReadOnlyPaths", f"-{application_uploads(name)} -{layout.data_folder(name)}"),
        ("IPAddressDeny", "any"),
    ]
    settings += [("IPAddressAllow", address) for address in job.servers]
    if job.database is None or job.login is None:
        yield settings
        return
    server, login = _server(job), replace(job.login, user=reader_of(name), password=secrets.token_hex(24))
    with tempfile.NamedTemporaryFile("w", dir=sys.argv[1]) as file:
        print(f"{job.database.product.secret}={login.url(job.database.product)}", file=file, flush=True)
        server.admit_reader(login.password)
        try:
            yield [*settings, ("EnvironmentFile", file.name)]  # The later file wins.
        finally:
            server.lock([login.user])


def _start(job: MigrationJob, process: str, settings: UnitSettings, **streams: Any) -> subprocess.Popen[bytes]:
    """Start `process` of the job's build in a unit that ends with this task."""
    name = job.application
    unit = layout.probe_unit(name) if process == PROBE else layout.command_unit(name)
    programs.run(["systemctl", "stop", "--", unit])  # That of a task that was killed may not have ended yet.
    of_build = units.build_settings(name, Path(job.build)) if job.build else []
    settings = [*units.service_settings(name), *of_build, *settings, ("BindsTo", task_unit(MIGRATION_TASK))]
    argv = systemd.attached(units.launcher_argv(name, job.port, process), f"farmd: {process} of {name}", unit, settings)
    return subprocess.Popen(argv, stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT, **streams)


def _run(job: MigrationJob, process: str, settings: UnitSettings, within_s: float) -> tuple[int, list[str]]:
    """Run `process` to its end, and return its exit status and last lines."""
    with _start(job, process, [*settings, ("RuntimeMaxSec", f"{within_s:g}")], stdout=subprocess.PIPE) as running:
        assert running.stdout is not None
        lines = _last_lines(running.stdout, tells=process == MIGRATE)
    return running.returncode, lines


def _last_lines(output: IO[bytes], *, tells: bool = False) -> list[str]:
    lines: deque[str] = deque(maxlen=_LAST_LINES)
    for raw in output:
        if line := printable(raw.decode(errors="replace").rstrip()[:_LONGEST_LINE]):
            lines.append(line)
            if tells:
                tasks.tell(line)
    return list(lines)


def _try_web_process(job: MigrationJob) -> None:
    """Start the web process, and stop it when its page has answered. Raises FarmError if it does not."""
    runtime = layout.health_file(job.application).parent.name
    settings = [("RuntimeDirectory", runtime), ("RuntimeDirectoryPreserve", "yes"), ("KillSignal", "SIGKILL")]
    with tempfile.TemporaryFile() as output:
        with _start(job, WEB, settings, stdout=output) as running:
            try:
                failure = asyncio.run(_await_page(job, running))
            finally:
                programs.run(["systemctl", "stop", "--", layout.command_unit(job.application)])
        if failure:
            output.seek(0)
            raise TRIAL_START_FAILED.error(application=job.application, cause=failure, output=_last_lines(output))


async def _await_page(job: MigrationJob, running: subprocess.Popen[bytes]) -> str:
    """Return why the application's page has not answered in time; "" if it has."""
    check = HttpCheck(f"http://127.0.0.1:{job.port}{job.page}", host=job.host, entry=PublicEntry("https", 443))
    failure = f"its page has not answered within {job.within_s:g} s"
    with suppress(TimeoutError):
        async with asyncio.timeout(job.within_s):
            while running.poll() is None:
                try:
                    await check.poll()
                except CheckFailed as error:
                    failure = printable(str(error))
                    await asyncio.sleep(_POLL_S)
                else:
                    return ""
            return "it has ended right after its start"
    return failure


if __name__ == "__main__":
    tasks.run_task(MigrationJob, carry_out)
