# SPDX-License-Identifier: Apache-2.0
"""What new clients notice of a pulled cable, a planned move, a dead and a restarted application; and with keepalived.

    sudo .venv/bin/python -m bench.failover.notice [--rounds 5]

A client connects every 5 ms and asks for a page, a quarter of them by IPv6. For farmd each fault hits one of three
nodes; for keepalived the one that has the VIP, which is where it matters.

keepalived looks for the application by a script, at its shortest interval of 1 s. Its `track_process` would see a
process die at once, but works outside of network namespaces only; until a backup has taken over, clients are refused
either way.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from bench.failover.vrrp import KEEPALIVED, Vrrp
from bench.packets.realtime import take_cpu
from bench.report import percentile, publish, table
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.newcomers import Fate, Newcomer, Newcomers
from farmd.lab.plan import LabPlan

WATCH_S = 3.5
"""Who comes in this time after a fault is counted. With an advert a second keepalived takes 3.6 s."""
BOUNDS_MS = (20, 100, 300, 1000)
"""Waits are counted up to these, and beyond."""
FAULTS = ("cable pulled", "planned move", "application killed", "application restarted")

Act = Callable[[], None]


def main() -> int:
    """Run everything, and print and write what was found."""
    parser = argparse.ArgumentParser(description="What new clients notice, with farmd and with keepalived.")
    parser.add_argument("--rounds", type=int, default=5, help="of every fault, for each system")
    rounds = parser.parse_args().rounds
    netns.require_tools(KEEPALIVED)
    take_cpu()
    found = {"farmd": _run(_farmd, rounds)}
    for advert_s in (0.1, 1.0):
        found[f"keepalived {advert_s:g} s"] = _run(partial(_keepalived, advert_s), rounds)
    result = {name: {fault: summary(seen) for fault, seen in faults.items()} for name, faults in found.items()}
    rows = [
        (fault, name, one["clients"], one["refused"], one["lost"], one["resent"], one["p50_ms"], one["max_ms"])
        for fault in FAULTS
        for name, faults in result.items()
        for one in (faults[fault],)
    ]
    print(table(("fault", "system", "clients", "refused", "lost", "sent again", "p50 ms", "max ms"), rows))
    print(f"written to {publish('notice', {'rounds': rounds, 'watch_s': WATCH_S, 'systems': result})}")
    return 0


def summary(seen: Sequence[Newcomer]) -> dict[str, Any]:
    """What these clients lived through. `p50_ms` and `max_ms`: waits of those who noticed, longer than 20 ms."""
    answered = [one for one in seen if one.fate is Fate.ANSWERED]
    noticed = [one.wait_ms for one in answered if one.wait_ms > BOUNDS_MS[0]]
    ranges = zip((-1, *BOUNDS_MS), BOUNDS_MS, strict=False)
    waits = [sum(low < one.wait_ms <= high for one in answered) for low, high in ranges]
    return {
        "clients": len(seen),
        "waits": [*waits, len(answered) - sum(waits)],
        "refused": sum(one.fate is Fate.REFUSED for one in seen),
        "lost": sum(one.fate in (Fate.RESET, Fate.SILENT) for one in seen),
        "resent": sum(one.resent > 0 for one in answered),
        "p50_ms": round(percentile(noticed, 50), 1) if noticed else 0.0,
        "max_ms": round(max(noticed), 1) if noticed else 0.0,
    }


def _run(system: Callable[[Lab], Mapping[str, tuple[Act, Act]]], rounds: int) -> dict[str, list[Newcomer]]:
    """Every fault `rounds` times on a lab of its own. `system` gives for each how to cause it and how to heal it."""
    lab = Lab(LabPlan(f"b{os.getpid() % 10**6}"))
    found: dict[str, list[Newcomer]] = {fault: [] for fault in FAULTS}
    try:
        lab.up()
        Farm(lab).wait_serving([host.name for host in lab.plan.serving], seconds=60)
        acts = system(lab)
        for number in range(rounds):
            for fault in FAULTS:
                cause, heal = acts[fault]
                with Newcomers(lab.plan) as newcomers:
                    time.sleep(0.5 + 0.013 * number)  # the fault must not be in step with heartbeats
                    began = time.time_ns()
                    cause()
                    time.sleep(max(0.0, WATCH_S - (time.time_ns() - began) / 1e9))
                found[fault] += [one for one in newcomers.since(began) if one.at_ns < began + WATCH_S * 1e9]
                heal()
                print(f"{fault} {number + 1}: {summary(found[fault])}", file=sys.stderr)
    finally:
        lab.down()
    return found


def _farmd(lab: Lab) -> Mapping[str, tuple[Act, Act]]:
    farm, victim = Farm(lab), "node2"
    nodes = [host.name for host in lab.plan.serving]
    api = lab.api("node1")

    def whole() -> None:
        farm.wait_serving(nodes, seconds=120)

    def plug() -> None:
        lab.link_up(victim)
        whole()

    def ready() -> None:
        api.ready(victim)
        whole()

    def start() -> None:
        lab.start(victim)
        whole()

    return {
        "cable pulled": (lambda: lab.link_down(victim), plug),
        "planned move": (lambda: void(api.drain(victim)), ready),
        "application killed": (lambda: lab.kill_application(victim), start),
        "application restarted": (lambda: restart(lab, victim), whole),
    }


def _keepalived(advert_s: float, lab: Lab) -> Mapping[str, tuple[Act, Act]]:
    vrrp = Vrrp(lab, advert_s)
    vrrp.start()
    vrrp.wait_settled(victim := lab.plan.serving[-1].name)

    def settled(act: Act) -> Act:
        def heal() -> None:
            act()
            vrrp.wait_settled(victim)

        return heal

    return {
        "cable pulled": (lambda: lab.link_down(victim), settled(lambda: lab.link_up(victim))),
        "planned move": (lambda: vrrp.leave(victim), settled(lambda: vrrp.join(victim))),
        "application killed": (lambda: lab.kill_application(victim), settled(lambda: start_nginx(lab, victim))),
        "application restarted": (lambda: restart(lab, victim), settled(lambda: None)),
    }


def restart(lab: Lab, node: str) -> None:
    """What `systemctl restart nginx` does: ask it to end, wait until it has, start it."""
    prefix = f"{lab.plan.home(lab.plan.host(node))}/nginx/"
    lab.exec(node, ["nginx", "-p", prefix, "-c", f"{prefix}nginx.conf", "-s", "stop"])
    while any(process.part is netns.ProcessRole.NGINX for process in netns.processes(lab.plan.host(node).namespace)):
        time.sleep(0.01)
    start_nginx(lab, node)


def start_nginx(lab: Lab, node: str) -> None:
    """Start it as the lab does."""
    home = lab.plan.home(lab.plan.host(node))
    prefix = f"{home / 'nginx'}/"
    argv = ["nginx", "-p", prefix, "-c", f"{prefix}nginx.conf", "-e", f"{prefix}error.log"]
    netns.start_detached(lab.plan.host(node).namespace, argv, log=home / "nginx.log")


def void(_: object) -> None:
    """Throw an answer away."""


if __name__ == "__main__":
    sys.exit(main())
