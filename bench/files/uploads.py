# SPDX-License-Identifier: Apache-2.0
"""How soon an upload is on all nodes, beside Syncthing with its defaults, and a new node's first copy, beside rsync.

    python -m bench.files.uploads [--files 100000] [--uploads 200]

Needs the package of `make deb`. Three whole servers take turns to write a file of 200 KB into a folder of many small
ones. Each time runs from the close to the moment at which both other nodes have the file. Exits 1 if the median is
over 0.3 s, or the 99th percentile over 1 s.
"""

from __future__ import annotations

import argparse
import os
import random
import re
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

from bench.report import publish, spread, table
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import LabPlan
from tests.lab.conftest import lab_name
from tests.servers import uploading
from tests.servers.cloning import Servers
from tests.servers.conftest import newest_package
from tests.servers.installing import must
from tests.servers.uploading import AS_OWNER, FOLDER, NODES, folder_status

_GOAL_MS = {"p50": 300, "p99": 1000}
_UPLOAD_BYTES, _FILE_BYTES = 200_000, 4000
_DIRECTORIES = 100
_WWW_DATA = 33
_DEFAULT_UPLOADS = 9
_PATIENCE_S, _FILE_PATIENCE_S = 1800.0, 180.0
_SETTLE_S = 10.0
_NEW_FOLDER = {"fsWatcherEnabled": "true", "fsWatcherDelayS": "10", "rescanIntervalS": "3600"}
"""What Syncthing gives a folder that a user adds."""
_PLAIN = "/srv/www/site/media"
_RSYNCD = f"printf '[media]\\npath = {FOLDER}\\n' >/etc/rsyncd.conf; systemd-run rsync --daemon --no-detach"


def write_file(path: Path, data: bytes) -> None:
    """Write a new file for www-data."""
    with path.open("xb") as file:
        os.fchown(file.fileno(), _WWW_DATA, _WWW_DATA)
        file.write(data)


def fill(folder: Path, count: int) -> None:
    """Write `count` files into `folder`, the same ones each time."""
    chance = random.Random(0)
    for number in range(_DIRECTORIES):
        (folder / str(number)).mkdir(parents=True)
    for number in range(count):
        write_file(path := folder / f"{number % _DIRECTORIES}/{number}.jpg", chance.randbytes(_FILE_BYTES))
        os.utime(path, (1e9, 1e9))


def wait_idle(lab: Lab, nodes: Sequence[str], files: int) -> None:
    """Wait until `nodes` are current, and have `files` files."""

    def has_all(node: str) -> bool:
        status = folder_status(lab, node)
        return (status["state"], status["files"], status["behind_seconds"]) == ("current", files, 0)

    until_s = time.monotonic() + _PATIENCE_S
    while not all(map(has_all, nodes)):
        if time.monotonic() > until_s:
            raise TimeoutError("the nodes do not catch up")
        time.sleep(1)


def spread_times_ms(lab: Lab, count: int) -> list[float]:
    """Upload `count` files, on each node in turn and at random pauses, and return how long each took to all nodes."""
    folders = [lab.server(node).path(FOLDER) for node in NODES]
    times_ms = []
    for number in range(count):
        name = f"{number % _DIRECTORIES}/upload-{time.time_ns()}.jpg"
        write_file(folders[number % len(NODES)] / name, os.urandom(_UPLOAD_BYTES))
        began_s = time.monotonic()
        while not all((folder / name).exists() for folder in folders):
            if time.monotonic() - began_s > _FILE_PATIENCE_S:
                raise TimeoutError(f"{name} does not arrive")
            time.sleep(0.003)
        times_ms.append(1000 * (time.monotonic() - began_s))
        time.sleep(random.uniform(0, 0.5))
    return times_ms


def read_ratio(lab: Lab, count: int) -> float:
    """Return the median time to read files of node3's upload folder, as a ratio to that for its plain copy."""
    names = [f"{number % _DIRECTORIES}/{number}.jpg" for number in range(min(count, 5000))]
    ratios = []
    for _ in range(21):
        seconds = {}
        for top in random.sample([FOLDER, _PLAIN], 2):
            folder = lab.server("node3").path(top)
            paths = [str(folder / name) for name in names]
            began_s = time.perf_counter()
            for path in paths:
                with open(path, "rb") as file:
                    file.read()
            seconds[top] = time.perf_counter() - began_s
        ratios.append(seconds[FOLDER] / seconds[_PLAIN])
    return spread(ratios, 2)["p50"]


