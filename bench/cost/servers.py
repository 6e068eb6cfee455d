# SPDX-License-Identifier: Apache-2.0
"""What a cluster of whole Debian servers costs its owner: time at the beginning, clients later on, memory at rest.

    sudo .venv/bin/python -m bench.cost.servers [--connections 10000]

With the package of `make deb`: two commands until two servers serve the VIP; a third one joins and all are upgraded
under connections that ask every 5 s, and 50 new clients a second; then `farmctl status`, and farmd at rest.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import resource
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench.report import publish, spread, table
from farmd.lab.connections import Connections
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.newcomers import Fate, Newcomers
from farmd.lab.observer import Observer
from farmd.lab.plan import GATEWAY, PORT_BY_ADDRESS, VIP, LabPlan
from tests.servers.conftest import newer

NODES = ("node1", "node2", "node3")
_PERIOD_S = 5.0
_OPEN_S = 120.0
_REST_S = 30.0
_ROOM = "sed -i 's/worker_connections .*/worker_connections 16384;/; 1i worker_rlimit_nofile 16384;'"
"""For nginx, which has 768 connections by default. A lab's server may not raise the machine's own limit of open files:
of 32768 there came nothing, and each worker stopped at 1024.
"""
# Of every process of farmd: its part of the memory (what processes share is counted once), and its time on a processor.
_COST = """
import json, os, pathlib
kb = ticks = 0
for process in pathlib.Path("/proc").glob("[0-9]*"):
    try:
        if b"farmd" in (process / "cmdline").read_bytes().split(b"-c")[0]:
            kb += int((process / "smaps_rollup").read_text().partition("Pss:")[2].split()[0])
            ticks += sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:13]))
    except (OSError, ValueError):
        pass
print(json.dumps([kb / 1024, ticks / os.sysconf("SC_CLK_TCK")]))
"""


def main() -> int:
    """Run the bench; 0 if no client noticed anything."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--connections", type=int, default=10_000)
    count = parser.parse_args().connections
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(8192, 2 * count), resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    package = max(Path("dist").glob("farmd_*.deb"), key=lambda path: path.stat().st_mtime)
    lab = Lab(LabPlan(f"b{os.getpid() % 10**6}", clients=2, client_addresses=24, servers=True))
    try:
        lab.up()
        for node in NODES:
            lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])
            lab.server(node).run(["sh", "-c", f"{_ROOM} /etc/nginx/nginx.conf; systemctl restart nginx"])
            lab.server(node).install(package)
        figures = _measure(lab, package, count)
    finally:
        lab.down()
    print(table(("what", "measured"), [(what, json.dumps(one)) for what, one in figures.items()]))
    print(f"written to {publish('servers', {'connections': count, 'figures': figures})}")
    return any(one["reset"] or one["refused"] or one["answered_twice"] for one in (figures["join"], figures["upgrade"]))


def _measure(lab: Lab, package: Path, count: int) -> dict[str, Any]:
    figures: dict[str, Any] = {}
    began = time.monotonic()
    said = _ctl(lab, "node1", "init", "--vip", str(VIP), "--port", str(PORT_BY_ADDRESS))
    figures["first_server_s"] = round(time.monotonic() - began, 1)
    _ctl(lab, "node2", *_line(said))
    Farm(lab).wait_serving(NODES[:2], seconds=60)
    figures["two_commands_s"] = round(time.monotonic() - began, 1)

    line = _line(_ctl(lab, "node1", "invite"))
    figures["join"] = _under_load(lab, count, lambda: _ctl(lab, "node3", *line))
    with tempfile.TemporaryDirectory() as folder:
        lab.server("node1").path("/var/tmp/new.deb").write_bytes(newer(package, Path(folder)).read_bytes())
    figures["upgrade"] = _under_load(lab, count, lambda: _ctl(lab, "node1", "upgrade", "/var/tmp/new.deb"))

    figures["status_ms"] = spread([_status_ms(lab) for _ in range(20)])
    before = _cost(lab)
    time.sleep(_REST_S)
    after = _cost(lab)
    return figures | {"memory_mb": round(after[0]), "cpu_percent": round(100 * (after[1] - before[1]) / _REST_S, 1)}


def _under_load(lab: Lab, count: int, change: Callable[[], object]) -> dict[str, Any]:
    """Make a change, and say what its clients saw until all three serve and every connection has asked again."""
    opened = Connections(lab.plan, count, _PERIOD_S, (PORT_BY_ADDRESS,))
    try:
        opened.open(seconds=_OPEN_S)
        with Observer(lab.plan) as observer, Newcomers(lab.plan, 0.02, PORT_BY_ADDRESS, ipv6=False) as newcomers:
            before, began_ns, began = opened.tally(), time.time_ns(), time.monotonic()
            change()
            Farm(lab).wait_serving(NODES, seconds=120)
            took = time.monotonic() - began
            time.sleep(2 * _PERIOD_S)
            tally, came = opened.tally().since(before), newcomers.since(began_ns)
            return {
                "seconds": round(took, 1),
                "connections": tally.open,
                "reset": tally.lost,
                "requests": tally.requests,
                "new_clients": len(came),
                "refused": sum(one.fate is not Fate.ANSWERED for one in came),
                "answered_twice": observer.observation(began_ns).doubles,
            }
    finally:
        opened.close()


def _status_ms(lab: Lab) -> float:
    """As the server itself sees it: what it takes to get into its namespaces is not farmctl's."""
    timed = "import subprocess, time; t = time.monotonic(); subprocess.run(['farmctl', 'status'], stdout=-3); "
    return float(lab.server("node1").run(["python3", "-c", timed + "print(1000 * (time.monotonic() - t))"]).stdout)


def _cost(lab: Lab) -> tuple[float, float]:
    memory_mb, cpu_s = json.loads(lab.server("node1").run(["python3", "-c", _COST]).stdout)
    return memory_mb, cpu_s


def _ctl(lab: Lab, node: str, *words: str) -> str:
    done = lab.server(node).run(["farmctl", *words])
    if done.returncode:
        raise SystemExit(f"farmctl {' '.join(words[:1])} on {node}: {done.stderr}")
    return done.stdout


def _line(said: str) -> list[str]:
    """The words after `farmctl` in the line that lets the next server in."""
    found = re.search(r"farmctl (join \S+ \S+)", said)
    assert found is not None, said
    return found[1].split()


if __name__ == "__main__":
    sys.exit(main())
