# SPDX-License-Identifier: Apache-2.0
"""What an accepted packet costs with and without limits, and a blocked one beside a set of nftables.

    sudo .venv/bin/python -m bench.packets.accepted [--rounds 200]

4,096 clients have a connection each. In a round each sends a request in TLS and one more segment of it, and gets its
answer. Only the clients' segments are timed, by BPF_PROG_TEST_RUN, less the same run with a program that does nothing.
The contenders take turns within each round.

A blocked packet goes through the receive path to tc ingress, or to nftables' hook of the same name. Its figure is the
time beyond a chain that drops all.
"""

from __future__ import annotations

import argparse
import platform
import random
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

from scapy.layers.inet import IP, TCP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Ether

from bench.report import publish, table
from farmd.cluster.filter.control import PULL_OBJECT, xdp_object
from farmd.cluster.filter.kernel import FilterLink, Loaded, Program, load
from farmd.cluster.filter.lists import KernelBlocks
from farmd.cluster.filter.meter import TrafficMeter
from farmd.cluster.filter.reasons import VERDICTS, Verdict
from farmd.config.farm.values import AttachMode
from farmd.model.network.networks import PackedNetwork, host_network, network_text
from farmd.model.refusals import ConnectionLimits
from tests.packet.rig import CLIENT4, CLIENT6, CLIENT_MAC, NODE_MAC, VIP4, VIP6, VIRTUAL_MAC, Rig

CLIENTS = 4096
BLOCKED = 100_000
_RECORD = bytes([23, 3, 3, 1, 239]) + bytes(495)
_NFT = """table netdev bench {{
    set blocked {{ type ipv4_addr; {flags} elements = {{ {addresses} }} }}
    chain in {{ type filter hook ingress device {device} priority 0; {rule}; }}
}}"""


@dataclass(frozen=True, slots=True)
class Contender:
    """A filter and its egress program, on a node that owns all buckets."""

    rig: Rig
    ingress: Program
    egress: Program | None


def client_bits(number: int) -> bytes:
    """The part of its address that `driver.bpf.c` gives a client."""
    return ((number + 1) * 2654435761 % 2**32).to_bytes(4, "little")


def others(version: int, count: int) -> set[PackedNetwork]:
    """Random addresses, none of which is a client's."""
    draw = random.Random(version)
    clients = set(map(client_bits, range(CLIENTS)))
    found: set[PackedNetwork] = set()
    while len(found) < count:
        address = draw.randbytes(4) if version == 4 else ip_address(CLIENT6).packed[:2] + draw.randbytes(14)
        if address not in clients:
            found.add(host_network(ip_address(address)))
    return found


def segment(
    version: int, flags: str, client_at: int, server_at: int, data: bytes = b"", *, leaves: bool = False
) -> bytes:
    """A segment at these sequence numbers of the two ends."""
    header, client, vip = (IP, CLIENT4, VIP4) if version == 4 else (IPv6, CLIENT6, VIP6)
    if leaves:
        tcp = TCP(sport=80, dport=41000, flags=flags, seq=server_at, ack=client_at)
        return bytes(Ether(dst=CLIENT_MAC, src=NODE_MAC) / header(src=vip, dst=client) / tcp / data)
    tcp = TCP(sport=41000, dport=80, flags=flags, seq=client_at, ack=server_at)
    return bytes(Ether(dst=VIRTUAL_MAC, src=CLIENT_MAC) / header(src=client, dst=vip) / tcp / data)


def compile_bpf(source: Path, folder: Path) -> Path:
    """Compile as `cext/build.py` does."""
    target = folder / f"{source.stem}.o"
    flags = ["-O2", "-g", "-target", "bpf", "-mcpu=v3", f"-I/usr/include/{platform.machine()}-linux-gnu"]
    flags += ["-DFARM_PULL"] if xdp_object() == PULL_OBJECT else []
    subprocess.run(["clang", *flags, "-c", source, "-o", target], check=True)
    return target


def arrive(driver: Loaded, contender: Contender, frame: bytes) -> float:
    """Let each client send this frame. Returns the nanoseconds for one."""
    driver.maps["farm_arriving"].write(0, contender.ingress.fd.to_bytes(4, "little"))

    def timed() -> float:
        began_ns = time.thread_time_ns()
        done = driver.programs["arrive"].run_xdp(frame, contender.rig.facts.ifindex, CLIENTS)
        took_ns = time.thread_time_ns() - began_ns
        if VERDICTS[done.result] is not Verdict.PASS:
            raise SystemExit("a client was not accepted")
        return took_ns / CLIENTS

    return contender.rig.run(timed)


def leave(driver: Loaded, contender: Contender, frame: bytes) -> None:
    """Send each client this frame."""
    if contender.egress is not None:
        driver.maps["farm_leaving"].write(0, contender.egress.fd.to_bytes(4, "little"))
        contender.rig.run(driver.programs["leave"].run_xdp, frame, contender.rig.facts.ifindex, CLIENTS, at_tc=True)


