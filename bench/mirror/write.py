# SPDX-License-Identifier: Apache-2.0
"""Writing through a mirror, beside the plain directory in the same run: writes, creates, pgbench.

`python -m bench.mirror.write` takes six minutes, `--quick` two. Both nodes, both disks and the load share
this machine, and every case runs in turns with all others, so that what disturbs the machine disturbs them all alike.
The disks are ext4 on loop devices on tmpfs: journal commits are real, seeks are not. "CPU" is of the writer and both
engines. The case "standby" is PostgreSQL's own synchronous replication over TCP, on the same two disks. PostgreSQL
also runs over links with a delay. Exits 1 if `barrier` misses a goal beside that standby.
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path

from bench.mirror.pgbench import Database, Load
from bench.mirror.places import MIB, Place, disk, place
from bench.report import publish, table
from tests.mirror.support.far_link import reflecting

CASES = ["bare", "strict, TLS"]
"""A module's mirror is always encrypted."""
BARRIER, STANDBY = "barrier, TLS", "standby, TLS"
DATABASE_CASES = ["strict, TLS", BARRIER, STANDBY]
ROUND_TRIPS_MS = (1, 5)
_BULK_GOAL = 1.5
CLIENTS = (1, 8)
DEFAULTS = Load(10, "128MB")

Series = dict[str, dict[str, list[float]]]
Medians = dict[str, dict[str, float]]


def cpu_s(place: Place) -> float:
    """CPU time of this process and the engines so far, from the scheduler, to the nanosecond."""
    total = 0
    for process in (os.getpid(), *place.engines):
        for each in Path(f"/proc/{process}/task").glob("*/schedstat"):
            total += int(each.read_text().split()[0])
    return total / 1e9


def timed(at: Place, count: int, once: Callable[[int], None]) -> tuple[float, float]:
    """Median seconds of one call, and CPU seconds a call, of `count` calls."""
    took = []
    before = cpu_s(at)
    for number in range(count):
        start = time.perf_counter()
        once(number)
        took.append(time.perf_counter() - start)
    return statistics.median(took), (cpu_s(at) - before) / count


@contextmanager
def scratch_file(at: Place, size: int) -> Iterator[int]:
    """A file of 64 pieces of `size` that is there already: overwriting is what databases do."""
    path = at.folder / f"scratch-{size}"
    fd = os.open(path, os.O_CREAT | os.O_RDWR)
    try:
        if os.fstat(fd).st_size < 64 * size:
            for number in range(64):
                os.pwrite(fd, bytes(size), number * size)
        yield fd
    finally:
        os.close(fd)


def writes(at: Place, into: dict[str, list[float]]) -> None:
    """Overwrites of 1 MiB in sequence and of 4 KiB, the latter also with fdatasync."""
    large, small = os.urandom(MIB), os.urandom(4096)
    with scratch_file(at, MIB) as fd:
        wall, cpu = timed(at, 40, lambda number: _put(fd, large, number % 64 * MIB))
    into["1 MiB GB/s"].append(MIB / wall / 1e9)
    into["CPU us"].append(cpu * 1e6)
    with scratch_file(at, 4096) as fd:
        wall, cpu = timed(at, 300, lambda number: _put(fd, small, number % 64 * 4096))
        into["4 KiB us"].append(wall * 1e6)
        into["its CPU us"].append(cpu * 1e6)
        wall, _ = timed(at, 100, lambda number: _put(fd, small, number % 64 * 4096, sync=True))
        into["4 KiB + fdatasync us"].append(wall * 1e6)
    at.await_acks()


def _put(fd: int, data: bytes, offset: int, sync: bool = False) -> None:
    os.pwrite(fd, data, offset)
    if sync:
        os.fdatasync(fd)


def creates(at: Place, into: dict[str, list[float]]) -> None:
    """Small files a second: create, write 4 KiB, close; then unlinked."""
    data, where = os.urandom(4096), at.folder / "many"
    where.mkdir()

    def once(number: int) -> None:
        fd = os.open(where / str(number), os.O_CREAT | os.O_WRONLY | os.O_EXCL)
        os.write(fd, data)
        os.close(fd)

    wall, _ = timed(at, 300, once)
    into["creates/s"].append(1 / wall)
    shutil.rmtree(where)
    at.await_acks()


def file_system(cases: list[str], rounds: int) -> Medians:
    """Writes and creates in each case, in turns."""
    found: Series = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="mirrorfs-") as scratch, ExitStack() as stack:
        base = Path(scratch)
        disks = (stack.enter_context(disk(base, "one", "2G")), stack.enter_context(disk(base, "two", "2G")))
        places = {case: stack.enter_context(place(case, disks)) for case in cases}
        for _ in range(rounds):
            for case, at in places.items():
                writes(at, found[case])
                creates(at, found[case])

    return medians(found)


