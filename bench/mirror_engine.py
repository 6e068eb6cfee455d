# SPDX-License-Identifier: Apache-2.0
"""What would a resync from the activity log cost if the checksum engine sent its rounds?

    sudo .venv/bin/python -m bench.mirror_engine [--files 10000,200000] [--big-mb 1024] [--rounds 9] [--folder DIR]

The trees, the changes and the link are those of `bench.mirror_failback`. Two cases are added: all files in one
directory, and a program that writes during the resync. 4 % of 1024 MiB are as many blocks as 1 % of 4 GiB. Four ways
take turns, each with changes at the same places:

- `log`: the product's resync.
- `engine`: the product's checksum engine over the named paths, as in `verify --repair`, but through the page cache.
- `ranges`: a prototype of the engine that compares only the logged ranges of large files.
- `trimmed`: that prototype without the work that the log makes needless (see `engine_prototype`).

All four run inside the product's resync, with its rounds and its frozen last round (see `engine_worker`). `failback` is
from the order to the attached stream, and `held` the part of it in which changes wait. `durable` is `failback` and the
sync of the target's file system after it. `times log` is the median of a turn's `failback` over that of `log` in the
same turn. After each resync the changed files must be equal.
"""

from __future__ import annotations

import argparse
import os
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from bench import engine_prototype
from bench.link import shaped
from bench.mirror_failback import BLOCK, CHANGED, PER_FOLDER, connect_over_link
from bench.report import publish, table
from farmd.base.files import handles
from farmd.trees.beneath import sync_file_system
from tests.mirror.support.logpair import LogPair
from tests.mirror.support.pair import EngineProcess

WORKER = "bench.engine_worker"
Way = dict[str, Any]
"""The fields of the order `way`."""
Write = tuple[str, int, int]
"""A path, an offset and a length."""


@dataclass(frozen=True, slots=True)
class Case:
    """`writes` chooses the places of one turn. `busy`: a program goes on writing during the resync."""

    name: str
    writes: Callable[[random.Random], list[Write]]
    gbit: int = 10
    fsync: bool = False
    busy: bool = False


