# SPDX-License-Identifier: Apache-2.0
"""Run PostgreSQL's programs for the mirror's tests and benches."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def postgres_programs() -> Path:
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    assert found, "PostgreSQL is missing: apt-get install postgresql"
    return found[-1].parent


def as_postgres(*command: object, timeout_s: float = 200) -> str:
    done = subprocess.run(
        ["setpriv", "--reuid", "postgres", "--regid", "postgres", "--clear-groups", *map(str, command)],
        capture_output=True,
        text=True,
        check=False,
        cwd="/",
        timeout=timeout_s,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@contextmanager
def postgres(data: Path, sockets: Path, shared_buffers: str = "32MB", address: str = "") -> Iterator[Path]:
    """A server on `data`, reachable through a socket in `sockets`, and at `address` if there is one."""
    programs = postgres_programs()
    options = f"-c listen_addresses={address} -c unix_socket_directories={sockets} -c shared_buffers={shared_buffers}"
    control = [programs / "pg_ctl", "-D", data, "-w", "-s"]
    try:
        as_postgres(*control, "-l", sockets / "log", "-o", options, "start")
    except AssertionError as error:
        raise AssertionError((sockets / "log").read_text()[-2000:]) from error
    try:
        yield programs
    finally:
        as_postgres(*control, "-m", "fast", "stop")
