# SPDX-License-Identifier: Apache-2.0
"""Many small files through a mirror: created, cloned by git, read by tar and removed, beside ext4 in the same run.

`python -m bench.mirror.small` takes half a minute. Both nodes and both disks share this machine; the disks are ext4 on
loop devices on tmpfs. Shown is the best of several turns, and how many times as long as in the plain directory it took.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from bench.mirror.places import disk, place
from bench.report import publish, table

CASES = ("bare", "mounted alone", "strict")
Seconds = dict[str, dict[str, float]]


def run(*words: object) -> None:
    """A program that must succeed."""
    subprocess.run([str(word) for word in words], check=True, capture_output=True)


def repository(folder: Path, files: int) -> Path:
    """A git repository of small files in 40 directories."""
    for number in range(files):
        path = folder / f"d{number % 40}/f{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(2000))
    git = ("git", "-C", folder, "-c", "user.name=bench", "-c", "user.email=bench@localhost")
    run("git", "init", "-q", folder)
    run(*git, "add", ".")
    run(*git, "commit", "-qm", "files")
    return folder


def create(folder: Path, files: int) -> None:
    """Create, write 4 KiB, close."""
    folder.mkdir()
    for number in range(files):
        fd = os.open(folder / str(number), os.O_CREAT | os.O_WRONLY | os.O_EXCL)
        os.write(fd, bytes(4096))
        os.close(fd)


def work(folder: Path, source: Path, files: int) -> dict[str, Callable[[], None]]:
    """What is timed, in this order."""
    many, clone = folder / "many", folder / "clone"
    read = ("sh", "-c", f"tar c -C {folder} many clone | cat >/dev/null")  # tar reads nothing if it writes there itself
    return {
        "create": lambda: create(many, files),
        "git clone": lambda: run("git", "clone", "-q", "--no-hardlinks", source, clone),
        "tar": lambda: run(*read),
        "rm -r": lambda: run("rm", "-r", many, clone),
    }


def measure(turns: int, files: int) -> Seconds:
    """The best of all turns."""
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="mirror-small-") as scratch, ExitStack() as stack:
        base = Path(scratch)
        source = repository(base / "source", files)
        disks = (stack.enter_context(disk(base, "one", "2G")), stack.enter_context(disk(base, "two", "2G")))
        places = {case: stack.enter_context(place(case, disks)) for case in CASES}
        for _ in range(turns):
            for case, at in places.items():
                for name, job in work(at.folder, source, files).items():
                    began = time.perf_counter()
                    job()
                    found[case][name].append(time.perf_counter() - began)
                at.await_acks()
    return {case: {name: min(took) for name, took in of.items()} for case, of in found.items()}


def main() -> None:
    """Measure, print a table, keep JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--files", type=int, default=1000)
    arguments = parser.parse_args()
    best = measure(arguments.turns, arguments.files)
    bare = best["bare"]
    rows = [[case, *(f"{s * 1e3:.0f} ms, {s / bare[name]:.1f}" for name, s in best[case].items())] for case in CASES]
    print(table(["case", *bare], rows))
    print(publish("mirror-small", {"turns": arguments.turns, "files": arguments.files, "best_s": best}))


if __name__ == "__main__":
    main()
