# SPDX-License-Identifier: Apache-2.0
"""What one node costs at rest as its cluster grows, and a failover in the largest cluster.

    python -m bench.cost.growth [--nodes 3,10,32] [--seconds 30]

The cost is the processor time of all of a node's processes but nginx, and the memory (PSS) of engine, farmd and
farm-web. All nodes share this machine and its libraries' pages. A sender also pays for the switch, and for the way of
its datagrams up to the receivers' sockets.
In the failover a cable is pulled. It lasts until other nodes have answered every sampled bucket of that node, as an
observer on the switch sees it.

Two cores cannot carry the heartbeats of 32 nodes at the default rate, so a cluster of more than ten has the timing
`slow`.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from bench.failover.takeover import pull_cable
from bench.report import publish, table
from farmd.base.errors import FarmError
from farmd.config.farm.values import MAX_VOTERS, TIMINGS
from farmd.lab import netns, probe
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.netns import ProcessRole
from farmd.lab.observer import Observer
from farmd.lab.plan import LabPlan
from farmd.lab.probe import Prober

_MOST_AT_DEFAULT = 10
_SETTLE_S = 14.0
"""After a start, nodes send broadcast frames for ten seconds, and count their connections more often."""
_RATE, _SAMPLED = 500, 5
"""Probes a second, and buckets that they take turns at: each is probed every 10 ms."""


@dataclass(frozen=True, slots=True)
class Cost:
    """The mean of the nodes of one kind, in percent of a core and in MiB."""

    nodes: int
    timing: str
    kind: str
    engine: float
    daemon: float
    others: float
    total: float
    engine_mb: float
    daemon_mb: float
    web_mb: float
    total_mb: float


@dataclass(frozen=True, slots=True)
class Failover:
    """One pulled cable."""

    nodes: int
    timing: str
    victim: str
    kind: str
    takeover_ms: float | None
    doubles: int
    """SYNs that two nodes have answered."""
    leases_lost: int
    """By the other nodes."""


def main() -> int:
    """Run the bench; 0 if each failover has ended, and has harmed no other node."""
    parser = argparse.ArgumentParser(description="The cost of a node at rest, by the size of its cluster")
    parser.add_argument("--nodes", type=_sizes, default="3,10,32", help="comma-separated")

    parser.add_argument("--seconds", type=float, default=30.0, help="of each measurement")
    arguments = parser.parse_args()
    costs: list[Cost] = []
    failovers: list[Failover] = []
    for nodes in arguments.nodes:
        with _cluster(nodes) as farm:
            costs += at_rest(farm, arguments.seconds)
            if nodes == max(arguments.nodes):
                serving = [host.name for host in farm.lab.plan.serving]
                # The last node first. Then the proposer, if a majority is left without both.
                failovers += [
                    fail_over(farm, serving, victim) for victim in [serving[-1], serving[0]][: 1 + (nodes > 4)]
                ]
    columns = ("nodes", "timing", "kind", "engine %", "farmd %", "others %", "all %")
    memory = ("engine MiB", "farmd MiB", "farm-web MiB", "all MiB")
    print(table(columns + memory, [list(asdict(one).values()) for one in costs]))
    headers = ("nodes", "timing", "victim", "kind", "takeover ms", "doubles", "leases lost")
    print(table(headers, [list(asdict(one).values()) for one in failovers]))
    data = {"seconds": arguments.seconds, "costs": [*map(asdict, costs)], "failovers": [*map(asdict, failovers)]}
    print(f"written to {publish('growth', data)}")
    return 0 if all(one.takeover_ms and not one.doubles and not one.leases_lost for one in failovers) else 1


def _sizes(text: str) -> list[int]:
    return [int(size) for size in text.split(",") if size]


@contextmanager
def _cluster(nodes: int) -> Iterator[Farm]:
    timing = "slow" if nodes > _MOST_AT_DEFAULT else "default"
    lab = Lab(LabPlan(f"g{os.getpid() % 10**6}", nodes=nodes, timing=timing, console=True))
    began_s = time.monotonic()
    with ExitStack() as stack:
        stack.callback(lab.down)
        lab.up()
        farm, names = Farm(lab), [host.name for host in lab.plan.serving]
        _wait_for_owners(farm, names, seconds=60 + 2 * nodes)
        _wait_seldom(farm, "voters are chosen", lambda: [*_kinds(farm, names[0]).values()].count("voter") <= MAX_VOTERS)
        print(f"{nodes} nodes serve after {time.monotonic() - began_s:.0f} s", file=sys.stderr)
        yield farm


def _wait_seldom(farm: Farm, what: str, condition: Callable[[], bool], seconds: float = 90) -> None:
    """To ask the nodes often would take the processors from them."""

    def after_a_pause() -> bool:
        time.sleep(0.5)
        return condition()

    farm.wait(what, after_a_pause, seconds=seconds)


def _wait_for_owners(farm: Farm, names: Sequence[str], *, seconds: float) -> None:
    def has_owners() -> bool:
        return {name for name, count in farm.buckets(names[0]).items() if count} == set(names)

    _wait_seldom(farm, f"{len(names)} nodes own buckets", has_owners, seconds)
    farm.wait_serving(names, seconds=60)


def at_rest(farm: Farm, seconds: float) -> list[Cost]:
    """Of the voters, and of the other nodes if there are any."""
    hosts = farm.lab.plan.serving
    kinds = _kinds(farm, hosts[0].name)
    time.sleep(_SETTLE_S)
    running = {host.name: netns.processes(host.namespace) for host in hosts}
    pids = [process.pid for processes in running.values() for process in processes]
    before, began_ns = {pid: spent_ns(pid) for pid in pids}, time.monotonic_ns()
    time.sleep(seconds)
    passed_ns = time.monotonic_ns() - began_ns
    percent = {pid: 100 * max(0, spent_ns(pid) - before[pid]) / passed_ns for pid in pids}
    memory = {pid: pss_mb(pid) for pid in pids}

    def mean(by_pid: dict[int, float], kind: str, *parts: ProcessRole) -> float:
        nodes = (processes for name, processes in running.items() if kinds[name] == kind)
        return round(statistics.fmean(sum(by_pid[one.pid] for one in its if one.part in parts) for its in nodes), 2)

    engine, daemon, web = parts = (ProcessRole.ENGINE, ProcessRole.DAEMON, ProcessRole.WEB)
    costs = [
        Cost(
            len(hosts),
            farm.lab.plan.timing,
            kind,
            mean(percent, kind, engine),
            mean(percent, kind, daemon),
            mean(percent, kind, web, ProcessRole.OTHER),
            mean(percent, kind, *parts, ProcessRole.OTHER),
            mean(memory, kind, engine),
            mean(memory, kind, daemon),
            mean(memory, kind, web),
            mean(memory, kind, *parts),
        )
        for kind in dict.fromkeys(kinds.values())
    ]
    print(*costs, sep="\n", file=sys.stderr)
    return costs


def _kinds(farm: Farm, node: str) -> dict[str, str]:
    return {member["name"]: "voter" if member["voter"] else "no voter" for member in farm.status(node)["members"]}


def spent_ns(pid: int) -> int:
    """Of all threads, also of those that have ended; 0 if the process has."""
    try:
        return time.clock_gettime_ns(~pid << 3 | 2)  # As clock_getcpuclockid(3) makes it.
    except OSError:
        return 0


def pss_mb(pid: int) -> float:
    """Return the proportional set size; 0 if the process has ended."""
    try:
        return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("Pss:")[2].split()[0]) / 1024
    except OSError:
        return 0


def fail_over(farm: Farm, serving: list[str], victim: str) -> Failover:
    """Pull the cable of `victim`, and take it out of `serving`."""
    plan, kind = farm.lab.plan, _kinds(farm, victim)[victim]
    serving.remove(victim)
    last = {name: farm.last_event(name) for name in serving}
    with Observer(plan) as observer:
        began_ns, flows = time.time_ns(), probe.flows_of(plan, plan.nodes)
        with Prober(plan, flows, _RATE):
            time.sleep(0.2 + len(flows) / _RATE)
        owners = probe.owners(observer.asked(began_ns))
        its = [flow for flow, mac in owners.items() if mac == plan.host(victim).links[0].mac]
        if not its:
            raise FarmError(victim, "it has answered no probe", "Read its log")
        with Prober(plan, its[:_SAMPLED], _RATE):
            time.sleep(1.0)
            fault_ns = pull_cable(plan, victim)
            time.sleep(TIMINGS[plan.timing].lease_ms / 1000 + 2.5)
        all_ms, doubles = probe.takeover_of(observer, victim, fault_ns).all_ms, observer.observation().doubles
    _wait_for_owners(farm, serving, seconds=30)
    lost = sum(event["type"] == "lease.lost" for name in serving for event in farm.events(name, after=last[name]))
    found = Failover(plan.nodes, plan.timing, victim, kind, all_ms and round(all_ms), doubles, lost)
    print(found, file=sys.stderr)
    return found


if __name__ == "__main__":
    sys.exit(main())
