# SPDX-License-Identifier: Apache-2.0
"""Three whole servers that grow in all directions. The commands that make them grow are timed."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable
from dataclasses import astuple, dataclass
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from random import sample

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers.bytecode import install_on_all

NODES = ("node1", "node2", "node3")
PACKAGES = ("haproxy", "postgresql", "syncthing")
APPLICATION, DATABASE = "app1", "postgresql"
UPLOADS = f"/srv/farm/{APPLICATION}/uploads/media"
_PATIENCE_S = 900
_PER_FOLDER = 100
_FOREIGN = range(int(IPv4Address("11.0.0.0")), int(IPv4Address("100.0.0.0")))
_APP_FILE = """name = "{name}"
hosts = ["{name}.example.test"]
prepare = "true"
uploads = {uploads}
web.command = "python3 -m http.server $PORT"
"""
_UNIT = "[Service]\nExecStart=/bin/sleep infinity\n"
_MAKE_EVENTS = """/usr/lib/farmd/bin/python3 -I -c '
from farmd.client import Client
for _ in range({pairs}):
    for verb in ("pause", "resume"):
        Client().order_module("service1", verb)'"""


@dataclass(frozen=True, slots=True)
class SweepSize:
    """How much of everything the cluster has."""

    files: int = 0
    applications: int = 0
    modules: int = 0
    blocks: int = 0
    events: int = 0
    uploads: int = 0

    def times(self, factor: int) -> SweepSize:
        """Return the size that has `factor` times as much."""
        return SweepSize(*(factor * count for count in astuple(self)))


class GrowingCluster:
    """Each method adds its times to `seconds`."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.seconds: dict[str, float] = {}
        self._size = SweepSize()

    def run(self, node: str, script: str) -> str:
        """Return the output of a shell script that has to succeed."""
        done = self.lab.server(node).run(["sh", "-ec", script], timeout=_PATIENCE_S)
        if done.returncode:
            raise SystemExit(f"{node}: {script}\n{done.stdout}{done.stderr}")
        return str(done.stdout)

    def time(self, what: str, work: Callable[[], object]) -> None:
        """Note how long `work` takes, once the cluster is healthy and its disks are at rest."""
        self.settle()
        self._note(what, work)

    def settle(self) -> None:
        """Wait until the cluster is healthy, and has written everything."""
        self.run("node1", "timeout 300 farmctl status --wait")
        for node in NODES:
            self.run(node, "sync --file-system /")

    def form(self, package: Path) -> None:
        """Make the bare servers a cluster with PostgreSQL and metrics."""
        install_on_all(self.lab, package)
        for node in NODES:
            self.lab.server(node).path("/etc/systemd/system/sweep@.service").write_text(_UNIT)
            self.run(node, "systemctl disable --now nginx haproxy; farmctl node version")
        self.run("node3", "systemctl disable --now postgresql")
        self._note("init", lambda: self.run("node1", f"farmctl init --vip {VIP}"))
        for node in NODES[1:]:
            join = re.findall(r"farmctl join [\w.:-]+ [\w.:=+/-]+", self.run("node1", "farmctl invite"))[-1]
            self._note(f"join, {node}", partial(self.run, node, join))
        self._farmctl("module add postgresql", "module add postgresql --with node2 --yes")
        self.run("node1", "printf '\\n[metrics]\\n' >>/etc/farmd/farm.toml")

    def grow(self, size: SweepSize) -> None:
        """Add what the cluster lacks of `size`. The files and uploads are random."""
        had, self._size = self._size, size
        for number in range(had.modules + 1, size.modules + 1):
            module = f"/etc/farmd/modules/service{number}"
            self.run("node1", f"""mkdir {module}; echo 'services = ["sweep@{number}"]' >{module}/module.toml""")
        self._farmctl("apply, the modules", "apply --yes")
        for number in range(had.applications + 1, size.applications + 1):
            self.run("node1", f"farmctl deploy {self._make_application(f'app{number}', files=1)} --yes")
        blocks = "".join(f"{IPv4Address(number)}\n" for number in sample(_FOREIGN, size.blocks))
        self.lab.server("node1").path("/opt/blocks").write_text(blocks)
        self._farmctl("block, the list", "block --file /opt/blocks --name sweep")
        self.run("node1", _MAKE_EVENTS.format(pairs=(size.events - had.events) // 2))
        self.time("uploads, until all nodes have them", partial(self._upload, size.uploads - had.uploads))

    def change(self) -> None:
        """Take an application with all the files through its life, and move clients and the database."""
        name = f"files{self._size.files}"
        folder = self._make_application(name, self._size.files)
        self._farmctl("deploy, the first", f"deploy {folder} --yes")
        self.run("node1", f"date >{folder}/index.html")
        self._farmctl("deploy, one file changed", f"deploy {folder} --yes")
        self._farmctl("deploy, nothing changed", f"deploy {folder} --yes")
        self._farmctl("rollback release", f"rollback release {name} --yes")
        self._farmctl("module secret", f"module secret {name} KEY </etc/hostname")
        self._farmctl("module remove", f"module remove {name} --yes")
        for what in ("switchover", "switchover, back"):  # The plans of the API and the console ask the primary.
            self._farmctl(what, f"switchover {DATABASE}")
        self._farmctl("drain", "drain node3")
        self._note("undrain", partial(self.run, "node1", "farmctl undrain node3 --yes"))

    def _farmctl(self, what: str, words: str) -> None:
        self.time(what, partial(self.run, "node1", f"farmctl {words}"))

    def _note(self, what: str, work: Callable[[], object]) -> None:
        began_s = time.monotonic()
        work()
        self.seconds[what] = round(time.monotonic() - began_s, 2)
        print(f"{self.seconds[what]:7.2f} s  {what}", file=sys.stderr)

    def _make_application(self, name: str, files: int) -> str:
        folder = self.lab.server("node1").path(f"/opt/{name}")
        _write_files(folder / "code", files)
        (folder / "index.html").write_text(name)
        uploads = ["media"] if name == APPLICATION else []
        (folder / "farm-app.toml").write_text(_APP_FILE.format(name=name, uploads=uploads))
        return f"/opt/{name}"

    def _upload(self, count: int) -> None:
        batch = f"{UPLOADS}/{self._size.uploads}"
        _write_files(self.lab.server("node1").path("/opt/batch"), count)
        self.run("node1", f"chown -R --reference={UPLOADS} /opt/batch; mv /opt/batch {batch}")

        def have_all() -> bool:
            time.sleep(0.2)
            folders = (Farm(self.lab).status(node)["uploads"][0] for node in NODES)
            return all((folder["files"], folder["behind_seconds"]) == (self._size.uploads, 0) for folder in folders)

        Farm(self.lab).wait("all nodes have the uploads", have_all, seconds=_PATIENCE_S)


def _write_files(top: Path, count: int) -> None:
    for number in range(count):
        folder = top / str(number // _PER_FOLDER)
        if not number % _PER_FOLDER:
            folder.mkdir(parents=True)
        (folder / f"{number}.bin").write_bytes(os.urandom(4000))