class TrialPair(LogPair):
    """Both nodes run `engine_worker`; `way` counts for the next resync."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder=folder, connect=connect_over_link)
        self.way: Way = {"engine": False, "library": None}
        self.pair.primary.close()
        self.pair.primary = EngineProcess(module=WORKER)

    def new_target(self, *inherited: int) -> EngineProcess:
        """Tells both nodes the way; the target loads its library before it is confined."""
        target = EngineProcess(*inherited, module=WORKER)
        for node in (self.primary, target):
            node.do("way", **self.way)
        return target


def all_ways(folder: Path) -> dict[str, Way]:
    """Builds the prototypes in `folder`."""
    ways: dict[str, Way] = {"log": {"engine": False, "library": None}, "engine": {"engine": True, "library": None}}
    for name, edits in {"ranges": engine_prototype.RANGES, "trimmed": engine_prototype.TRIMMED}.items():
        ways[name] = {"engine": True, "library": str(engine_prototype.build(folder / name, edits))}
    return ways


def write(root: Path, writes: list[Write], *, fsync: bool = False) -> None:
    """Put new random bytes at these places."""
    for path, offset, length in writes:
        with handles.scoped(os.open(root / path, os.O_WRONLY)) as fd:
            os.pwrite(fd, random.randbytes(length), offset)
            if fsync:
                os.fsync(fd)


@contextmanager
def writing(root: Path, writes: list[Write]) -> Iterator[None]:
    """Meanwhile a thread writes to one of these places every 5 ms."""
    done = threading.Event()

    def work() -> None:
        while not done.wait(0.005):
            write(root, [random.choice(writes)])

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def compare(pair: TrialPair, writes: list[Write]) -> None:
    """After each resync, because a later one could mend what this one has left out. Raises SystemExit."""
    for path, offset, length in writes:
        seen = []
        for root in (pair.backing, pair.copy):
            with handles.scoped(os.open(root / path, os.O_RDONLY)) as fd:
                seen.append((os.pread(fd, length, offset), os.fstat(fd).st_mtime_ns))
        if seen[0] != seen[1]:
            raise SystemExit(f"{path} differs at byte {offset} after a resync by {pair.way}")


def one_resync(pair: TrialPair, case: Case, writes: list[Write]) -> dict[str, float]:
    """Part the nodes, write, and bring the target back."""
    pair.await_empty_log()
    pair.part()
    write(pair.mount, writes, fsync=case.fsync)
    with handles.scoped(os.open(pair.copy, os.O_RDONLY)) as copy:
        sync_file_system(copy)  # Both trees share a file system. The target's sync must not pay for the primary's.
        with writing(pair.mount, writes) if case.busy else nullcontext():
            came = pair.fail_back()
        since = time.monotonic()
        sync_file_system(copy)
        sync_s = time.monotonic() - since
    pair.primary.do("checkpoint")  # Otherwise the log keeps for 30 s what the program wrote after the resync.
    pair.primary.wait_for("checkpoint")
    compare(pair, writes)
    seconds = {"failback_ms": came["seconds"], "held_ms": came["frozen_s"], "durable_ms": came["seconds"] + sync_s}
    return {name: round(each * 1000, 1) for name, each in seconds.items()} | {"rounds": came["rounds"]}


def in_turns(pair: TrialPair, case: Case, ways: dict[str, Way], rounds: int) -> list[dict[str, Any]]:
    """One result for each way: medians, and the `failback_ms` of each turn. Another way begins each turn."""
    names, chance = list(ways), random.Random(1)
    series: dict[str, list[dict[str, float]]] = {name: [] for name in names}
    for turn in range(rounds):
        writes, first = case.writes(chance), turn % len(names)
        for name in names[first:] + names[:first]:
            pair.way = ways[name]
            series[name].append(one_resync(pair, case, writes))
    wire_ms = round(sum(length for _, _, length in writes) * 8 / case.gbit / 1e6, 1)
    results = []
    for name, turns in series.items():
        medians = {figure: round(statistics.median(one[figure] for one in turns), 1) for figure in turns[0]}
        times = [one["failback_ms"] / log["failback_ms"] for one, log in zip(turns, series["log"], strict=True)]
        results.append(
            {"case": case.name, "gbit": case.gbit, "way": name, **medians}
            | {"times_log": round(statistics.median(times), 2), "wire_ms": wire_ms}
            | {"turns_ms": " ".join(str(one["failback_ms"]) for one in turns)}
        )
        print(f"  {results[-1]}", file=sys.stderr, flush=True)
    return results


def trees(counts: list[int], big_mb: int) -> Iterator[tuple[dict[str, int], list[Case]]]:
    """Each tree, as the sizes of its files, with its cases."""

    def some_files(paths: list[str], chance: random.Random) -> list[Write]:
        return [(path, 700, 64) for path in chance.sample(paths, CHANGED)]

    def some_blocks(percent: int, chance: random.Random) -> list[Write]:
        blocks = (big_mb << 20) // BLOCK
        return [("big", block * BLOCK, BLOCK) for block in chance.sample(range(blocks), blocks * percent // 100)]

    for count in counts:
        sizes = {f"d{number // PER_FOLDER}/f{number}": 1500 + number % 1000 for number in range(count)}
        name, writes = f"{CHANGED} of {count} files", partial(some_files, list(sizes))
        yield sizes, [Case(name, writes), Case(f"{name}, fsync each", writes, fsync=True)]
    for count in counts[:1]:
        sizes = {f"d/f{number}": 1500 + number % 1000 for number in range(count)}
        yield sizes, [Case(f"{CHANGED} of {count} files in one directory", partial(some_files, list(sizes)))]
    if big_mb:
        few, many = ((f"{percent} % of {big_mb} MiB", partial(some_blocks, percent)) for percent in (1, 4))
        busy = Case(f"{many[0]}, a program writes", many[1], busy=True)
        yield {"big": big_mb << 20}, [Case(*few), Case(*many), Case(*many, gbit=1), busy]


def fill(pair: LogPair, sizes: dict[str, int]) -> None:
    """Give both nodes the same files of random bytes."""
    for path, size in sizes.items():
        (pair.backing / path).parent.mkdir(exist_ok=True)
        with (pair.backing / path).open("wb") as file:
            for at in range(0, size, 1 << 20):
                file.write(random.randbytes(min(1 << 20, size - at)))
    subprocess.run(["cp", "-a", "--reflink=never", f"{pair.backing}/.", str(pair.copy)], check=True)


def run(folder: Path, counts: list[int], big_mb: int, rounds: int) -> list[dict[str, Any]]:
    """All cases."""
    ways, results = all_ways(folder), []
    for sizes, cases in trees(counts, big_mb):
        pair = TrialPair(folder)
        fill(pair, sizes)
        with pair:
            for case in cases:
                with shaped(case.gbit):
                    pair.fail_back()  # so that the log begins empty
                    results += in_turns(pair, case, ways, rounds)
                    pair.await_empty_log()
                    pair.part()
            subprocess.run(["diff", "-rq", str(pair.backing), str(pair.copy)], check=True)
    return results


def main() -> int:
    """Print the table, write the JSON."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--files", default="10000,200000")
    parser.add_argument("--big-mb", type=int, default=1024)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--folder", type=Path, default=Path("/var/tmp"), help="on the file system to measure")
    arguments = parser.parse_args()
    counts = [int(word) for word in arguments.files.split(",") if word]
    with tempfile.TemporaryDirectory(prefix="engine-bench-", dir=arguments.folder) as folder:
        results = run(Path(folder), counts, arguments.big_mb, arguments.rounds)
    columns = ["case", "gbit", "way", "failback_ms", "times_log", "held_ms", "durable_ms", "rounds", "wire_ms"]
    print(table([name.replace("_", " ") for name in columns], [[one[name] for name in columns] for one in results]))
    print(publish("mirror-engine", {"sizes": vars(arguments) | {"folder": str(arguments.folder)}, "cases": results}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
