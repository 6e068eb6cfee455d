# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL under pgbench for `bench.mirror.write`: alone, or with its own synchronous standby."""

from __future__ import annotations

import re
import shutil
import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.mirror.support.certificates import make_credentials
from tests.mirror.support.databases import as_postgres, postgres, postgres_programs

ADDRESS = "127.54.32.1"
"""Where a standby finds its primary. A PostgreSQL of this machine's own may have 127.0.0.1."""
BULK_ROWS = 20_000


@dataclass(frozen=True, slots=True)
class Load:
    """How many branches pgbench's bank has (15 MB each), and how many of its pages PostgreSQL keeps in memory."""

    scale: int
    shared_buffers: str


def _own_folder(folder: Path) -> Path:
    folder.mkdir(mode=0o700)
    shutil.chown(folder, "postgres", "postgres")
    return folder


class Database:
    """A PostgreSQL cluster with pgbench's tables, in `folder`/data."""

    def __init__(self, folder: Path, sockets: Path, load: Load) -> None:
        self._data, self._sockets, self._load = folder / "data", _own_folder(sockets), load
        self._standby: Path | None = None
        self._address = ""

    def make(self) -> None:
        """Fill an empty folder."""
        initdb = postgres_programs() / "initdb"
        as_postgres(initdb, "-D", _own_folder(self._data), "-A", "trust", "--no-instructions", "--no-sync")
        with self.running():
            self.call("pgbench", "-i", "-q", "-s", str(self._load.scale))

    def add_standby(self, folder: Path, *, tls: bool, link: tuple[str, str] | None = None) -> None:
        """Stream to a standby in `folder` over TCP. A commit waits until the standby has it on disk."""
        self._standby = _own_folder(folder)
        self._address, reached_at = link or (ADDRESS, ADDRESS)
        with (self._data / "pg_hba.conf").open("a") as rules:
            rules.write(f"host replication all {reached_at}/32 trust\n")
        shutil.copytree(self._data, folder / "data")
        (folder / "data/standby.signal").touch()
        mode = "require" if tls else "disable"
        source = f"host={reached_at} sslmode={mode} sslcert={folder}/none"  # The default is in root's closed home.
        (folder / "data/postgresql.auto.conf").write_text(f"primary_conninfo = '{source}'\n")
        keys, _ = make_credentials(folder / "keys")
        (self._data / "postgresql.auto.conf").write_text(
            f"synchronous_standby_names = '*'\nssl = on\nwal_keep_size = 256MB\n"
            f"ssl_cert_file = '{keys['certificate']}'\nssl_key_file = '{keys['key']}'\n"
        )
        for path in folder.rglob("*"):
            shutil.chown(path, "postgres", "postgres")

    def run(self, seconds: int, clients: tuple[int, ...], into: dict[str, list[float]]) -> None:
        """TPC-B and a bulk insert, from a warm page cache: a mount has its own, and some hosts reclaim idle pages."""
        for file in filter(Path.is_file, (self._data / "base").rglob("*")):
            file.read_bytes()
        with self.running():
            for count in clients:
                said = self.call("pgbench", "-c", str(count), "-j", "1", "-T", str(seconds), "-n")
                tps = next(line for line in said.splitlines() if line.startswith("tps")).split()[2]
                into[f"pgbench {count} tps"].append(float(tps))
            self.call("psql", "-c", "create table if not exists bulk (n int, t char(100))", "-c", "truncate bulk")
            insert = ("-c", f"insert into bulk select n, n from generate_series(1, {BULK_ROWS}) n")
            said = self.call("psql", "-c", "\\timing", *insert * 3)
            into["bulk ms"].append(statistics.median(map(float, re.findall(r"Time: ([\d.]+) ms", said))))

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the server, and its standby, during a block."""
        buffers, standby = self._load.shared_buffers, self._standby
        with postgres(self._data, self._sockets, buffers, self._address):
            if standby is None:
                yield
                return
            with postgres(standby / "data", standby, buffers):
                # This commit returns when the standby has caught up.
                self.call("psql", "-c", "update pgbench_branches set bbalance = bbalance")
                yield

    def call(self, program: str, *options: str, database: str = "postgres") -> str:
        """Return the output of one of PostgreSQL's clients."""
        return as_postgres(postgres_programs() / program, "-h", self._sockets, *options, database, timeout_s=300)
