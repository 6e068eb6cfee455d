# SPDX-License-Identifier: Apache-2.0
"""A resync from the activity log beside rsync: the same changes, the same link, turn by turn in one run.

    sudo .venv/bin/python -m bench.mirror.failback [--files 10000,200000] [--big-mb 4096] [--rounds 5] [--folder DIR]

With `--files 10000,200000,1000000` the largest tree, three times, takes 12 GB, and most of the run goes into making,
comparing and removing it; each figure is told at once. Two namespaces are joined by a veth pair with a token bucket of
10 or 1 Gb/s in each direction; data path and target are processes of this machine whose sockets are in these
namespaces. `failback` is from the order to the attached stream, `held` the part of it in which changes wait, `durable`
the sync of the target's file system behind it, which the core wants before it says "up to date". `wire` is what the
changed blocks alone take on the link. rsync pulls from its daemon in the source's namespace. `peak` is the most memory
that the primary's data path or this process, which is the target, ever had.

The target keeps an undo log. Each round is also done without one, and `undo x` is the ratio of the two, each up to the
end of the sync: the cost on the bare transfer. The second table has that ratio for a whole failback between two real
agents with TLS, from the primary's event `resync-started` to `resync-done`.
"""

from __future__ import annotations

import argparse
import os
import random
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bench.mirror.link import SOURCE, SOURCE_IP, TARGET, TARGET_IP, inside, link, see_rsync
from bench.report import publish, table
from farmd.base.files.handles import scoped
from farmd.files.copying.beneath import sync_file_system
from farmd.lab.netns import in_namespace
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.replica_state import MUST_COMPARE_ALL
from farmd.model.runtime.events import MirrorEventType
from farmd.status.stories.moments import utc_ms
from tests.mirror.support.logpair import LogPair
from tests.mirror.support.nodes import TwoNodes, begin, equal, mutated

PER_FOLDER = 100
CHANGED = 200
BLOCK = 65536
AGENTS_FILES = 5000
AGENT_PATCH = """
import sys
if "farmd.mirror.node" in sys.orig_argv and {is_bare}:
    from farmd.mirror.datapath.snapshot_files import SnapshotFiles
    SnapshotFiles.make = lambda *_: None
"""
"""No setting turns the undo log off."""


def connect_over_link() -> tuple[socket.socket, socket.socket]:
    """A connection from the source's namespace to the target's."""
    with in_namespace(TARGET, socket.socket) as server:
        server.bind((TARGET_IP, 0))
        server.listen(1)
        client = in_namespace(SOURCE, socket.socket)
        client.connect(server.getsockname())
        accepted, _ = server.accept()
    for end in (client, accepted):
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return client, accepted


def small_files(root: Path, count: int) -> None:
    """`count` files of about 2 KB, a hundred to a directory."""
    for number in range(count):
        if number % PER_FOLDER == 0:
            folder = root / f"d{number // PER_FOLDER}"
            folder.mkdir()
        (folder / f"f{number}").write_bytes(random.randbytes(1500 + number % 1000))


def change_files(root: Path, count: int, chance: random.Random, *, fsync: bool) -> int:
    """Other bytes in 200 files, in place; the size stays."""
    for number in chance.sample(range(count), CHANGED):
        fd = os.open(root / f"d{number // PER_FOLDER}" / f"f{number}", os.O_WRONLY)
        os.pwrite(fd, chance.randbytes(64), 700)
        if fsync:
            os.fsync(fd)
        os.close(fd)
    return CHANGED * 2000


def make_big(path: Path, size_mb: int) -> None:
    """Write a file of random bytes."""
    with path.open("wb") as file:
        for _ in range(size_mb):
            file.write(random.randbytes(1 << 20))