def memory_mib(lab: Lab, pattern: str) -> float:
    """Return the resident memory, in MiB, of node1's process whose command line matches `pattern`."""
    status = must(lab, "node1", f"cat /proc/$(pgrep -f '{pattern}')/status")
    return round(int(re.findall(r"VmRSS:\s+(\d+)", status)[0]) / 1024)


def run_with_defaults(lab: Lab) -> None:
    """Run each node's Syncthing without farmd, with the same key and index, and with its own settings for a folder."""
    for node in NODES:
        must(lab, node, "systemctl stop farmd 'farm-uploads@*'")
        home = must(lab, node, "echo /var/lib/farm-uploads/*/syncthing").strip()
        settings = ElementTree.parse(file := lab.server(node).path(f"{home}/config.xml"))
        folder = settings.findall("folder")[0]
        folder.attrib = {"id": folder.attrib["id"], "path": FOLDER, **_NEW_FOLDER}
        folder[:] = [ElementTree.Element("device", id=device.attrib["id"]) for device in folder.findall("device")]
        settings.write(file)
        must(lab, node, f"systemd-run -u plain -E HOME={home} {AS_OWNER} syncthing serve --no-browser --home={home}")
    for node in NODES:
        wait = "until journalctl -u plain | grep -q 'Completed initial scan'; do sleep 1; done"
        must(lab, node, wait)


def measure(lab: Lab, files: int, uploads: int) -> dict[str, object]:
    """Make the cluster on the bare servers of `lab`, and return all figures."""
    first = NODES[:2]
    uploading.prepare(lab, newest_package(), first)
    for node in first:
        fill(lab.server(node).path(FOLDER), files)
        must(lab, node, f"chown www-data: {FOLDER} {FOLDER}/*; sync --file-system /")
    must(lab, "node1", _RSYNCD)
    source = f"rsync://{lab.plan.host('node1').addresses[0].ip}/media/"
    time.sleep(_SETTLE_S)
    began_s = time.monotonic()
    must(lab, "node3", f"rsync -a --mkpath {source} {_PLAIN}; sync --file-system /")
    rsync_s = time.monotonic() - began_s

    uploading.add_module(lab)
    wait_idle(lab, first, files)
    time.sleep(_SETTLE_S)
    began_s = time.monotonic()
    uploading.join(lab, "node3")
    wait_idle(lab, NODES, files)
    first_copy_s = time.monotonic() - began_s
    Farm(lab).wait("all is healthy", lambda: Farm(lab).status("node1")["healthy"], seconds=120)
    time.sleep(6 * _SETTLE_S)

    farmd_ms = spread_times_ms(lab, uploads)
    memory = {"syncthing": memory_mib(lab, "^syncthing"), "agent": memory_mib(lab, "farmd[.]files[.]upload_folders")}
    reads = read_ratio(lab, files)
    run_with_defaults(lab)
    spread_times_ms(lab, len(NODES))  # Until all are connected.
    return {
        "files": files,
        "uploads": uploads,
        "default_uploads": _DEFAULT_UPLOADS,
        "farmd_ms": spread(farmd_ms, 0),
        "defaults_ms": spread(spread_times_ms(lab, _DEFAULT_UPLOADS), 0),
        "read_ratio": reads,
        "memory_mib": memory,
        "first_copy_s": round(first_copy_s),
        "rsync_s": round(rsync_s),
    }


def main() -> int:
    """Measure, print a table, keep JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--uploads", type=int, default=200)
    chosen = parser.parse_args()
    lab = Servers(LabPlan(name=lab_name(), nodes=len(NODES), servers=True, packages=(*uploading.PACKAGES, "rsync")))
    try:
        lab.up()
        figures = measure(lab, chosen.files, chosen.uploads)
    finally:
        lab.down()
    print(table(("figure", "value"), list(figures.items())))
    print(publish("upload_folder", figures))
    times_ms = figures["farmd_ms"]
    assert isinstance(times_ms, dict)
    return int(any(times_ms[name] > goal_ms for name, goal_ms in _GOAL_MS.items()))


if __name__ == "__main__":
    sys.exit(main())
