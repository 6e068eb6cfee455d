# SPDX-License-Identifier: Apache-2.0
"""`farmctl sync` beside rsync: the same changes from one node to two others, turn by turn in one run.

    sudo .venv/bin/python -m bench.files.sync [--files 100000] [--big-mb 1024] [--rounds 3] [--folder DIR]

It needs 25 GB of disk. The three nodes are namespaces on the cores and the disk of one machine. Each time is of the
whole command, and rsync pushes to both nodes at once. `ssh_s` is rsync over ssh with a `sync` in the same login, which
is as safe as farmd. `rsync_s` is to its daemon, which neither encrypts nor waits for the disk. `disk_s` is one plain
`cp -a` of the data with a `sync`. The exit status is 1 if a row misses its goal.
"""

from __future__ import annotations

import argparse
import os
import random
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from bench.report import publish, table
from farmd.client import Client
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying.sync import sync
from farmd.control.operations.progress import run
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import LabPlan

NODES = ("node1", "node2", "node3")
PER_FOLDER = 100
BLOCK = 65536
_QUIET_S = 2.5
"""After so long the agents have cleared up, so that no turn pays for the one before."""


class SyncBench:
    """A farm with one shared path for each case. All programs read node1's directory."""

    def __init__(self, lab: Lab, folder: Path, cases: Sequence[str]) -> None:
        self.lab, self.folder = lab, folder
        self.addresses = [str(lab.plan.host(node).addresses[0].ip) for node in NODES]
        for node in NODES:  # The lab's own folders are in memory.
            for name, link in (("state", "state/sync"), *((case, case) for case in cases)):
                (folder / node / name).mkdir(parents=True)
                (self.home(node) / link).symlink_to(folder / node / name)
        tables = "".join(f'\n[[shared]]\npath = "{case}"\n' for case in cases)
        text = (self.home("node1") / "farm.toml").read_text() + tables
        Client(lab.api("node1").path, 60).change_configuration(farm_toml=text)
        Farm(lab).wait("each has an agent", lambda: all(lab.api(n).sync().data["paths"] for n in NODES), seconds=60)
        self._start_peers()

    def home(self, node: str) -> Path:
        """Where its farm.toml is."""
        return self.lab.plan.home(self.lab.plan.host(node))

    def _start_peers(self) -> None:
        key = self.folder / "key"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        (self.folder / "known").write_text(f"* {key.with_suffix('.pub').read_text()}")
        Path("/run/sshd").mkdir(exist_ok=True)
        # An empty home, so that no login pays for this machine's .bashrc.
        options = (f"AuthorizedKeysFile={key}.pub", "StrictModes=no", "PidFile=none", f"SetEnv=HOME={self.folder}")
        sshd = [str(shutil.which("sshd")), "-De", "-f/dev/null", f"-h{key}", *(f"-o{one}" for one in options)]
        for node in NODES[1:]:
            for program in ("rsync", "ssh"):
                (self.folder / node / program).mkdir()
            settings = self.folder / node / "rsyncd.conf"
            module = f"[all]\npath = {self.folder / node / 'rsync'}\nread only = no\nuid = 0\ngid = 0\n"
            settings.write_text(f"reverse lookup = no\n{module}")
            for argv in (["rsync", "--daemon", "--no-detach", f"--config={settings}"], sshd):
                netns.start_detached(self.lab.plan.host(node).namespace, argv, log=self.folder / node / "peers.log")

    def timed(self, *commands: list[str]) -> float:
        """Run these on node1 at once."""
        self.settle()
        since = time.monotonic()
        running = [subprocess.Popen(self.lab.command("node1", one), stdout=subprocess.DEVNULL) for one in commands]
        for process in [process for process in running if process.wait()]:
            raise subprocess.CalledProcessError(process.returncode, process.args)
        return time.monotonic() - since

    def settle(self) -> None:
        """Let the disk finish."""
        subprocess.run(["sync", "--file-system", self.folder], check=True)

    def turn(self, case: str, changed: str) -> dict[str, float]:
        """Each program takes node1's files to the other two nodes. `changed` must then be there."""
        source = self.folder / "node1" / case
        socket = str(self.lab.api("node1").path)
        took = {"farmd_s": self.timed([sys.executable, "-m", "farmd.interfaces.cli", "--socket", socket, "sync", case])}
        time.sleep(_QUIET_S)
        for node in NODES:  # It waits for the agent's lock.
            run(sync(Clients(self.lab.api(node).path), "compare", [case]))
        rsync = ["rsync", "-a", "--delete", f"{source}/"]
        over_ssh = [
            f"--rsh=ssh -F none -i {self.folder}/key -o BatchMode=yes -o UserKnownHostsFile={self.folder}/known",
            f'--rsync-path=durably() {{ rsync "$@" && sync --file-system {self.folder}; }}; durably',
        ]
        targets = [f"{one}:{self.folder}/{node}/ssh/{case}/" for node, one in zip(NODES, self.addresses, strict=True)]
        took["ssh_s"] = self.timed(*([*rsync, *over_ssh, target] for target in targets[1:]))
        took["rsync_s"] = self.timed(*([*rsync, f"rsync://{one}/all/{case}/"] for one in self.addresses[1:]))
        for program in ("", "ssh", "rsync"):
            for node in NODES[1:]:
                subprocess.run(["cmp", source / changed, self.folder / node / program / case / changed], check=True)
        return took

    def disk_s(self, case: str) -> float:
        """One durable copy of the case's files."""
        script = 'cp -a "$1" "$2" && sync --file-system "$2"'
        source, copy = self.folder / "node1" / case, self.folder / f"copy-{case}"
        return round(self.timed(["sh", "-c", script, "copy", str(source), str(copy)]), 2)

    def peak_mb(self) -> int:
        """The most memory that any sync agent has had so far."""
        peaks = [0]
        for node in NODES:
            for process in netns.processes(self.lab.plan.host(node).namespace):
                with suppress(OSError):
                    if b"farmd.files.shared_paths.agent" in Path(f"/proc/{process.pid}/cmdline").read_bytes():
                        peaks += map(
                            int, re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())
                        )
        return max(peaks) >> 10