def change_blocks(path: Path, chance: random.Random) -> int:
    """Change one block in a hundred, and return how many bytes that were."""
    blocks = path.stat().st_size // BLOCK
    with path.open("r+b") as file:
        for block in chance.sample(range(blocks), blocks // 100):
            file.seek(block * BLOCK)
            file.write(chance.randbytes(BLOCK))
    return blocks // 100 * BLOCK


def pull(theirs: Path) -> float:
    """Seconds of rsync for the same."""
    words = ["rsync", "-a", "--inplace", "--no-whole-file", f"rsync://{SOURCE_IP}/source/", f"{theirs}/"]
    since = time.monotonic()
    subprocess.run(inside(TARGET, words), check=True)
    return time.monotonic() - since


def peak_mb(pair: LogPair) -> float:
    """The most memory that a process of the mirror had: the primary's data path, or this one, which is the target."""
    processes = ("self", str(pair.primary.process.pid))
    texts = [Path(f"/proc/{each}/status").read_text() for each in processes]
    return round(max(int(text.partition("VmHWM:")[2].split()[0]) for text in texts) / 1024, 1)


def fail_back(pair: LogPair, change: Callable[[], int], *, has_undo_log: bool) -> dict[str, float]:
    """Lose the target, make the changes, and time its return."""
    pair.await_empty_log()
    pair.part()
    changed = change()
    with scoped(os.open(pair.copy, os.O_RDONLY)) as copy:
        sync_file_system(copy)  # Here the primary's changes are on the same disk, and must not count as the target's.
        if has_undo_log:
            pair.begin_undo_log()
        came = pair.fail_back()
        since = time.monotonic()
        sync_file_system(copy)
        durable_s = time.monotonic() - since
    if has_undo_log:
        pair.end_undo_log()
    times = {"failback_s": came["seconds"], "frozen_s": came["frozen_s"], "durable_s": durable_s}
    return times | {"with_undo_s" if has_undo_log else "without_undo_s": came["seconds"] + durable_s, "bytes": changed}


def medians_of(rounds: list[dict[str, float]]) -> dict[str, Any]:
    """The median of each figure, and what the undo log costs."""
    medians = {name: round(statistics.median(one[name] for one in rounds), 4) for name in rounds[0]}
    return medians | {"undo_ratio": round(medians["with_undo_s"] / medians["without_undo_s"], 2)}


def duel(pair: LogPair, theirs: Path, rounds: int, change: Callable[[], int]) -> dict[str, Any]:
    """The same changes to both, in turn; medians in seconds."""
    series = []
    for _ in range(rounds):
        both: dict[str, float] = {}
        for has_undo_log in (False, True):
            time.sleep(1.1)  # else rsync's quick check would miss some
            both |= fail_back(pair, change, has_undo_log=has_undo_log) | {"rsync_s": pull(theirs)}
        series.append(both)
    medians = medians_of(series)
    print(f"  {medians}", file=sys.stderr, flush=True)  # trees are then compared and removed, which takes long
    return medians | {"peak_mb": peak_mb(pair)}


def compare(pair: LogPair, theirs: Path) -> None:
    """All three trees must be equal, or no figure counts."""
    words = ["diff", "-rq", "--no-dereference", str(pair.backing)]
    running = [subprocess.Popen([*words, str(target)]) for target in (pair.copy, theirs)]
    states = [one.wait() for one in running]
    if any(states):
        raise SystemExit("the trees differ")


@contextmanager
def prepared(folder: Path, gbit: int, fill: Callable[[Path], None]) -> Iterator[tuple[LogPair, Path]]:
    """A tree on both nodes, and a third copy for rsync; attached, so that the log begins empty."""
    pair = LogPair(folder=folder, connect=connect_over_link)
    theirs = pair.pair.base / "theirs"
    theirs.mkdir()
    fill(pair.backing)
    for target in (pair.copy, theirs):
        subprocess.run(["cp", "-a", f"{pair.backing}/.", str(target)], check=True)
    os.sync()
    with pair, link(gbit, pair.backing, folder):
        pair.fail_back()
        yield pair, theirs
        pair.await_acks()
        compare(pair, theirs)


def run(folder: Path, arguments: argparse.Namespace) -> list[dict[str, Any]]:
    """All cases."""
    chance = random.Random(arguments.seed)
    cases = []
    for count in [int(word) for word in arguments.files.split(",") if word]:
        with prepared(folder, 10, lambda root, count=count: small_files(root, count)) as (pair, theirs):  # type: ignore[misc]
            for fsync in (False, True):
                name = f"{CHANGED} of {count} files" + (", fsync each" if fsync else "")

                def change(fsync: bool = fsync, count: int = count, root: Path = pair.mount) -> int:
                    return change_files(root, count, chance, fsync=fsync)

                cases.append({"case": name, "gbit": 10} | duel(pair, theirs, arguments.rounds, change))
    for gbit in (10, 1) if arguments.big_mb else ():
        with prepared(folder, gbit, lambda root: make_big(root / "big", arguments.big_mb)) as (pair, theirs):
            name = f"1 % of {arguments.big_mb} MiB"
            found = duel(pair, theirs, arguments.rounds, lambda path=pair.mount / "big": change_blocks(path, chance))  # type: ignore[misc]
            cases.append({"case": name, "gbit": gbit} | found)
    return cases


def between_agents(folder: Path, arguments: argparse.Namespace) -> list[dict[str, Any]]:
    """Whole failbacks from the log and by checksums, with and without the undo log in turn."""
    chance = random.Random(arguments.seed)
    os.environ["TMPDIR"] = str(folder)

    def once(plan: str, *, is_bare: bool) -> float:
        two.ctl("stop")
        one.wait("alone", lambda status: status["gate"] == "alone")
        change_files(one.data, AGENTS_FILES, chance, fsync=False)
        change_blocks(one.data / "big", chance)
        if plan == "compare":
            FlagFile(two.state / "m" / MUST_COMPARE_ALL).set()
        os.sync()
        with mutated(folder, AGENT_PATCH.format(is_bare=is_bare)):
            two.start()
        status = one.wait_in_sync()
        if status["last_resync"]["plan"] != plan:
            raise SystemExit(f"the resync's plan was not {plan}")
        at_ms = {event["type"]: utc_ms(event["at"]) for event in status["events"]}
        return (at_ms[MirrorEventType.RESYNC_DONE] - at_ms[MirrorEventType.RESYNC_STARTED]) / 1000

    cases = []
    with TwoNodes("bfb") as nodes:
        small_files(nodes.one.data, AGENTS_FILES)
        make_big(nodes.one.data / "big", arguments.big_mb)
        one, two = begin(nodes)
        for plan in ("log", "compare"):
            series = [
                {"without_undo_s": once(plan, is_bare=True), "with_undo_s": once(plan, is_bare=False)}
                for _ in range(arguments.rounds)
            ]
            name = f"{CHANGED} of {AGENTS_FILES} files and 1 % of {arguments.big_mb} MiB"
            cases.append({"case": name, "plan": plan} | medians_of(series))
        equal(nodes, one)
    return cases


def main() -> int:
    """Print the table, write the JSON."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--files", default="10000,200000")
    parser.add_argument("--big-mb", type=int, default=4096)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--folder", type=Path, default=Path("/var/tmp"), help="on the file system to measure")
    arguments = parser.parse_args()
    see_rsync()
    with tempfile.TemporaryDirectory(prefix="failback-bench-", dir=arguments.folder) as folder:
        cases = run(Path(folder), arguments)
        agents = between_agents(Path(folder), arguments)
    rows = []
    for one in cases:
        times = [one[name] for name in ("failback_s", "frozen_s", "durable_s", "rsync_s")]
        faster, wire_s = round(times[3] / times[0], 1), round(one["bytes"] * 8 / one["gbit"] / 1e9, 4)
        rows.append([one["case"], f"{one['gbit']} Gb/s", *times, faster, wire_s, one["peak_mb"], one["undo_ratio"]])
    heads = ["", "link", "failback s", "held s", "durable s", "rsync s", "times faster", "wire s", "peak MB", "undo x"]
    print(table(heads, rows))
    print(table(["between agents", "plan", "without s", "with s", "undo x"], [list(one.values()) for one in agents]))
    sizes = vars(arguments) | {"folder": str(arguments.folder)}
    print(publish("mirror-failback", {"sizes": sizes, "cases": cases, "agents": agents}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
