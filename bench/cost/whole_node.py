# SPDX-License-Identifier: Apache-2.0
"""What a node with a website and a database costs at rest, beside the previous release in the same seconds.

    python -m bench.cost.whole_node [--seconds 60]

Needs the package of `make deb`. Two clusters of three whole servers have the reference site and PostgreSQL, with all
defaults and no clients. Processor time is that of farmd's units, with the commands of checks. Memory is the PSS of the
processes in them. Exits 1 if the database's primary misses a goal.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from bench.cost.growth import pss_mb, spent_ns
from bench.report import publish, table
from farmd.lab.servers import Server
from tests.servers.conftest import newest_package
from tests.support.reference_site import site_with_database
from tests.support.website import ReferenceSite

_ROLES = {"primary": "node1", "standby": "node2", "website only": "node3"}
_GOALS = {"cpu_percent": 2 / 3, "memory_mb": 2 / 3, "agent_percent": 1 / 4}
_AGENT = b"\0farmd.mirror.node\0"
_CGROUPS = (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/unified"))
_SETTLE_S = 30


@dataclass(frozen=True, slots=True)
class NodeCost:
    """In percent of a core and in MiB."""

    processes: int
    cpu_percent: float
    agent_percent: float
    memory_mb: float


class NodeMeter:
    """Measures the units of a server whose names match `pattern`, from now on."""

    def __init__(self, server: Server, pattern: str = "farm*.service") -> None:
        path = Path(f"/proc/{server.pid()}/cgroup").read_text().rpartition("::/")[2].strip()
        top = next(folder for folder in _CGROUPS if (folder / "cgroup.procs").exists())
        system = (top / path).parent / "system.slice"
        self.units = sorted(system.rglob(pattern))
        assert self.units, f"{system} has no unit of farmd"
        self._agents = []
        for pid in self._pids():
            with suppress(OSError):
                if _AGENT in Path(f"/proc/{pid}/cmdline").read_bytes():
                    self._agents.append(pid)
        self._began_ns, self._before_ns = time.monotonic_ns(), self._spent_ns()

    def cost(self) -> NodeCost:
        """Return the mean processor time so far, and the memory now."""
        passed_ns = time.monotonic_ns() - self._began_ns
        spent = zip(self._spent_ns(), self._before_ns, strict=True)
        whole, agent = (round(100 * (now - before) / passed_ns, 2) for now, before in spent)
        pids = self._pids()
        return NodeCost(len(pids), whole, agent, round(sum(map(pss_mb, pids)), 1))

    def _pids(self) -> list[int]:
        files = [file for unit in self.units for file in unit.rglob("cgroup.procs")]
        return [int(pid) for file in files for pid in file.read_text().split()]

    def _spent_ns(self) -> tuple[int, int]:
        units_us = sum(int((unit / "cpu.stat").read_text().split()[1]) for unit in self.units)
        return 1000 * units_us, sum(map(spent_ns, self._agents))


def wait_at_rest(site: ReferenceSite) -> None:
    """Wait until the standby's first drill is over."""
    folder = site.lab.server(_ROLES["standby"]).path("/var/lib/farmd/mirrors/db")

    def has_drilled() -> bool:
        time.sleep(1)
        return (folder / "trials.json").exists() and not (folder / "trial-running").exists()

    site.farm.wait("the first drill is over", has_drilled, seconds=300)


def main() -> int:
    """Measure, print a table, keep JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60.0)
    seconds = parser.parse_args().seconds
    previous = Path(subprocess.check_output(["packaging/previous"], text=True).strip())
    packages = {"previous": previous, "now": newest_package()}
    with ExitStack() as stack, ThreadPoolExecutor() as threads:
        made = threads.map(lambda package: stack.enter_context(site_with_database(package)), packages.values())
        sites = dict(zip(packages, made, strict=True))
        for site in sites.values():
            wait_at_rest(site)
        time.sleep(_SETTLE_S)
        meters = {}
        for release, site in sites.items():
            meters[release] = {role: NodeMeter(site.lab.server(node)) for role, node in _ROLES.items()}
        time.sleep(seconds)
        costs = {release: {role: asdict(of[role].cost()) for role in _ROLES} for release, of in meters.items()}
    rows = [(role, release, *costs[release][role].values()) for role in _ROLES for release in packages]
    print(table(("node", "release", "processes", "CPU %", "agent %", "MiB"), rows))
    ratios = {name: round(costs["now"]["primary"][name] / costs["previous"]["primary"][name], 2) for name in _GOALS}
    data = {"seconds": seconds, "previous": previous.parent.name, "costs": costs, "ratios": ratios}
    print(f"written to {publish('whole_node', data)}")
    missed = [f"{name} {ratio}" for name, ratio in ratios.items() if ratio > _GOALS[name]]
    print(f"goals missed: {'; '.join(missed) or 'none'}")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
