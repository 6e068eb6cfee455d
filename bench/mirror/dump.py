# SPDX-License-Identifier: Apache-2.0
"""Bulk work in PostgreSQL on a mirror with `barrier`, beside PostgreSQL's own synchronous standby.

    python -m bench.mirror.dump [--scale 10]

`import` gives pgbench's tables to psql as a plain dump, with the settings of `farmctl module import`. `copy` is what a
maintenance keeps for the way back: farmd's statements on the mirror, and a plain CREATE DATABASE beside the standby.
Each ends with a checkpoint, and both sides take turns. Exits 1 if the mirror takes over 1.5 times as long.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from pathlib import Path

from bench.mirror import write
from bench.mirror.pgbench import Database, Load
from bench.report import publish, table
from farmd.modules.databases.loading import PG_OPTIONS
from farmd.modules.databases.postgresql import COPY_DATABASE

_TURNS = 3
_GOAL = 1.5
_COPIES = {
    write.BARRIER: COPY_DATABASE.format(source="loaded", target="kept"),
    write.STANDBY: "CREATE DATABASE kept TEMPLATE loaded",
}


def turn(database: Database, dump: Path, copy: Path) -> dict[str, float]:
    """Return the seconds for the SQL in the file `dump`, and then for that in `copy`."""

    def timed(file: Path, target: str) -> float:
        began_s = time.monotonic()
        database.call("psql", "-v", "ON_ERROR_STOP=1", "-f", str(file), "-c", "checkpoint", database=target)
        return time.monotonic() - began_s

    with database.running():
        database.call("psql", "-c", "create database loaded", "-c", "checkpoint")
        seconds = {"import": timed(dump, f"dbname=loaded options='{PG_OPTIONS}'"), "copy": timed(copy, "postgres")}
        database.call("psql", "-c", "drop database loaded", "-c", "drop database kept")
    return seconds


def main() -> int:
    """Measure, print a table, keep JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=int, default=10, help="of pgbench, 15 MB each")
    load = Load(parser.parse_args().scale, write.DEFAULTS.shared_buffers)
    turns: dict[str, list[dict[str, float]]] = {case: [] for case in _COPIES}
    with write.databases(load, list(_COPIES)) as made, tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        dump, copy = Path(folder, "dump.sql"), Path(folder, "copy.sql")
        with (source := made[write.STANDBY][1]).running():
            dump.write_text(source.call("pg_dump"))
        for _ in range(_TURNS):
            for case, (_, database) in made.items():
                copy.write_text(_COPIES[case])
                turns[case].append(turn(database, dump, copy))
    rows = {}
    for work in ("import", "copy"):
        ours, theirs = ([seconds[work] for seconds in turns[case]] for case in _COPIES)
        ratios = [mine / other for mine, other in zip(ours, theirs, strict=True)]
        rows[work] = [round(statistics.median(series), 2) for series in (ours, theirs, ratios)]
    print(table(("", "mirror, s", "standby, s", "ratio"), [(work, *row) for work, row in rows.items()]))
    times = {work: dict(zip(("mirror_s", "standby_s", "ratio"), row, strict=True)) for work, row in rows.items()}
    print(f"written to {publish('mirror-dump', {'scale': load.scale, 'turns': _TURNS, 'times': times})}")
    return int(any(ratio > _GOAL for *_, ratio in rows.values()))


if __name__ == "__main__":
    sys.exit(main())
