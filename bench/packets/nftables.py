# SPDX-License-Identifier: Apache-2.0
"""What a packet costs, beside the one rule by which nftables alone shares an address among nodes.

    sudo .venv/bin/python -m bench.packets.nftables [--runs 5] [--rounds 100]

4,096 clients send a segment each, through the receive path to tc ingress, or to nftables' hook of the same name. The
contenders take turns, and a time is that beyond a chain that drops all. An accepted packet ends in such a chain, too.
Each figure is the median of several runs. Exits 1 if a ratio misses its goal.

The second table has native XDP on a veth: the packets that one core both sends and drops in a second. Most of
that time is the sender's, and that of the copy which a veth makes for XDP.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import closing
from pathlib import Path

from bench.packets.accepted import CLIENTS, compile_bpf, segment
from bench.report import publish, table
from farmd.cluster.filter.kernel import Loaded, load
from farmd.config.farm.values import AttachMode
from tests.packet.rig import NODE_MAC, VIP4, Rig

GOALS = {"data": 0.4, "ACK": 0.4, "SYN": 0.8}
"""Parts of nftables' time for another node's packet."""
FRAMES = {"data": segment(4, "PA", 1, 1, bytes(500)), "ACK": segment(4, "A", 1, 1), "SYN": segment(4, "S", 0, 0)}
_SHARING = f"ip daddr {VIP4} tcp dport 80 jhash ip saddr mod"
_DROPS = f"{_SHARING} 100000 seed 7 != 0 counter drop"
"""With so large a modulus the rule drops all clients, as the filter does here."""
_ACCEPTS = f"{_SHARING} 1 seed 7 == 0 counter ether daddr set {NODE_MAC} meta pkttype set host; drop"
_FLOOD_PACKETS = 50 * CLIENTS

Times = dict[str, dict[str, float]]


def add_chain(rig: Rig, device: str, rules: str) -> None:
    """Give the node's `device` a chain with `rules` at nftables' ingress hook."""
    chain = f"chain in {{ type filter hook ingress device {device} priority 0; {rules}; }}"
    rig.run(subprocess.run, ["nft", "-f", "-"], input=f"table netdev {device} {{\n{chain}\n}}\n", text=True, check=True)


def add_device(rig: Rig, name: str, rules: str) -> int:
    """Give the node a veth `name` with `rules`, whose other end is `name`-b. Return its index."""
    rig.node.ip(f"link add {name} up type veth peer name {name}-b")
    rig.node.ip(f"link set {name}-b up")
    add_chain(rig, name, rules)
    return rig.interface_facts(name).ifindex


def at_tc(driver: Loaded, rounds: int, *, is_own: bool) -> Times:
    """Return the nanoseconds of each of `FRAMES`, by contender: for this node's clients, or for another node's."""
    times: dict[tuple[str, str], list[float]] = defaultdict(list)
    with Rig("peers", AttachMode.TC) as rig:
        rig.state("own" if is_own else "none")
        devices = {"farmd": rig.facts.ifindex, "bare": add_device(rig, "bare", "drop")}
        devices["nftables"] = add_device(rig, "nftables", _ACCEPTS if is_own else _DROPS)
        if is_own:
            add_chain(rig, "eth0", "drop")

        def timed() -> None:
            for kind, frame in [*FRAMES.items()] * rounds:
                for name, ifindex in devices.items():
                    began_ns = time.perf_counter_ns()  # A thread's own time may leave the soft interrupts out.
                    driver.programs["inject"].run_xdp(frame, ifindex, CLIENTS, at_tc=True)
                    times[kind, name].append((time.perf_counter_ns() - began_ns) / CLIENTS)

        rig.run(timed)
        if rig.counted(1, "accept-own" if is_own else "drop-not-owner") < 0.99 * CLIENTS * rounds * len(FRAMES):
            raise SystemExit("packets have not reached the filter")

    def beyond_bare_ns(kind: str, name: str) -> float:
        return statistics.median(ns - bare for ns, bare in zip(times[kind, name], times[kind, "bare"], strict=True))

    return {kind: {name: beyond_bare_ns(kind, name) for name in ("farmd", "nftables")} for kind in FRAMES}


def flood_s(driver: Loaded, frame: bytes, ifindex: int) -> float:
    """Send the `frame` of `_FLOOD_PACKETS` clients out of the veth `ifindex`, and return the seconds."""
    began_s = time.perf_counter()
    driver.programs["send"].run_xdp(frame, ifindex, _FLOOD_PACKETS, at_tc=True)
    return time.perf_counter() - began_s


def native(driver: Loaded) -> Times:
    """Return the millions of another node's packets that one core sends and drops in a second, by contender."""
    rates: Times = {}
    with Rig("native", AttachMode.NATIVE) as rig:
        rig.state("none")
        add_device(rig, "nftables", _DROPS)
        to_farmd = int(rig.client.ip("-o link show eth0").split(":")[0])
        for kind, frame in FRAMES.items():
            farmd_s = rig.client.run(flood_s, driver, frame, to_farmd)
            nftables_s = rig.run(flood_s, driver, frame, rig.interface_facts("nftables-b").ifindex)
            rates[kind] = {"farmd": _FLOOD_PACKETS / farmd_s / 1e6, "nftables": _FLOOD_PACKETS / nftables_s / 1e6}
        if rig.counted(1, "drop-not-owner") < 0.99 * _FLOOD_PACKETS * len(FRAMES):
            raise SystemExit("packets have not reached the filter")
    return rates


def medians(runs: list[Times]) -> Times:
    """Return the median of each figure of `runs`, and that of each run's ratio of farmd to nftables."""
    figures: Times = {}
    for kind in FRAMES:
        figures[kind] = {name: round(statistics.median(run[kind][name] for run in runs), 2) for name in runs[0][kind]}
        figures[kind]["ratio"] = round(statistics.median(run[kind]["farmd"] / run[kind]["nftables"] for run in runs), 2)
    return figures


def main() -> int:
    """Measure, print the tables, write the JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=100)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        driver = load(compile_bpf(Path(__file__).with_name("driver.bpf.c"), Path(folder)), {}, ("inject", "send"))
    with closing(driver):
        dropped = medians([at_tc(driver, options.rounds, is_own=False) for _ in range(options.runs)])
        accepted = medians([at_tc(driver, options.rounds, is_own=True) for _ in range(options.runs)])
        rates = medians([native(driver) for _ in range(options.runs)])
    rows = [(f"another node's {kind}", *ns.values(), GOALS[kind]) for kind, ns in dropped.items()]
    rows += [(f"accepted {kind}", *ns.values(), "") for kind, ns in accepted.items()]
    print(table(("ns at ingress", "farmd", "nftables", "ratio", "goal"), rows))
    print(table(("millions a second", "native XDP", "nftables", "ratio"), [(k, *r.values()) for k, r in rates.items()]))
    data = {"runs": options.runs, "clients": CLIENTS, "dropped": dropped, "accepted": accepted, "native": rates}
    print(f"written: {publish('nftables', data)}")
    return 1 if any(dropped[kind]["ratio"] > goal for kind, goal in GOALS.items()) else 0


if __name__ == "__main__":
    sys.exit(main())