def medians(turns: Sequence[dict[str, float]]) -> dict[str, Any]:
    """Of each program, and farmd's time as a share of that of rsync over ssh."""
    found = {key: round(statistics.median(turn[key] for turn in turns), 2) for key in turns[0]}
    print(found, flush=True)
    return found | {"of_ssh": round(found["farmd_s"] / found["ssh_s"], 2)}


def rounds_of(bench: SyncBench, case: str, name: str, change: Callable[[Path], object], count: int) -> dict[str, Any]:
    """Change one file `count` times."""
    turns = []
    for _ in range(count):
        time.sleep(1)  # rsync looks at whole seconds.
        change(bench.folder / "node1" / case / name)
        turns.append(bench.turn(case, name))
    return medians(turns)


def many_files(bench: SyncBench, case: str, count: int, rounds: int) -> dict[str, Any]:
    """The first copy of `count` files of 2 KiB, then a change of one."""
    root, data = bench.folder / "node1" / case, random.Random(1)
    for number in range(count):
        folder = root / f"{number // PER_FOLDER // PER_FOLDER}/{number // PER_FOLDER % PER_FOLDER}"
        if not number % PER_FOLDER:
            folder.mkdir(parents=True)
        (folder / str(number % PER_FOLDER)).write_bytes(data.randbytes(2048))
    first = medians([bench.turn(case, "0/0/0")]) | {"disk_s": bench.disk_s(case)}
    one = rounds_of(bench, case, "0/0/0", lambda file: file.write_bytes(data.randbytes(2048)), rounds)
    return {"files": count, "first": first, "one": one, "peak_mb": bench.peak_mb()}


def big_file(bench: SyncBench, size_mb: int, rounds: int) -> dict[str, Any]:
    """The first copy of one large file, then changes of 1 % of its blocks."""
    data, blocks = random.Random(2), (size_mb << 20) // BLOCK
    with (bench.folder / "node1/big/file").open("wb") as file:
        for _ in range(size_mb):
            file.write(os.urandom(1 << 20))

    def change(path: Path) -> None:
        with path.open("r+b") as file:
            for block in data.sample(range(blocks), blocks // 100):
                os.pwrite(file.fileno(), data.randbytes(BLOCK), block * BLOCK)

    first = medians([bench.turn("big", "file")]) | {"disk_s": bench.disk_s("big")}
    return {"size_mb": size_mb, "first": first, "part": rounds_of(bench, "big", "file", change, rounds)}


def show(few: dict[str, Any], many: dict[str, Any], big: dict[str, Any]) -> bool:
    """Print the results, and return whether each row meets its goal."""
    cases = {f"{one['files']:,} files, {key}": one[key] for one in (few, many) for key in ("first", "one")}
    cases |= {f"{big['size_mb']} MiB, {key}": big[key] for key in ("first", "part")}
    goals = (1, 1, 1, 0.25, 1, 0.5)
    cases = {name: one | {"goal": goal} for (name, one), goal in zip(cases.items(), goals, strict=True)}
    keys = ("farmd_s", "ssh_s", "of_ssh", "goal", "rsync_s", "disk_s")
    print(table(("case", *keys), [(name, *(one.get(key) or "" for key in keys)) for name, one in cases.items()]))
    print(f"peak memory of an agent: {few['peak_mb']} MB, then {many['peak_mb']} MB")
    return all(one["of_ssh"] <= one["goal"] for one in cases.values())


def main() -> None:
    """Measure, print and publish."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--big-mb", type=int, default=1024)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--folder", type=Path, default=Path("/var/tmp"))
    given = parser.parse_args()
    netns.require_tools({"rsync": "rsync", "sshd": "openssh-server"})
    lab = Lab(LabPlan(name=f"sy{os.getpid() % 10**5}", clients=1, console=True))
    with tempfile.TemporaryDirectory(dir=given.folder, prefix="farmd-bench-") as folder:
        try:
            lab.up()
            Farm(lab).wait_serving(NODES, seconds=60)
            bench = SyncBench(lab, Path(folder), ("few", "many", "big"))
            few = many_files(bench, "few", given.files // 10, given.rounds)
            many = many_files(bench, "many", given.files, given.rounds)
            big = big_file(bench, given.big_mb, given.rounds)
        finally:
            lab.down()
        publish("sync", {"few": few, "many": many, "big": big})
        is_met = show(few, many, big)  # To remove the files takes minutes.
    sys.exit(not is_met)


if __name__ == "__main__":
    main()