@contextmanager
def databases(load: Load, cases: list[str], round_trip_ms: int = 0) -> Iterator[dict[str, tuple[Place, Database]]]:
    """For each case: a place and a cluster in it, all there at the same time."""
    with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="mirrorfs-") as scratch, ExitStack() as stack:
        base = Path(scratch)
        base.chmod(0o755)
        seed = base / "seed"
        seed.mkdir(mode=0o755)
        Database(seed, base / "sockets", load).make()
        disks = (stack.enter_context(disk(base, "one", "6G")), stack.enter_context(disk(base, "two", "6G")))
        link = stack.enter_context(reflecting(round_trip_ms, round_trip_ms)) if round_trip_ms else None
        made = {}
        for number, case in enumerate(cases):
            at = stack.enter_context(place(case, disks, seed, link))
            database = Database(at.folder, base / f"sockets-{number}", load)
            if case.startswith("standby"):
                database.add_standby(disks[1] / f"pg-{number}", tls=case.endswith("TLS"), link=link)
            made[case] = (at, database)
        yield made


def transactions(load: Load, cases: list[str], rounds: int, seconds: int, round_trip_ms: int = 0) -> Medians:
    """pgbench in each case, in turns."""
    found: Series = defaultdict(lambda: defaultdict(list))
    with databases(load, cases, round_trip_ms) as made:
        for _ in range(rounds):
            for case, (_, database) in made.items():
                database.run(seconds, CLIENTS, found[case])
    return medians(found)


def medians(found: Series) -> Medians:
    """One figure of each series. PostgreSQL's also as shares of two other cases, turn by turn: they ran together."""
    figures = {case: {name: statistics.median(values) for name, values in of.items()} for case, of in found.items()}
    for case, of in found.items():
        for name, other in product(of, ("bare", STANDBY)):
            if name.startswith(("pgbench", "bulk")) and other in found:
                turns = zip(of[name], found[other][name], strict=True)
                share = f"{name.rpartition(' ')[0]} / {other.partition(',')[0]}"
                figures[case][share] = statistics.median(mine / theirs for mine, theirs in turns)
    return figures


def show(title: str, figures: Medians) -> None:
    """A table."""
    columns = list(next(iter(figures.values())))
    rows = []
    for case, of in figures.items():
        cells = [round(of[name], 2 if of[name] < 100 else 0) if name in of else "-" for name in columns]
        rows.append([case, *cells])
    print(f"\n{title}\n{table(['case', *columns], rows)}", flush=True)


def measure_writes(quick: bool) -> dict[str, Medians]:
    """Writes and creates."""
    found = file_system(CASES, 3 if quick else 9)
    show("writes and creates (medians)", found)
    return {"ext4": found}


def measure_pgbench(quick: bool) -> dict[str, Medians]:
    """The mirror beside PostgreSQL's own standby."""
    found = {"default": transactions(DEFAULTS, ["bare", *DATABASE_CASES], 1 if quick else 5, 2)}
    show(f"TPC-B of scale {DEFAULTS.scale}, {DEFAULTS.shared_buffers} of buffers (medians)", found["default"])
    for round_trip_ms in ROUND_TRIPS_MS:
        found[f"{round_trip_ms} ms"] = transactions(DEFAULTS, DATABASE_CASES, 1 if quick else 3, 2, round_trip_ms)
        show(f"with a round trip of {round_trip_ms} ms", found[f"{round_trip_ms} ms"])
    return found


def missed_goals(found: dict[str, Medians]) -> Iterator[str]:
    """Yield a few words for each goal that `barrier` misses."""
    for link, cases in found.items():
        for name, share in cases.get(BARRIER, {}).items():
            if name.endswith("/ standby") and (share > _BULK_GOAL if name.startswith("bulk") else share < 1):
                yield f"{link}, {name} {share:.2f}"


PARTS = {"writes": measure_writes, "pgbench": measure_pgbench}


def main() -> int:
    """Measure, print tables, keep JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="few rounds: a try, not a figure")
    parser.add_argument("--only", choices=PARTS, help="one of the two parts")
    arguments = parser.parse_args()
    missed: list[str] = []
    for part in [arguments.only] if arguments.only else PARTS:
        found = PARTS[part](arguments.quick)
        print(publish(f"mirror-{part}", {"quick": arguments.quick, "medians": found}))
        missed += missed_goals(found)
    print(f"goals missed: {'; '.join(missed) or 'none'}")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