def converse(
    driver: Loaded, contenders: dict[str, Contender], version: int, rounds: int
) -> dict[str, dict[str, float]]:
    """Return the median nanoseconds of each kind of segment, by contender."""
    for contender in contenders.values():
        arrive(driver, contender, segment(version, "S", 0, 0))
        leave(driver, contender, segment(version, "SA", 1, 0, leaves=True))
        arrive(driver, contender, segment(version, "A", 1, 1))
    times: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    size = len(_RECORD)
    for number in range(rounds):
        client_at, server_at = 1 + 2 * number * size, 1 + number * size
        request = segment(version, "PA", client_at, server_at, _RECORD)
        more = segment(version, "PA", client_at + size, server_at, _RECORD)
        answer = segment(version, "PA", client_at + 2 * size, server_at, _RECORD, leaves=True)
        for name, contender in contenders.items():
            times["request"][name].append(arrive(driver, contender, request))
            times["upload"][name].append(arrive(driver, contender, more))
            leave(driver, contender, answer)
    found = {}
    for kind, by_name in times.items():
        bare_ns = statistics.median(by_name.pop("bare"))
        found[f"{kind}, v{version}"] = {name: round(statistics.median(ns) - bare_ns, 1) for name, ns in by_name.items()}
    return found


def accepted(driver: Loaded, version: int, rounds: int) -> dict[str, dict[str, float]]:
    """Set the contenders up, and measure them."""
    with Rig("plain") as plain, Rig("guarded") as guarded, ExitStack() as stack:
        keep = stack.enter_context
        limits = ConnectionLimits(connections=10, connections_per_second=10)
        guarded.configure(client_limits=(("web", limits), ("web6", limits)))
        KernelBlocks(guarded.pin_dir).follow(others(version, BLOCKED), set(), set())
        # The kernel prepares its way to a program anew for each test run, unless it is attached.
        plain.node.ip("link add idle0 type veth peer name idle1")
        keep(plain.run(FilterLink.create, driver.programs["arrive"], plain.interface_facts("idle0").ifindex, 0))
        contenders = {
            "bare": Contender(plain, driver.programs["bare"], None),
            "plain": Contender(plain, plain.attached, keep(Program.get(plain.pin_dir / "fence"))),
            "guarded": Contender(guarded, guarded.attached, keep(Program.get(guarded.pin_dir / "fence"))),
        }
        found = converse(driver, contenders, version, rounds)
        for rig in (plain, guarded):
            totals = keep(closing(TrafficMeter(rig.pin_dir))).totals((1, 2)).values()
            if sum(sum(total.answers) for total in totals) < 0.99 * CLIENTS * rounds:
                raise SystemExit("the meter has missed requests")
        return found


def blocked(driver: Loaded, rounds: int) -> dict[str, float]:
    """Return the median nanoseconds for a packet from one of the blocked addresses, by contender."""
    networks = others(4, BLOCKED - CLIENTS) | {host_network(ip_address(client_bits(n))) for n in range(CLIENTS)}
    addresses = ", ".join(map(network_text, networks))
    rule = f"ip daddr {VIP4} ip saddr @blocked drop"
    sets = {
        "bare": ("", VIP4, "drop"),
        "nftables": ("", addresses, rule),
        "intervals": ("flags interval;", addresses, rule),
    }
    frame = segment(4, "PA", 1, 1, _RECORD)
    times = defaultdict(list)
    with Rig("blocked", AttachMode.TC) as rig:
        KernelBlocks(rig.pin_dir).follow(networks, set(), set())
        devices = {"farmd": rig.facts.ifindex}
        for name, (flags, elements, verdict) in sets.items():
            rig.node.ip(f"link add {name} up type veth peer name {name}-b")
            rig.node.ip(f"link set {name}-b up")
            text = _NFT.format(flags=flags, addresses=elements, device=name, rule=verdict).replace("bench", name)
            rig.run(subprocess.run, ["nft", "-f", "-"], input=text, text=True, check=True)
            devices[name] = rig.interface_facts(name).ifindex

        def timed() -> None:
            for name, ifindex in [*devices.items()] * rounds:
                began_ns = time.perf_counter_ns()  # A thread's own time may leave the soft interrupts out.
                driver.programs["inject"].run_xdp(frame, ifindex, CLIENTS, at_tc=True)
                times[name].append((time.perf_counter_ns() - began_ns) / CLIENTS)

        rig.run(timed)
        if rig.counted(1, "drop-blocked") < 0.99 * CLIENTS * rounds:
            raise SystemExit("packets have not reached the filter")
    bare_ns = statistics.median(times.pop("bare"))
    return {name: round(statistics.median(ns) - bare_ns, 1) for name, ns in times.items()}


def main() -> None:
    """Measure, print the tables, write the JSON."""
    parser = argparse.ArgumentParser(description="What an accepted and a blocked packet cost.")
    parser.add_argument("--rounds", type=int, default=200)
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        driver = load(
            compile_bpf(Path(__file__).with_name("driver.bpf.c"), folder), {}, ("arrive", "bare", "leave", "inject")
        )
        with closing(driver):
            segments = accepted(driver, 4, rounds) | accepted(driver, 6, rounds)
            refused = blocked(driver, rounds)
    rows = [(kind, times["plain"], times["guarded"]) for kind, times in segments.items()]
    print(table(("ns for a segment", "plain", f"with limits and {BLOCKED:,} blocked"), rows))
    print(f"ns for a blocked packet: {refused}")
    data = {"rounds": rounds, "clients": CLIENTS, "blocked": BLOCKED, "segments_ns": segments, "blocked_ns": refused}
    print(f"written: {publish('accepted', data)}")


if __name__ == "__main__":
    main()
